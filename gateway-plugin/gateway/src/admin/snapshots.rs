//! The background task that records mesh snapshots for the dashboard, and shares this gateway's statistics with its
//! peers.
//!
//! The task polls the mesh status on 250 ms ticks. It records a snapshot once per second, and sooner if a gateway's
//! connectivity or sync state changes.

use std::sync::Arc;
use std::time::Duration;

use covey::WorkerId;
use covey::internal::supervise;
use covey_dashboard::History;
use covey_mesh::input::{Local, RoutingStats};
use covey_mesh::status::{PeerStatus, Phase, Status};
use covey_status::{
    LAST_SEEN_MS_MAX, ModelView, SnapshotBuilder, SnapshotInput, Source, Viewer, WorkerIndex,
    WorkerResults, WorkerView,
};
use tokio::task::{JoinError, spawn_blocking};
use tokio::time::{Instant, sleep_until};

use super::local_report::LocalReporter;
use super::settings;
use crate::clock::unix_ms;
use crate::gateway::Gateway;

/// The shortest interval between two status polls.
const TICK: Duration = Duration::from_millis(250);
/// The number of ticks after which a snapshot is recorded even if nothing changed.
const TICKS_PER_SNAPSHOT: u32 = 4;
/// Snapshots with at most this many table cells are built inline, because waking another thread would take as long.
const INLINE_CELLS_MAX: usize = 128;
/// The mesh thread counts as stalled after this many milliseconds without a response.
const STALLED_AFTER_MS: u64 = 1_000;

/// Records snapshots until the task is aborted.
pub(crate) async fn record(gateway: Arc<Gateway>, history: Arc<History>) {
    supervise("snapshots", || record_until_panic(&gateway, &history)).await;
}

/// Runs the polling loop. All loop state is local, so the supervisor can restart it cleanly after a panic.
async fn record_until_panic(gateway: &Arc<Gateway>, history: &Arc<History>) {
    let mut builder = SnapshotBuilder::after(history.latest().map_or(0, |last| last.seq));
    let mut reporter = LocalReporter::default();
    let mut publisher = StatsPublisher::default();
    let mut recorded_state = None;
    let mut ticks_since_snapshot = TICKS_PER_SNAPSHOT;
    let mut ticks_to_wait = 0;
    let mut poll_at = Instant::now();

    loop {
        poll_at = (poll_at + TICK * ticks_to_wait).max(Instant::now());
        sleep_until(poll_at).await;
        ticks_since_snapshot += ticks_to_wait;

        let status = gateway.status().await;
        let silent_ms =
            u64::try_from(gateway.mesh().heartbeat_age().as_millis()).unwrap_or(u64::MAX);
        let state = watched_state(&status, silent_ms);
        let has_changed = recorded_state.as_ref() != Some(&state);

        // Poll on every tick while a dashboard is open, so that it shows changes promptly.
        ticks_to_wait = if history.is_watched() || has_changed {
            1
        } else {
            ticks_until_change(&status)
        };
        if ticks_since_snapshot < TICKS_PER_SNAPSHOT && !has_changed {
            ticks_to_wait = ticks_to_wait.min(TICKS_PER_SNAPSHOT - ticks_since_snapshot);
            continue;
        }
        recorded_state = Some(state);
        ticks_since_snapshot = 0;

        let stats = reporter.stats(gateway, &status);
        publisher.publish(gateway, &status.replica_id, &stats);

        let overdue = reporter.problems.overdue_workers(gateway.router());
        let is_small = table_cells(gateway, &status) <= INLINE_CELLS_MAX;
        let gateway = Arc::clone(gateway);
        let history = Arc::clone(history);
        let build = move || {
            let viewer = Viewer {
                status: &status,
                silent_ms,
                stats: Some(&stats),
            };
            record_snapshot(&gateway, &history, &mut builder, viewer, overdue);
            builder
        };
        if is_small {
            builder = build();
            continue;
        }

        // In a large fleet, building a snapshot takes milliseconds and must not block a request thread.
        builder = match spawn_blocking(build)
            .await
            .map_err(JoinError::try_into_panic)
        {
            Ok(builder) => builder,
            Err(Ok(panic)) => std::panic::resume_unwind(panic),
            // The runtime is shutting down.
            Err(Err(_)) => return,
        };
    }
}

/// Submits this gateway's statistics to the mesh thread whenever they change.
#[derive(Default)]
struct StatsPublisher {
    /// The last submitted statistics and their replica ID. A node with a new replica ID needs them again.
    submitted: Option<(String, RoutingStats)>,
}

impl StatsPublisher {
    fn publish(&mut self, gateway: &Gateway, replica_id: &str, stats: &RoutingStats) {
        let current = Some((replica_id.to_owned(), stats.clone()));
        if self.submitted == current {
            return;
        }

        // If the mesh thread's queue is full, the next report will include these numbers.
        if gateway
            .mesh()
            .submit(Local::RoutingStats(Box::new(stats.clone())))
        {
            self.submitted = current;
        }
    }
}

/// Estimates a snapshot's size: each gateway reports on every gateway and every worker.
fn table_cells(gateway: &Gateway, status: &Status) -> usize {
    let gateways = status.peers.len() + 1;
    let configured_workers = gateway.router().config().workers.len();
    let workers = configured_workers.max(status.workers as usize);
    gateways * (gateways + workers)
}

/// Returns the number of ticks until a peer could become unreachable or start lagging, up to [`TICKS_PER_SNAPSHOT`].
/// Every poll wakes the mesh thread, so earlier polls are skipped.
fn ticks_until_change(status: &Status) -> u32 {
    let mut ticks = u64::from(TICKS_PER_SNAPSHOT);
    for peer in status.peers.iter().filter(|peer| peer.is_expected()) {
        // An unhealthy peer can recover at any time.
        let remaining_ms = ms_until_unhealthy(peer).unwrap_or(0);
        ticks = ticks.min(remaining_ms / TICK.as_millis() as u64 + 1);
    }
    ticks as u32
}

/// Returns how soon a peer could count as unreachable or lagging, or `None` if it already does.
fn ms_until_unhealthy(peer: &PeerStatus) -> Option<u64> {
    if !peer.linked {
        return None;
    }

    let until_unreachable = LAST_SEEN_MS_MAX.checked_sub(peer.last_seen_ms?)?;
    let lag_ms = peer.lag_ms.max(peer.their_lag_ms).unwrap_or(0);
    let until_lagging = covey_status::LAG_MS_MAX.checked_sub(lag_ms)?;
    Some(until_unreachable.min(until_lagging))
}

/// Builds a snapshot and adds it to `history`, along with a searchable index of all workers.
///
/// `viewer` describes this gateway, and `overdue` lists the workers that failed to start in time.
fn record_snapshot(
    gateway: &Gateway,
    history: &History,
    builder: &mut SnapshotBuilder,
    viewer: Viewer<'_>,
    overdue: Vec<WorkerId>,
) {
    let mut workers = WorkerIndex {
        results: WorkerResults::default(),
        view: gateway.mesh().view(),
        local: WorkerView::by_id(gateway.router(), &overdue),
        overdue,
        silent_ms: viewer.silent_ms,
    };

    gateway.baselines.synchronize(builder);
    builder.set_settings(settings::exchange(gateway));
    let snapshot = builder.snapshot(SnapshotInput {
        t_ms: unix_ms(),
        source: source(gateway),
        viewer: Some(viewer),
        view: &workers.view,
        stopped: &[],
        workers: &workers.local,
        pools: &ModelView::list(gateway.router()),
        faults: Vec::new(),
    });

    workers.results = builder.worker_results();
    history.push(snapshot, Some(workers));
}

/// The part of the mesh status in which any change triggers an immediate snapshot.
#[derive(Debug, PartialEq)]
struct WatchedState {
    replica_id: String,
    phase: Phase,
    is_stalled: bool,
    is_repairing: bool,
    peers: Vec<WatchedPeer>,
}

/// One peer's entry in [`WatchedState`].
#[derive(Debug, PartialEq)]
struct WatchedPeer {
    replica_id: String,
    phase: Option<Phase>,
    is_connected: bool,
    is_reachable: bool,
    is_in_sync: bool,
    has_left: bool,
}

/// Extracts the watched state. `silent_ms` is the time since the mesh thread last responded.
fn watched_state(status: &Status, silent_ms: u64) -> WatchedState {
    // Replica digests differ whenever updates are in flight, so a short lag still counts as in sync.
    let is_lag_tolerable =
        |lag_ms: Option<u64>| lag_ms.is_some_and(|ms| ms < covey_status::LAG_MS_MAX);
    let peers = status.peers.iter().map(|peer| WatchedPeer {
        replica_id: peer.replica_id.clone(),
        phase: peer.phase,
        is_connected: peer.linked,
        is_reachable: peer.last_seen_ms.is_some_and(|ms| ms <= LAST_SEEN_MS_MAX),
        is_in_sync: peer.digest == status.digest
            || (is_lag_tolerable(peer.lag_ms) && is_lag_tolerable(peer.their_lag_ms)),
        has_left: !peer.is_expected(),
    });

    WatchedState {
        replica_id: status.replica_id.clone(),
        phase: status.phase,
        is_stalled: silent_ms > STALLED_AFTER_MS,
        is_repairing: status.repairing,
        peers: peers.collect(),
    }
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
        let unchanged = watched_state(&status(peer(100, "a", 0)), 0);
        assert_eq!(
            watched_state(&status(peer(300, "b", 20)), 0),
            unchanged,
            "an op in flight"
        );
        assert_ne!(
            watched_state(&status(peer(LAST_SEEN_MS_MAX + 1, "a", 0)), 0),
            unchanged
        );
        assert_ne!(watched_state(&status(peer(100, "b", 2_000)), 0), unchanged);
        assert_ne!(
            watched_state(&status(peer(100, "a", 0)), 2_000),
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
            ticks_until_change(&Status {
                peers: vec![peer],
                ..Status::default()
            })
        };
        assert_eq!(pauses(true, 0, 0), TICKS_PER_SNAPSHOT);
        assert_eq!(pauses(true, LAST_SEEN_MS_MAX - 300, 0), 2);
        assert_eq!(pauses(true, 0, covey_status::LAG_MS_MAX - 100), 1);
        assert_eq!(pauses(true, LAST_SEEN_MS_MAX + 1, 0), 1);
        assert_eq!(pauses(false, 0, 0), 1);
    }
}
