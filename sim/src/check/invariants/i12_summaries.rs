//! I12 for the dashboard: a node's view of the mesh matches the simulator's ground truth.
//!
//! The view holds a *summary* of each gateway, which must have been true when that gateway sent it. The view must also
//! not claim more than the node can know: the verdict `converged` requires a recent *exchange* (a periodic anti-entropy
//! message) from every peer.

use std::collections::BTreeMap;

use covey_crdt::id::{ReplicaId, WorkerId};
use covey_crdt::replica::Expanded;
use covey_crdt::timestamp::Watermark;
use covey_mesh::input::Load;
use covey_mesh::status::Status;
use covey_mesh::summary::{GatewayReport, MeshView, Summary};
use covey_status::LAST_SEEN_MS_MAX;

use super::{ReplicaSnapshot, Violation};

/// How long the simulator remembers an exchange, minus a safety margin. Older exchanges cannot be verified.
const REMEMBERED_MS: u64 = 9_000;

/// The tolerance for comparing times, because the node and the simulator both round to milliseconds.
const ROUNDING_MS: u64 = 2;

/// The ground truth about what one replica records for a worker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WorkerTruth {
    /// The number of blocks recorded as cached.
    pub blocks: u64,
    /// The highest watermark (eviction cutoff), in milliseconds since the Unix epoch.
    pub watermark_ms: Option<u64>,
    /// The most recent use of any block, in milliseconds since the Unix epoch.
    pub newest_ms: Option<u64>,
}

/// The ground truth for one node's view of the mesh.
#[derive(Clone, Debug, Default)]
pub struct MeshTruth {
    /// The workers in the node's replica.
    pub workers: BTreeMap<WorkerId, WorkerTruth>,
    /// The `(frames, bytes)` that the node sent under its current replica ID, for each traffic class.
    pub sent: [(u64, u64); 3],
    /// The load on each worker as reported to this gateway, summed over the live gateways.
    pub loads: BTreeMap<WorkerId, Load>,
    /// The states that each gateway may have been in when it sent the last summary that the node received.
    pub summaries: BTreeMap<ReplicaId, Vec<ReplicaSnapshot>>,
    /// Milliseconds since each running gateway's last exchange arrived, or `None` if none arrived recently.
    pub arrived_ms: BTreeMap<String, Option<u64>>,
}

impl MeshTruth {
    /// Computes each worker's statistics by visiting every block, independently of the replica's counters.
    #[must_use]
    pub fn workers(state: &Expanded) -> BTreeMap<WorkerId, WorkerTruth> {
        let mut workers = BTreeMap::new();
        for (worker, record) in &state.records {
            if !record.incarnation.is_removed() {
                workers.insert(worker.clone(), WorkerTruth::default());
            }
        }

        // A holder is one of a worker's caches, so a worker can occur several times.
        for (holder, (watermark, blocks)) in &state.coverage {
            let truth = workers.entry(holder.worker.clone()).or_default();
            truth.blocks += blocks.len() as u64;
            if *watermark > Watermark::LOWEST {
                truth.watermark_ms = truth.watermark_ms.max(Some(watermark.timestamp.hlc.ms()));
            }

            let times_ms = blocks.values().map(|(timestamp, _)| timestamp.hlc.ms());
            truth.newest_ms = truth.newest_ms.max(times_ms.max());
        }
        workers
    }
}

/// Compares a node's view of the mesh with the ground truth. `is_converged` is the verdict shown to users.
#[must_use]
pub fn check(
    status: &Status,
    view: &MeshView,
    is_converged: bool,
    truth: &MeshTruth,
) -> Vec<Violation> {
    let violation =
        |description| Violation::new("I12", format!("view of {}: {description}", status.name));

    // A view lists the node itself first.
    let Some((local, peers)) = view.gateways.split_first() else {
        return vec![violation("the view contains no gateway".to_owned())];
    };

    let mut mismatches = local_mismatches(local, truth);
    if view.loads != truth.loads {
        mismatches.push(format!(
            "the loads are {:?}, not {:?}",
            truth.loads, view.loads
        ));
    }
    for peer in peers {
        mismatches.extend(summary_mismatch(peer, truth));
    }
    mismatches.extend(last_seen_mismatches(status, is_converged, truth));

    mismatches.into_iter().map(violation).collect()
}

/// Describes a peer's summary if it was not true when the peer sent it.
fn summary_mismatch(peer: &GatewayReport, truth: &MeshTruth) -> Option<String> {
    let summary = &peer.summary;
    let snapshots = truth.summaries.get(&peer.replica_id)?;
    if snapshots
        .iter()
        .any(|snapshot| describes(summary, snapshot))
    {
        return None;
    }

    let shown = (summary.phase, &summary.digest, summary.vector);
    Some(format!(
        "{} is shown as {shown:?}, but it sent that summary in state {snapshots:?}",
        peer.name
    ))
}

/// Describes each peer whose "last seen" time is too recent, or whose silence contradicts the verdict `converged`.
fn last_seen_mismatches(status: &Status, is_converged: bool, truth: &MeshTruth) -> Vec<String> {
    let mut mismatches = Vec::new();
    for peer in status.peers.iter().filter(|peer| !peer.left) {
        let Some(arrived_ms) = truth.arrived_ms.get(&peer.replica_id) else {
            continue;
        };

        if let Some(last_seen_ms) = peer.last_seen_ms
            && last_seen_ms < REMEMBERED_MS
            && peer.linked
            && arrived_ms.is_none_or(|actual_ms| last_seen_ms + ROUNDING_MS < actual_ms)
        {
            mismatches.push(format!(
                "the last exchange of {} arrived {arrived_ms:?} ms ago, not {last_seen_ms}",
                peer.name
            ));
        }

        let is_silent = arrived_ms.is_none_or(|ms| ms > LAST_SEEN_MS_MAX + ROUNDING_MS);
        if is_converged && is_silent {
            mismatches.push(format!(
                "the verdict is converged, but {} has been silent for {arrived_ms:?} ms",
                peer.name
            ));
        }
    }
    mismatches
}

/// Describes each wrong number in the node's report about itself: replica size, traffic and per-worker statistics.
fn local_mismatches(local: &GatewayReport, truth: &MeshTruth) -> Vec<String> {
    let mut mismatches = Vec::new();

    let replica = &local.summary.replica;
    let blocks: u64 = truth.workers.values().map(|worker| worker.blocks).sum();
    let workers = truth.workers.len() as u64;
    if replica.blocks != blocks || replica.workers != workers {
        mismatches.push(format!(
            "the replica has {blocks} blocks on {workers} workers, not {} on {}",
            replica.blocks, replica.workers
        ));
    }

    let counters = &local.summary.counters;
    let sent = [0, 1, 2].map(|class| (counters.frames[class], counters.bytes[class]));
    if sent != truth.sent {
        mismatches.push(format!(
            "the gateway sent {:?} frames and bytes by class, not {sent:?}",
            truth.sent
        ));
    }

    for (worker, actual) in &truth.workers {
        let shown = local.workers.get(worker).map(|row| WorkerTruth {
            blocks: row.value.blocks,
            watermark_ms: row.value.watermark_ms,
            newest_ms: row.value.newest_ms,
        });
        if shown != Some(*actual) {
            mismatches.push(format!("worker {worker} has {actual:?}, not {shown:?}"));
        }
    }
    mismatches
}

/// Returns whether `summary` is correct for a replica in the state `snapshot`.
fn describes(summary: &Summary, snapshot: &ReplicaSnapshot) -> bool {
    summary.phase == snapshot.phase
        && summary.vector == snapshot.vector
        && summary.digest == snapshot.reported_digest()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use covey_crdt::digest::Digest;
    use covey_crdt::id::GatewayName;
    use covey_mesh::input::MonoTime;
    use covey_mesh::status::{PeerStatus, Phase};
    use covey_mesh::summary::Reported;

    use super::*;
    use crate::check::invariants::fixture;

    /// Returns the true view of a node with coverage and one peer.
    fn sound() -> (Status, MeshView, MeshTruth) {
        let made = fixture::with_coverage();
        let now = MonoTime::from_ms(60_000);
        let (mut status, mut view) = (made.node.status(now), made.node.view(now));
        let peer = ReplicaId(77);
        let summary = Summary {
            phase: Phase::Clean,
            digest: Some(Digest(5).to_string()),
            vector: 50,
            ..Summary::default()
        };
        view.gateways.push(GatewayReport {
            replica_id: peer,
            name: GatewayName::new("gw-1").expect("a valid name"),
            summary: Arc::new(summary),
            age_ms: 400,
            workers: Reported::default(),
            feeds: Reported::default(),
        });
        let replica_id = peer.to_string();
        status.peers.push(PeerStatus {
            name: "gw-1".to_owned(),
            replica_id,
            linked: true,
            last_seen_ms: Some(100),
            ..PeerStatus::default()
        });
        let snapshot = ReplicaSnapshot {
            phase: Phase::Clean,
            digest: Digest(5),
            vector: 50,
        };
        let truth = MeshTruth {
            workers: MeshTruth::workers(&made.node.replica().expand()),
            sent: [(0, 0); 3],
            loads: view.loads.clone(),
            summaries: BTreeMap::from([(peer, vec![snapshot])]),
            arrived_ms: BTreeMap::from([(peer.to_string(), Some(100))]),
        };
        (status, view, truth)
    }

    fn is_found(
        is_converged: bool,
        change: impl Fn(&mut Status, &mut MeshView, &mut MeshTruth),
    ) -> bool {
        let (mut status, mut view, mut truth) = sound();
        assert_eq!(check(&status, &view, true, &truth), []);
        change(&mut status, &mut view, &mut truth);
        !check(&status, &view, is_converged, &truth).is_empty()
    }

    #[test]
    fn wrong_numbers_about_the_node_are_found() {
        let any = false;
        assert!(is_found(any, |_, view, _| Arc::make_mut(
            &mut view.gateways[0].summary
        )
        .replica
        .blocks += 1));
        assert!(is_found(any, |_, view, _| Arc::make_mut(
            &mut view.gateways[0].summary
        )
        .counters
        .bytes[1] += 1));
        assert!(is_found(any, |_, _, truth| truth.sent[0] = (1, 9)));
        assert!(is_found(any, |_, view, _| {
            let rows = view.gateways[0].workers.rows_mut();
            rows.for_each(|seen| seen.watermark_ms = Some(3));
        }));
        assert!(is_found(any, |_, view, _| {
            view.gateways[0].workers = Reported::default();
        }));
        assert!(is_found(any, |_, view, _| {
            view.loads.insert(
                fixture::worker(0),
                Load {
                    requests: 1,
                    queued_tokens: 0,
                    ..Load::default()
                },
            );
        }));
        assert!(is_found(any, |_, view, _| view.gateways.clear()));
    }

    #[test]
    fn a_summary_that_was_never_true_and_an_ignored_silence_are_found() {
        let any = false;
        assert!(is_found(any, |_, view, _| Arc::make_mut(
            &mut view.gateways[1].summary
        )
        .vector = 51));
        assert!(is_found(any, |_, view, _| Arc::make_mut(
            &mut view.gateways[1].summary
        )
        .digest = None));
        let arrived =
            |truth: &mut MeshTruth, ms| truth.arrived_ms.values_mut().for_each(|at| *at = ms);
        assert!(is_found(any, |_, _, truth| arrived(truth, Some(2_000))));
        assert!(is_found(any, |_, _, truth| arrived(truth, None)));
        assert!(is_found(true, |status, _, truth| {
            status.peers[0].last_seen_ms = Some(2_000);
            arrived(truth, Some(2_000));
        }));
        assert!(!is_found(false, |status, _, truth| {
            status.peers[0].last_seen_ms = Some(2_000);
            arrived(truth, Some(2_000));
        }));
    }
}
