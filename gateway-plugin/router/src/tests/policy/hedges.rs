//! When a request without output is hedged, and when it stays with its worker (I20).

use super::engine::Activity;
use super::{Call, Cluster, Engine, SECOND};
use crate::probes::{PING_TIMEOUT, Reply, SILENCE_CHECK_DELAY};

/// Sends a request that gets no response, and returns the engine that has it.
fn hold_request(cluster: &mut Cluster, activity: Activity) -> usize {
    cluster.set_activity(activity);
    cluster.send(1, &Call::new("held"));
    cluster.run_until("an engine has it", |cluster| cluster.received("held") == 1);
    usize::from(cluster.engines[1].received("held") == 1)
}

#[test]
fn a_request_at_a_hung_engine_is_hedged_after_the_stall_timeout() {
    let mut cluster = Cluster::new(1, Engine::serving(&["m"; 2]));
    let config = cluster.router(0).config();
    let (timeout, interval) = (config.stall_timeout(), config.probe_interval);
    hold_request(&mut cluster, Activity::Hung { looks_idle: true });

    // The router measures a stall in whole probe intervals.
    let waited = cluster.time_until_hedge(timeout + 2 * interval);
    assert!(waited >= Some(timeout - interval), "{waited:?}");
}

#[test]
fn a_request_stays_at_an_engine_that_makes_progress() {
    let mut cluster = Cluster::new(1, Engine::serving(&["m"; 2]));
    let timeout = cluster.router(0).config().stall_timeout();
    hold_request(&mut cluster, Activity::Holding);

    assert_eq!(cluster.time_until_hedge(10 * timeout), None);
}

#[test]
fn failed_health_checks_do_not_hasten_a_hedge_while_the_worker_answers_pings() {
    for health in [
        Reply::TimedOut,
        Reply::new(503, ""),
        Reply::ConnectionFailed,
    ] {
        let mut cluster = Cluster::with_config(1, Engine::serving(&["m"; 2]), |config| {
            config.probe_interval = 20 * SECOND;
        });
        let period = cluster.router(0).config().stall_timeout() / 2;
        assert!(period > SILENCE_CHECK_DELAY + 2 * PING_TIMEOUT);

        let holder = hold_request(&mut cluster, Activity::Hung { looks_idle: true });
        cluster.engines[holder].health = health.clone();

        assert_eq!(cluster.time_until_hedge(period), None, "{health:?}");
        assert!(cluster.worker(holder).health().is_down(), "{health:?}");
    }
}
