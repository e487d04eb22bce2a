//! Queued requests keep their place for up to 10 s after their pool has lost its last worker.

use super::cluster::Path;
use super::engine::Activity;
use super::{Call, Cluster, Engine, LIMIT, SECOND};
use crate::Failure;

const QUEUED: usize = 270;
/// A proxy in front of a dead engine resets new connections. Without one, they are refused.
const FAILURES: [Failure; 2] = [Failure::Broken, Failure::Unreachable];

/// Fills the listed engines to their limit, and then queues requests with the label `queued`.
fn fill_queue(cluster: &mut Cluster, listed_engines: usize) {
    cluster.set_activity(Activity::Holding);
    cluster.send(LIMIT * listed_engines, &Call::new("running"));
    cluster.send(QUEUED, &Call::new("queued"));
    cluster.run(SECOND);
    assert_eq!(cluster.queued(0), QUEUED);
}

/// Returns a gateway with queued requests, which has just lost its connections to all three workers.
fn begin_outage(failure: Failure) -> Cluster {
    let mut cluster = Cluster::with_stated_slots(1, Engine::serving(&["m"; 3]));
    fill_queue(&mut cluster, 3);

    for engine in 0..3 {
        cluster.cut(Path { gateway: 0, engine }, failure);
    }
    cluster
}

/// Like a new arrival, a request tries an unhealthy worker if one has a free slot, and gets a 502 from that.
fn count_errors(cluster: &Cluster, label: &str) -> usize {
    let answers = cluster.answers(label);
    answers
        .filter(|answer| matches!(answer.status, 502 | 503))
        .count()
}

#[test]
fn queued_requests_outlast_failed_health_checks_while_new_ones_are_rejected() {
    for failure in FAILURES {
        let mut cluster = begin_outage(failure);
        let detection_time = cluster.run_until("all workers are down", |cluster| {
            (0..3).all(|engine| cluster.worker(engine).health().is_down())
        });

        cluster.send(1, &Call::new("new"));
        cluster.run(6 * SECOND - detection_time);
        assert_eq!(count_errors(&cluster, "new"), 1, "{failure:?}");

        cluster.heal();
        cluster.set_activity(Activity::Working);
        cluster.expect(QUEUED, "queued", 200);
        cluster.assert_within_limits();
    }
}

#[test]
fn queued_requests_are_rejected_when_the_grace_period_ends() {
    for failure in FAILURES {
        let mut cluster = begin_outage(failure);

        cluster.run(9 * SECOND);
        assert_eq!(cluster.answers("queued").count(), 0, "{failure:?}");

        cluster.run(4 * SECOND);
        assert_eq!(count_errors(&cluster, "queued"), QUEUED, "{failure:?}");
    }
}

#[test]
fn queued_requests_are_rejected_when_the_replacement_of_the_last_worker_never_starts() {
    let mut cluster = Cluster::with_config(1, Engine::serving(&["m"; 2]), |config| {
        config.workers.truncate(1);
        config.workers[0].slots = Some(8);
    });
    fill_queue(&mut cluster, 1);

    let replacement = Path {
        gateway: 0,
        engine: 1,
    };
    cluster.cut(replacement, Failure::Unreachable);
    cluster.list_only(replacement.engine);

    cluster.run(9 * SECOND);
    assert_eq!(cluster.answers("queued").count(), 0);

    let waited = cluster.expect(QUEUED, "queued", 503);
    assert!(waited <= 4 * SECOND, "{waited:?}");
}
