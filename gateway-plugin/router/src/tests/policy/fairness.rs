//! No pool or gateway can keep the others from a worker. A worker that some requests cannot use neither releases them
//! from the queue nor is kept from other requests (I18, I19).

use super::cluster::Path;
use super::engine::Activity;
use super::estimates::start_conversations;
use super::{Call, Cluster, Engine, LIMIT, Response, SECOND};
use crate::Failure;
use crate::tests::model;

/// The number of closed-loop clients that saturate a worker.
const CLIENTS: usize = 48;

/// Returns a cluster whose only worker is in the pools of the models `m` and `other`.
fn with_a_shared_worker() -> Cluster {
    let engines = Engine::fleet(1, |engine| engine.models = vec!["m", "other"]);
    let cluster = Cluster::with_config(1, engines, |config| {
        config.workers[0].slots = Some(8);
        config.workers[0].models = vec![model("m"), model("other")];
    });

    assert_eq!(cluster.router(0).fleet_snapshot().models().pools().len(), 2);
    cluster
}

#[test]
fn a_worker_in_two_pools_has_one_limit_and_starves_neither() {
    for [busy_model, other_model] in [["m", "other"], ["other", "m"]] {
        let mut cluster = with_a_shared_worker();
        cluster.set_activity(Activity::Holding);
        let flood = Call::new("flood").model(busy_model).with("max_tokens", 10);
        cluster.send(CLIENTS, &flood.closed_loop());
        cluster.run(SECOND);
        cluster.send(1, &Call::new("victim").model(other_model));
        cluster.run(SECOND);
        assert_eq!(cluster.engines[0].in_flight(), LIMIT);

        cluster.set_activity(Activity::Working);
        cluster.run_until("the victim starts", |cluster| {
            cluster.received("victim") == 1
        });
        assert!(cluster.received("flood") <= 2 * CLIENTS);

        cluster.expect(1, "victim", 200);
        cluster.assert_within_limits();
    }
}

#[test]
fn a_new_conversation_gets_a_slot_at_a_worker_that_another_pool_keeps_full() {
    let mut cluster = with_a_shared_worker();
    start_conversations(&mut cluster, 4, 1);

    // These requests wait only for a slot, whereas a new conversation also needs headroom.
    let flood = Call::new("flood").model("other").with("max_tokens", 20);
    cluster.send(CLIENTS, &flood.tenant(1).closed_loop());
    cluster.run_until("the worker is full", |cluster| {
        cluster.received("flood") > CLIENTS
    });

    let flood_max = cluster.received("flood") + 3 * CLIENTS;
    cluster.send(8, &Call::new("new").tenant(1).prompt_tokens(200));
    cluster.run_until("the conversations start", |cluster| {
        cluster.received("new") == 8
    });

    assert!(cluster.received("flood") <= flood_max);
    assert!(cluster.answers("turn").all(|answer| answer.status == 200));
    cluster.assert_within_limits();
}

/// Lets one of three full workers answer every request with `status`, while hundreds of requests are queued.
fn check_failing_worker(status: u16) {
    const REQUESTS: usize = 600;
    let mut cluster = Cluster::with_stated_slots(1, Engine::serving(&["m"; 3]));
    cluster.set_activity(Activity::Holding);
    // With several tenants, a worker is ejected only for the tenant whose requests it has failed.
    cluster.send(REQUESTS, &Call::new("batch").tenant(1));
    cluster.run(SECOND);

    // The failing worker now looks idle. Give it time to drain the queue.
    cluster.engines[0].response = Response::Status(status);
    cluster.engines[0].activity = Activity::Working;
    cluster.run(3 * SECOND);
    cluster.assert_within_limits();

    cluster.set_activity(Activity::Working);
    cluster.expect(REQUESTS, "batch", 200);
    cluster.assert_within_limits();
}

#[test]
fn a_worker_that_answers_500_does_not_empty_the_queue_into_the_others() {
    check_failing_worker(500);
}

#[test]
fn a_worker_that_answers_429_does_not_empty_the_queue_into_the_others() {
    check_failing_worker(429);
}

#[test]
fn an_idle_worker_with_a_short_context_does_not_disable_priorities() {
    let mut engines = Engine::serving(&["m"; 2]);
    engines[0].activity = Activity::Holding;
    engines[1].context_tokens = 256;
    let mut cluster = Cluster::with_stated_slots(1, engines);

    cluster.send(1, &Call::new("first").prompt_tokens(400));
    cluster.send(
        30,
        &Call::new("batch").prompt_tokens(400).with("priority", 10),
    );
    cluster.run(SECOND);
    assert_eq!(cluster.queued(0), 31 - LIMIT);

    // Even the last request in the queue can use the worker that the others cannot.
    cluster.engine_for(&Call::new("short").with("priority", 20));

    cluster.send(1, &Call::new("urgent").prompt_tokens(400));
    cluster.run(SECOND);
    cluster.disconnect("first");
    cluster.step();
    assert_eq!(cluster.engines[0].arrivals[LIMIT..], ["urgent"]);

    cluster.set_activity(Activity::Working);
    cluster.expect(30, "batch", 200);
    assert_eq!(cluster.engines[1].arrivals, ["short"]);
    cluster.assert_within_limits();
}

#[test]
fn a_backlog_at_a_gateway_that_cannot_reach_a_worker_leaves_that_worker_to_its_peer() {
    let mut cluster = Cluster::with_stated_slots(2, Engine::serving(&["m"; 2]));
    let path = Path {
        gateway: 0,
        engine: 1,
    };
    cluster.cut(path, Failure::Broken);

    // The backlog keeps moving, so the peer never skips its entries for being stuck.
    cluster.send(
        100,
        &Call::new("backlog").with("max_tokens", 60).closed_loop(),
    );
    cluster.run_until("the backlog moves without the worker", |cluster| {
        cluster.worker(1).health().is_down() && cluster.received("backlog") > 2 * LIMIT
    });

    let call = Call::new("peer").gateway(1).with("max_tokens", 10);
    for _ in 0..20 {
        let earlier = cluster.received("backlog");
        assert_eq!(cluster.engine_for(&call), 1);

        // A request that waited for its turn would see nearly the whole backlog start first.
        let passed = cluster.received("backlog") - earlier;
        assert!(passed < 40, "the request waited for {passed} others");
    }
    assert!(cluster.queued(0) > 0);
}
