//! Workers that pass their health checks but cannot work, and workers that work but fail their health checks.

use super::engine::{Activity, Dialect};
use super::{Call, Cluster, Engine, SECOND};
use crate::Policy;
use crate::probes::Reply;

/// Returns a turn of the test's only conversation.
fn turn(tokens: usize) -> Call {
    Call::new("turn").topic(0).prompt_tokens(tokens)
}

/// Sends `count` different chats that must succeed. Returns how many of them reached an engine.
fn share_of(cluster: &mut Cluster, engine: usize, count: usize) -> usize {
    let earlier = cluster.engines[engine].arrivals.len();
    for _ in 0..count {
        cluster.engine_for(&Call::new("chat").prompt_tokens(200));
    }
    cluster.engines[engine].arrivals.len() - earlier
}

#[test]
fn an_unhealthy_worker_gets_no_requests_until_it_recovers() {
    let mut cluster = Cluster::with_config(1, Engine::serving(&["m"; 2]), |config| {
        config.policy = Policy::RoundRobin;
    });
    let is_up = |cluster: &Cluster| cluster.worker(0).health().is_up();
    assert_eq!(is_up(&cluster), Some(true));

    cluster.engines[0].health = Reply::new(503, "");
    cluster.run_until("the worker is down", |cluster| {
        is_up(cluster) == Some(false)
    });
    assert_eq!(share_of(&mut cluster, 0, 4), 0);

    cluster.engines[0].health = Reply::new(200, "");
    cluster.run_until("the worker is up", |cluster| is_up(cluster) == Some(true));
    assert_eq!(share_of(&mut cluster, 0, 4), 2);
}

#[test]
fn engines_without_a_health_route_are_used() {
    let engines = Engine::fleet(2, |engine| engine.health = Reply::new(404, ""));
    let mut cluster = Cluster::new(1, engines);

    // Workers that are down would be used too, as a last resort.
    assert_eq!(
        [0, 1].map(|engine| cluster.eligibility(engine)),
        [Ok(()); 2]
    );
    assert!((1..20).contains(&share_of(&mut cluster, 0, 20)));
}

#[test]
fn requests_are_sent_even_if_every_health_check_fails() {
    let engines = Engine::fleet(1, |engine| engine.health = Reply::new(503, ""));
    let mut cluster = Cluster::new(1, engines);
    assert!(cluster.worker(0).health().is_down());

    assert_eq!(share_of(&mut cluster, 0, 1), 1);
}

#[test]
fn a_slow_health_check_does_not_mark_a_worker_down_while_it_makes_progress() {
    let engines = Engine::fleet(1, |engine| engine.dialect = Dialect::Sglang);
    let mut cluster = Cluster::new(1, engines);

    // Without streaming, only the metrics show the progress.
    cluster.send(8, &Call::new("long").with("max_tokens", 20_000));
    cluster.engines[0].health = Reply::TimedOut;
    let end = cluster.now() + 30 * SECOND;
    while cluster.now() < end {
        cluster.step();
        assert_eq!(cluster.eligibility(0), Ok(()));
    }

    cluster.set_activity(Activity::Hung { looks_idle: false });
    cluster.run_until("the worker is down", |cluster| {
        cluster.worker(0).health().is_down()
    });
}

#[test]
fn a_sleeping_engine_gets_no_requests_until_it_wakes_up() {
    let mut cluster = Cluster::new(1, Engine::serving(&["m"; 2]));
    let holder = cluster.engine_for(&turn(2_000));

    cluster.engines[holder].activity = Activity::Asleep;
    cluster.run_until("the sleep is noticed", |cluster| {
        cluster.eligibility(holder).is_err()
    });
    assert_ne!(cluster.engine_for(&turn(2_100)), holder);
    assert_eq!(share_of(&mut cluster, holder, 24), 0);

    cluster.engines[holder].activity = Activity::Working;
    cluster.run_until("the engine is awake", |cluster| {
        cluster.eligibility(holder).is_ok()
    });
    assert!(share_of(&mut cluster, holder, 24) > 0);
}

#[test]
fn an_engine_whose_token_counters_stand_still_under_load_is_ejected() {
    for (dialect, looks_idle) in [
        (Dialect::Vllm, false),
        (Dialect::Vllm, true),
        (Dialect::Sglang, false),
    ] {
        let mut cluster = Cluster::new(1, Engine::fleet(2, |engine| engine.dialect = dialect));
        let holder = cluster.engine_for(&turn(2_000));

        let next_turn = turn(2_100).with("stream", true);
        cluster.engines[holder].activity = Activity::Hung { looks_idle };
        cluster.send(1, &next_turn);
        cluster.run_until("the stall is noticed", |cluster| {
            cluster.eligibility(holder).is_err()
        });
        assert_eq!(cluster.engines[holder].received("turn"), 2);

        // The client gives up and retries. Without load, the engine has not shown progress either.
        cluster.disconnect("turn");
        cluster.run(4 * SECOND);
        for _ in 0..6 {
            assert_ne!(cluster.engine_for(&next_turn), holder, "{dialect:?}");
        }
        assert_eq!(cluster.engines[holder].received("turn"), 2);

        cluster.engines[holder].activity = Activity::Working;
        cluster.run_until("the ejection ends", |cluster| {
            cluster.eligibility(holder).is_ok()
        });
    }
}

#[test]
fn an_idle_engine_is_not_stalled_and_neither_is_its_next_request() {
    let mut cluster = Cluster::new(1, Engine::serving(&["m"]));
    cluster.run(60 * SECOND);

    // The request's prefill outlasts two scrapes, during which the token counters stand still.
    cluster.set_activity(Activity::Hung { looks_idle: false });
    cluster.send(1, &Call::long_stream("first"));
    let interval = cluster.router(0).config().probe_interval;
    cluster.run(2 * interval);

    assert_eq!(cluster.eligibility(0), Ok(()));
}
