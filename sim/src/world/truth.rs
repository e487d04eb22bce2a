//! Records ground truth for checking that index lookups (invariant I8) and status reports (I12) are accurate.
//!
//! A gateway learns about its peers from periodic *exchange* and *summary* frames, so its reports are always slightly
//! stale. To check them, the simulator keeps a short history of frame arrivals and of each replica's state. A
//! [`ReplicaSnapshot`] summarizes that state at one point in time. A `slot` is a gateway's index.

use std::collections::{BTreeMap, VecDeque};

use covey_crdt::hash::BlockHash;
use covey_crdt::id::ReplicaId;
use covey_mesh::input::Load;
use covey_mesh::node::Node;
use covey_mesh::status::Status;
use covey_mesh::summary::MeshView;

use super::World;
use super::random_ops::RandomOps;
use crate::check::invariants::{MeshTruth, PeerTruth, Query, ReplicaSnapshot, StatusTruth};
use crate::kernel::Clock;
use crate::scenario::Plan;

/// How long history is kept. Reports about older states are not checked.
const RETENTION_US: u64 = 10_000_000;
/// The number of lookups per index and check.
const QUERIES: usize = 4;

/// The `(arrived_us, sent_us)` times of recent frames, keyed by receiver and sender.
type Arrivals = BTreeMap<(usize, ReplicaId), VecDeque<(u64, u64)>>;

/// The recent history of all replicas, and of the frames that reported on them.
pub(super) struct Truth {
    /// Each replica's states and the times when they took effect, oldest first.
    snapshots: BTreeMap<ReplicaId, VecDeque<(u64, ReplicaSnapshot)>>,
    exchanges: Arrivals,
    summaries: Arrivals,
    /// When each gateway last resumed from a suspension.
    resumed: BTreeMap<usize, u64>,
    lookups: RandomOps,
}

impl Truth {
    pub(super) fn new(plan: &Plan) -> Self {
        Self {
            snapshots: BTreeMap::new(),
            exchanges: BTreeMap::new(),
            summaries: BTreeMap::new(),
            resumed: BTreeMap::new(),
            lookups: RandomOps::for_lookups(plan),
        }
    }

    /// Records a replica's new state, and prunes expired history.
    pub(super) fn record_snapshot(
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

    /// Records the arrival of an exchange frame.
    pub(super) fn record_exchange(
        &mut self,
        now_us: u64,
        receiver: usize,
        from: ReplicaId,
        sent_us: u64,
    ) {
        record_arrival(
            self.exchanges.entry((receiver, from)).or_default(),
            now_us,
            sent_us,
        );
    }

    /// Records the arrival of a summary frame.
    pub(super) fn record_summary(
        &mut self,
        now_us: u64,
        receiver: usize,
        from: ReplicaId,
        sent_us: u64,
    ) {
        record_arrival(
            self.summaries.entry((receiver, from)).or_default(),
            now_us,
            sent_us,
        );
    }

    /// Forgets the summaries received by a gateway that is being restored from a VM image. The ages that it reports
    /// omit the time since the image was taken, so they cannot be matched to arrivals.
    pub(super) fn forget_summaries(&mut self, receiver: usize) {
        self.summaries.retain(|(slot, _), _| *slot != receiver);
    }

    pub(super) fn record_resume(&mut self, now_us: u64, receiver: usize) {
        self.resumed.insert(receiver, now_us);
    }

    /// Returns the time since a peer's last exchange arrived, or since the receiver resumed if that was later. Returns
    /// `None` if no exchange was recorded. The time is measured by the receiver's `clock`, which may drift.
    fn arrived_ms(
        &self,
        now_us: u64,
        clock: &Clock,
        receiver: usize,
        replica_id: ReplicaId,
    ) -> Option<u64> {
        let (arrived_us, _) = self.exchanges.get(&(receiver, replica_id))?.back()?;
        let received_us = self
            .resumed
            .get(&receiver)
            .map_or(*arrived_us, |resumed_us| *resumed_us.max(arrived_us));
        Some((clock.oscillator_us(now_us) - clock.oscillator_us(received_us)) / 1_000)
    }

    /// Returns every state that a replica had at `at_us`. There are several if the state changed at that instant.
    fn snapshots_at(
        &self,
        replica_id: ReplicaId,
        at_us: u64,
    ) -> impl Iterator<Item = ReplicaSnapshot> + '_ {
        self.snapshots
            .get(&replica_id)
            .into_iter()
            .flat_map(move |history| {
                history
                    .iter()
                    .enumerate()
                    .filter_map(move |(index, &(from_us, snapshot))| {
                        let until_us = history
                            .get(index + 1)
                            .map_or(u64::MAX, |(next_us, _)| *next_us);
                        (from_us..=until_us).contains(&at_us).then_some(snapshot)
                    })
            })
    }

    /// Returns the states that a peer may have had when it sent the frame that arrived `age_ms` ago. The result is
    /// empty if the history does not cover that frame.
    fn snapshots_when_sent(
        &self,
        arrivals: &Arrivals,
        now_us: u64,
        clock: &Clock,
        receiver: usize,
        replica_id: ReplicaId,
        age_ms: u64,
    ) -> Vec<ReplicaSnapshot> {
        let Some(arrivals) = arrivals.get(&(receiver, replica_id)) else {
            return Vec::new();
        };

        // Ages are reported in whole milliseconds, so match arrivals with a tolerance of 1 ms.
        let expected_us =
            clock.true_time_us(clock.oscillator_us(now_us).saturating_sub(age_ms * 1_000));
        let matching = arrivals
            .iter()
            .filter(|(arrived_us, _)| arrived_us.abs_diff(expected_us) <= 1_000);
        let send_times: Vec<u64> = matching.map(|(_, sent_us)| *sent_us).collect();

        if send_times
            .iter()
            .any(|sent_us| sent_us + RETENTION_US <= now_us)
        {
            return Vec::new();
        }
        send_times
            .into_iter()
            .flat_map(|sent_us| self.snapshots_at(replica_id, sent_us))
            .collect()
    }

    /// Draws block hash chains to look up. Every second chain gets an unknown block appended, to test partial matches.
    /// Chains are cut off before any hash collision.
    pub(super) fn queries(&mut self) -> Vec<Query> {
        let mut queries = Vec::with_capacity(QUERIES);
        for index in 0..QUERIES {
            let placement = self.lookups.placement();
            let mut chain = placement.chain.to_vec();
            if index % 2 == 1 {
                chain.push(BlockHash(index as u64));
            }
            chain.truncate(self.lookups.collision_free_len(&chain));
            queries.push((placement.keyspace, chain));
        }
        queries
    }
}

/// Records an arrival and removes old ones.
fn record_arrival(arrivals: &mut VecDeque<(u64, u64)>, now_us: u64, sent_us: u64) {
    arrivals.push_back((now_us, sent_us));
    while arrivals
        .front()
        .is_some_and(|(arrived_us, _)| arrived_us + RETENTION_US < now_us)
    {
        arrivals.pop_front();
    }
}

/// Returns how many operations `peer` has applied that `node` has not.
fn ops_behind(node: &Node, peer: &Node) -> u64 {
    peer.vector()
        .replica_ids()
        .map(|(replica_id, seq)| seq.saturating_sub(node.vector().seq(replica_id)))
        .sum()
}

impl World {
    /// Returns the ground truth for checking a node's `status`: its state, how many operations it is missing, and what
    /// it can know about each peer.
    pub(super) fn status_truth(&self, slot: usize, node: &Node, status: &Status) -> StatusTruth {
        let missing = self
            .oracle
            .last_ops()
            .map(|(replica_id, last)| last.saturating_sub(node.vector().seq(replica_id)))
            .sum();

        // The reference model does not record operations from KV events, so there is no upper bound with them.
        let unapplied = if self.feeds.is_some() {
            u64::MAX
        } else {
            missing
        };

        let mut peers = BTreeMap::new();
        for (other, _, peer) in self.nodes().filter(|(other, _, _)| *other != slot) {
            let replica_id = peer.replica_id();
            let name = replica_id.to_string();
            let last_seen_ms = status
                .peers
                .iter()
                .find(|peer| peer.replica_id == name)
                .and_then(|peer| peer.last_seen_ms);
            let snapshots = last_seen_ms.map(|age_ms| {
                self.truth.snapshots_when_sent(
                    &self.truth.exchanges,
                    self.now_us,
                    &self.slots[slot].clock,
                    slot,
                    replica_id,
                    age_ms,
                )
            });

            // Replication lag cannot be computed once entries were pruned from either version vector.
            let is_pruned = node.vector().watermark() != ReplicaId(0)
                || peer.vector().watermark() != ReplicaId(0);

            let truth = PeerTruth {
                snapshots: snapshots.unwrap_or_default(),
                may_be_linked: self.network.is_up(slot, other)
                    || self.half_open.contains_key(&(slot, replica_id)),
                lag_ops: (!is_pruned).then(|| ops_behind(node, peer)),
                vector: Some(peer.vector().hash()),
            };
            peers.insert(name, truth);
        }

        // The node may still report a link whose failure it has not noticed yet.
        for (_, replica_id) in self.half_open.keys().filter(|(node, _)| *node == slot) {
            peers.entry(replica_id.to_string()).or_insert(PeerTruth {
                may_be_linked: true,
                ..PeerTruth::default()
            });
        }

        StatusTruth {
            local: ReplicaSnapshot::from_node(node),
            unapplied,
            peers,
        }
    }

    /// Returns the ground truth for checking `view`, the data that a node provides to the dashboard.
    pub(super) fn mesh_truth(&self, slot: usize, node: &Node, view: &MeshView) -> MeshTruth {
        let state = &self.slots[slot];

        // Sum each worker's load over this gateway and its peers.
        let mut loads: BTreeMap<_, Load> = BTreeMap::new();
        let peer_loads = state
            .peer_loads
            .iter()
            .map(|((_, worker), load)| (worker, load));
        for (worker, load) in state
            .local_loads
            .iter()
            .chain(peer_loads)
            .filter(|(_, load)| **load != Load::default())
        {
            let sum = loads.entry(worker.clone()).or_default();
            *sum = sum.plus(*load);
        }

        // Skip the first report, which describes the node itself. Also skip cloned replica IDs, whose history is
        // ambiguous.
        let peer_reports = view
            .gateways
            .iter()
            .skip(1)
            .filter(|report| !self.oracle.is_copied(report.replica_id));
        let summaries = peer_reports.filter_map(|report| {
            let arrivals = &self.truth.summaries;
            let snapshots = self.truth.snapshots_when_sent(
                arrivals,
                self.now_us,
                &self.slots[slot].clock,
                slot,
                report.replica_id,
                report.age_ms,
            );
            (!snapshots.is_empty()).then_some((report.replica_id, snapshots))
        });

        let others = self
            .nodes()
            .filter(|(other, _, _)| *other != slot)
            .map(|(_, _, peer)| peer.replica_id());
        let arrived = others.map(|replica_id| {
            (
                replica_id.to_string(),
                self.truth
                    .arrived_ms(self.now_us, &self.slots[slot].clock, slot, replica_id),
            )
        });

        MeshTruth {
            workers: MeshTruth::workers(&node.replica().expand()),
            sent: state.sent,
            loads,
            summaries: summaries.collect(),
            arrived_ms: arrived.collect(),
        }
    }
}
