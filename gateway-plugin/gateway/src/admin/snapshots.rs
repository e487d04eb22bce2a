//! Records the snapshots of the dashboard: one each second, and one as soon as a check finds an important change. Also sends
//! the results of routing to the other gateways, for their dashboards.

use std::sync::Arc;
use std::time::Duration;

use covey::WorkerId;
use covey::internal::supervise;
use covey_mesh::input::Local;
use covey_mesh::status::{PeerStatus, Phase, Status};
use covey_status::{
    LAST_SEEN_MS_MAX, ModelView, SnapshotBuilder, SnapshotInput, Source, Viewer, WorkerIndex,
    WorkerResults, WorkerView,
};
use tokio::task::{JoinError, spawn_blocking};
use tokio::time::{Instant, sleep_until};

use super::own_report::OwnReport;
use crate::clock::unix_ms;
use crate::dashboard::History;
use crate::gateway::Gateway;

/// Pause between two checks for changes.
const CHECK_PAUSE: Duration = Duration::from_millis(250);
/// Number of checks after which a snapshot is recorded even without a change.
const CHECKS_PER_SNAPSHOT: u32 = 4;
/// Number of cells in the tables of a snapshot up to which building it takes about as long as waking another thread.
const INLINE_CELLS_MAX: usize = 128;

/// Records snapshots until the task is aborted.
pub(crate) async fn record(gateway: Arc<Gateway>, history: Arc<History>) {
    supervise("snapshots", || record_until_panic(&gateway, &history)).await;
}

async fn record_until_panic(gateway: &Arc<Gateway>, history: &Arc<History>) {
    let mut builder = SnapshotBuilder::after(history.latest().map_or(0, |last| last.seq));
    let mut report = OwnReport::default();
    let (mut recorded, mut since) = (Vec::new(), CHECKS_PER_SNAPSHOT);
    let (mut checked_at, mut pauses, mut sent) = (Instant::now(), 0, None);
    loop {
        checked_at = (checked_at + CHECK_PAUSE * pauses).max(Instant::now());
        sleep_until(checked_at).await;
        let status = gateway.status().await;
        let silent_ms = u64::try_from(gateway.mesh().silent_for().as_millis()).unwrap_or(u64::MAX);
        let current = important_state(&status, silent_ms);
        since += pauses;
        // An open page shows each change at once.
        let is_urgent = history.clients() > 0 || current != recorded;
        pauses = if is_urgent {
            1
        } else {
            pauses_until_change(&status)
        };
        if since < CHECKS_PER_SNAPSHOT && current == recorded {
            pauses = pauses.min(CHECKS_PER_SNAPSHOT - since);
            continue;
        }
        let stats = report.stats(gateway, &status);
        // The node keeps the last report, but a new node has none.
        let due = Some((status.replica_id.clone(), stats.clone()));
        // If the queue is full, the numbers are not sent. The next ones include them.
        if sent != due
            && gateway
                .mesh()
                .submit(Local::RoutingStats(Box::new(stats.clone())))
        {
            sent = due;
        }
        (recorded, since) = (current, 0);
        let overdue = report.problems.overdue_workers(gateway.router());
        let (gateway, history) = (Arc::clone(gateway), Arc::clone(history));
        let gateways = status.peers.len() + 1;
        let workers = gateway
            .router()
            .config()
            .workers
            .len()
            .max(status.workers as usize);
        let build = move || {
            let viewer = Viewer {
                status: &status,
                silent_ms,
                stats: Some(&stats),
            };
            record_one(&gateway, &history, &mut builder, viewer, overdue);
            builder
        };
        if gateways * (gateways + workers) <= INLINE_CELLS_MAX {
            builder = build();
            continue;
        }
        // In a large fleet, a snapshot takes milliseconds, for which requests must not wait.
        builder = match spawn_blocking(build)
            .await
            .map_err(JoinError::try_into_panic)
        {
            Ok(builder) => builder,
            Err(Ok(panic)) => std::panic::resume_unwind(panic),
            // The runtime shuts down.
            Err(Err(_)) => return,
        };
    }
}

/// Returns the number of pauses until a peer can count as silent or lagging, at most those between two snapshots. Each
/// check wakes the mesh thread, so the earlier ones are skipped.
fn pauses_until_change(status: &Status) -> u32 {
    let left_ms = |peer: &PeerStatus| {
        let lag_ms = peer.lag_ms.max(peer.their_lag_ms).unwrap_or(0);
        let silence_left_ms =
            LAST_SEEN_MS_MAX.checked_sub(peer.last_seen_ms.filter(|_| peer.linked)?)?;
        Some(silence_left_ms.min(covey_status::LAG_MS_MAX.checked_sub(lag_ms)?))
    };
    let present = status.peers.iter().filter(|peer| !peer.left);
    // A peer that has a problem can recover at any time.
    let pauses =
        present.map(|peer| left_ms(peer).unwrap_or(0) / CHECK_PAUSE.as_millis() as u64 + 1);
    pauses.fold(CHECKS_PER_SNAPSHOT.into(), u64::min) as u32
}

fn record_one(
    gateway: &Gateway,
    history: &History,
    builder: &mut SnapshotBuilder,
    viewer: Viewer<'_>,
    overdue: Vec<WorkerId>,
) {
    let mut workers = WorkerIndex {
        results: WorkerResults::default(),
        view: gateway.mesh().view(),
        local: WorkerView::of_all(gateway.router(), &overdue),
        overdue,
        silent_ms: viewer.silent_ms,
    };
    let snapshot = builder.snapshot(SnapshotInput {
        t_ms: unix_ms(),
        source: source(gateway),
        viewer: Some(viewer),
        view: &workers.view,
        gone: &[],
        workers: &workers.local,
        pools: &ModelView::of_all(gateway.router()),
        faults: Vec::new(),
    });
    workers.results = builder.worker_results();
    history.push(snapshot, Some(workers));
}

/// Returns the state that causes a snapshot immediately when it changes: for each gateway its replica ID, its phase,
/// and whether it is connected, silent and equal.
fn important_state(status: &Status, silent_ms: u64) -> Vec<(String, Option<Phase>, [bool; 4])> {
    let mut state = vec![(
        status.replica_id.clone(),
        Some(status.phase),
        [silent_ms > 1_000, status.repairing, false, false],
    )];
    state.extend(status.peers.iter().map(|peer| {
        let reachable = peer.last_seen_ms.is_some_and(|ms| ms <= LAST_SEEN_MS_MAX);
        // Ops of the last second are in flight. They must not cause a snapshot each.
        let recent = |ms: Option<u64>| ms.is_some_and(|ms| ms < covey_status::LAG_MS_MAX);
        let agrees =
            peer.digest == status.digest || (recent(peer.lag_ms) && recent(peer.their_lag_ms));
        (
            peer.replica_id.clone(),
            peer.phase,
            [peer.linked, reachable, agrees, peer.left],
        )
    }));
    state
}

fn source(gateway: &Gateway) -> Source {
    Source {
        kind: "live".to_owned(),
        viewer: Some(gateway.router().config().mesh.name.to_string()),
        cluster: gateway.router().config().mesh.cluster.clone(),
        package_version: env!("CARGO_PKG_VERSION").to_owned(),
        seed: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silent_and_different_gateways_cause_a_snapshot_and_ops_in_flight_do_not() {
        let peer = |last_seen_ms, digest: &str, lag_ms| PeerStatus {
            linked: true,
            last_seen_ms: Some(last_seen_ms),
            digest: Some(digest.to_owned()),
            lag_ms: Some(lag_ms),
            their_lag_ms: Some(0),
            ..PeerStatus::default()
        };
        let status = |peer| Status {
            digest: Some("a".to_owned()),
            peers: vec![peer],
            ..Status::default()
        };
        let unchanged = important_state(&status(peer(100, "a", 0)), 0);
        assert_eq!(
            important_state(&status(peer(300, "b", 20)), 0),
            unchanged,
            "an op in flight"
        );
        assert_ne!(
            important_state(&status(peer(LAST_SEEN_MS_MAX + 1, "a", 0)), 0),
            unchanged
        );
        assert_ne!(
            important_state(&status(peer(100, "b", 2_000)), 0),
            unchanged
        );
        assert_ne!(
            important_state(&status(peer(100, "a", 0)), 2_000),
            unchanged,
            "the mesh thread is silent"
        );
    }

    #[test]
    fn no_check_is_skipped_that_could_find_a_silent_or_lagging_peer() {
        let pauses = |linked, last_seen_ms, lag_ms| {
            let peer = PeerStatus {
                linked,
                last_seen_ms: Some(last_seen_ms),
                lag_ms: Some(lag_ms),
                ..PeerStatus::default()
            };
            pauses_until_change(&Status {
                peers: vec![peer],
                ..Status::default()
            })
        };
        assert_eq!(pauses(true, 0, 0), CHECKS_PER_SNAPSHOT);
        assert_eq!(pauses(true, LAST_SEEN_MS_MAX - 300, 0), 2);
        assert_eq!(pauses(true, 0, covey_status::LAG_MS_MAX - 100), 1);
        assert_eq!(pauses(true, LAST_SEEN_MS_MAX + 1, 0), 1);
        assert_eq!(pauses(false, 0, 0), 1);
    }
}
