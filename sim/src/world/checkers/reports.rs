//! [`ReportChecker`] checks that a node's status and dashboard data agree with the ground truth (I12).
//!
//! A gateway learns about its peers from periodic *exchange* and *summary* frames, so its reports are always slightly
//! stale. To check them, the checker keeps a short history of frame arrivals and of each replica's state. A
//! [`ReplicaSnapshot`] summarizes that state at one point in time.

use std::collections::{BTreeMap, VecDeque};

use covey_crdt::id::ReplicaId;
use covey_mesh::input::Load;
use covey_mesh::node::Node;
use covey_mesh::status::Status;
use covey_mesh::summary::MeshView;
use covey_status::out_of_sync_reason;

use super::process::ProcessChecker;
use super::scene::Scene;
use crate::check::invariants::{
    self, MeshTruth, PeerTruth, ReplicaSnapshot, StatusTruth, Violation,
};
use crate::check::oracle::Oracle;
use crate::network::Frame;
use crate::world::hosts::{Host, running};

/// How long history is kept. Reports about older states are not checked.
const RETENTION_US: u64 = 10_000_000;

/// The `(arrived_us, sent_us)` times of recent frames, keyed by receiver and sender.
type Arrivals = BTreeMap<(usize, ReplicaId), VecDeque<(u64, u64)>>;

/// The recent history of all replicas, and of the frames that reported on them.
#[derive(Default)]
pub(crate) struct ReportChecker {
    /// Each replica's states and the times when they took effect, oldest first.
    snapshots: BTreeMap<ReplicaId, VecDeque<(u64, ReplicaSnapshot)>>,
    exchanges: Arrivals,
    summaries: Arrivals,
    /// When each gateway last resumed from a suspension.
    resumed: BTreeMap<usize, u64>,
}

impl ReportChecker {
    /// Records a replica's new state, and prunes expired history.
    pub(crate) fn record_snapshot(
        &mut self,
        now_us: u64,
        replica_id: ReplicaId,
        snapshot: ReplicaSnapshot,
    ) {
        let snapshots = self.snapshots.entry(replica_id).or_default();
        snapshots.push_back((now_us, snapshot));

        // Keep the newest entry from before the retention window, since it was still in effect when the window began.
        while snapshots
            .get(1)
            .is_some_and(|(from_us, _)| from_us + RETENTION_US < now_us)
        {
            snapshots.pop_front();
        }
    }

    /// Records the arrival of a frame, if it reports on its sender.
    pub(crate) fn record_arrival(&mut self, now_us: u64, receiver: usize, frame: &Frame) {
        let arrivals = match covey_mesh::frame_kind(&frame.bytes) {
            Some("Exchange") => &mut self.exchanges,
            Some("Summary") => &mut self.summaries,
            _ => return,
        };

        let arrivals = arrivals.entry((receiver, frame.sender)).or_default();
        arrivals.push_back((now_us, frame.sent_us));
        let expired = arrivals.partition_point(|(at_us, _)| at_us + RETENTION_US < now_us);
        arrivals.drain(..expired);
    }

    /// Forgets the summaries received by a gateway that is being restored from a VM image. The ages that it reports
    /// omit the time since the image was taken, so they cannot be matched to arrivals.
    pub(crate) fn forget_summaries(&mut self, receiver: usize) {
        self.summaries
            .retain(|(gateway, _), _| *gateway != receiver);
    }

    pub(crate) fn record_resume(&mut self, now_us: u64, receiver: usize) {
        self.resumed.insert(receiver, now_us);
    }

    /// Checks what the process on `host` reports.
    pub(crate) fn check(
        &self,
        scene: Scene,
        oracle: &Oracle,
        host: &Host,
        process: &ProcessChecker,
    ) -> Vec<Violation> {
        // Reports are ambiguous if a cloned or restored machine reuses a replica ID. A suspended node has not yet received
        // the frames that are waiting for it.
        let has_copy = running(scene.hosts).any(|(_, node)| oracle.is_copied(node.replica_id()));
        let Some(node) = host.active_node().filter(|_| !has_copy) else {
            return Vec::new();
        };

        let now = host.mono_time(scene.timeline.now_us);
        let status = node.status(now);
        let view = node.view(now);
        let is_converged = out_of_sync_reason(&status).is_none();

        let status_truth = StatusTruth {
            local: ReplicaSnapshot::from_node(node),
            // The reference model does not record operations from KV events, so there is no upper bound with them.
            unapplied: match scene.feeds {
                Some(_) => u64::MAX,
                None => missing_ops(node, oracle.last_ops()),
            },
            peers: self.peer_truths(scene, host, node, &status),
        };
        let mesh_truth = self.mesh_truth(scene, oracle, (host, node), process, &view);

        let mut violations = invariants::check_status(&status, &status_truth);
        let in_view = invariants::check_mesh_view(&status, &view, is_converged, &mesh_truth);
        violations.extend(in_view);
        violations
    }

    /// Returns what a node can know about each peer.
    fn peer_truths(
        &self,
        scene: Scene,
        host: &Host,
        node: &Node,
        status: &Status,
    ) -> BTreeMap<String, PeerTruth> {
        let now_us = scene.timeline.now_us;
        let half_open = &scene.links.half_open[host.index];

        let mut peers = BTreeMap::new();
        for (other, peer) in running(scene.hosts).filter(|(other, _)| other.index != host.index) {
            let replica_id = peer.replica_id();
            let name = replica_id.to_string();
            let reported = status.peers.iter().find(|peer| peer.replica_id == name);
            let last_seen_ms = reported.and_then(|peer| peer.last_seen_ms);
            let snapshots = last_seen_ms.map(|age_ms| {
                self.snapshots_when_sent(&self.exchanges, now_us, host, replica_id, age_ms)
            });

            // Replication lag cannot be computed once entries were pruned from either version vector.
            let is_pruned = node.vector().watermark() != ReplicaId(0)
                || peer.vector().watermark() != ReplicaId(0);

            let truth = PeerTruth {
                snapshots: snapshots.unwrap_or_default(),
                may_be_linked: scene.links.network.is_up(host.index, other.index)
                    || half_open.contains_key(&replica_id),
                lag_ops: (!is_pruned).then(|| missing_ops(node, peer.vector().replica_ids())),
                vector: Some(peer.vector().hash()),
            };
            peers.insert(name, truth);
        }

        // The node may still report a link whose failure it has not noticed yet.
        for replica_id in half_open.keys() {
            peers.entry(replica_id.to_string()).or_insert(PeerTruth {
                may_be_linked: true,
                ..PeerTruth::default()
            });
        }
        peers
    }

    /// Returns the ground truth for checking `view`, the data that a node provides to the dashboard.
    fn mesh_truth(
        &self,
        scene: Scene,
        oracle: &Oracle,
        (host, node): (&Host, &Node),
        process: &ProcessChecker,
        view: &MeshView,
    ) -> MeshTruth {
        let now_us = scene.timeline.now_us;
        let mut truth = MeshTruth {
            workers: MeshTruth::workers(&node.replica().expand()),
            sent: process.sent,
            ..MeshTruth::default()
        };

        // Sum each worker's load over this gateway and its peers.
        let peer_loads = process.memory.peer_loads.iter();
        let peer_loads = peer_loads.map(|((_, worker), load)| (worker, load));
        let loads = host.announced.loads.iter().chain(peer_loads);
        for (worker, load) in loads.filter(|(_, load)| **load != Load::default()) {
            let sum = truth.loads.entry(worker.clone()).or_default();
            *sum = sum.plus(*load);
        }

        // Skip the first report, which describes the node itself. Also skip cloned replica IDs, whose history is ambiguous.
        for report in view.gateways.iter().skip(1) {
            let peer = report.replica_id;
            let snapshots =
                self.snapshots_when_sent(&self.summaries, now_us, host, peer, report.age_ms);
            if !snapshots.is_empty() && !oracle.is_copied(peer) {
                truth.summaries.insert(peer, snapshots);
            }
        }

        for (_, peer) in running(scene.hosts).filter(|(other, _)| other.index != host.index) {
            let arrived_ms = self.arrived_ms(now_us, host, peer.replica_id());
            truth
                .arrived_ms
                .insert(peer.replica_id().to_string(), arrived_ms);
        }
        truth
    }

    /// Returns the time since a peer's last exchange arrived, or since the receiver resumed if that was later. Returns
    /// `None` if no exchange was recorded. The time is measured by the receiver's clock, which may drift.
    fn arrived_ms(&self, now_us: u64, receiver: &Host, peer: ReplicaId) -> Option<u64> {
        let (arrived_us, _) = self.exchanges.get(&(receiver.index, peer))?.back()?;
        let resumed_us = self.resumed.get(&receiver.index).unwrap_or(&0);

        let clock = &receiver.clock;
        let since_us = clock.oscillator_us(*arrived_us.max(resumed_us));
        Some((clock.oscillator_us(now_us) - since_us) / 1_000)
    }

    /// Returns the states that a peer may have had when it sent the frame that arrived `age_ms` ago. There are several if the
    /// state changed at that instant, and none if the history does not cover that frame.
    fn snapshots_when_sent(
        &self,
        arrivals: &Arrivals,
        now_us: u64,
        receiver: &Host,
        peer: ReplicaId,
        age_ms: u64,
    ) -> Vec<ReplicaSnapshot> {
        let arrivals = arrivals.get(&(receiver.index, peer));
        let Some((arrivals, history)) = arrivals.zip(self.snapshots.get(&peer)) else {
            return Vec::new();
        };

        // Ages are reported in whole milliseconds, so match arrivals with a tolerance of 1 ms.
        let clock = &receiver.clock;
        let expected_us =
            clock.true_time_us(clock.oscillator_us(now_us).saturating_sub(age_ms * 1_000));
        let matching = arrivals
            .iter()
            .filter(|(at_us, _)| at_us.abs_diff(expected_us) <= 1_000);

        let mut snapshots = Vec::new();
        for (_, sent_us) in matching {
            if sent_us + RETENTION_US <= now_us {
                return Vec::new();
            }
            for (index, &(from_us, snapshot)) in history.iter().enumerate() {
                let until_us = history.get(index + 1).map_or(u64::MAX, |(at_us, _)| *at_us);
                if (from_us..=until_us).contains(sent_us) {
                    snapshots.push(snapshot);
                }
            }
        }
        snapshots
    }
}

/// Returns how many of the ops in a version vector `node` has not applied.
fn missing_ops(node: &Node, vector: impl Iterator<Item = (ReplicaId, u64)>) -> u64 {
    vector
        .map(|(writer, seq)| seq.saturating_sub(node.vector().seq(writer)))
        .sum()
}
