//! True values for the checks of lookups (I8), status and summaries (I12), recorded during the run.

use std::collections::{BTreeMap, VecDeque};

use covey_crdt::hash::BlockHash;
use covey_crdt::id::ReplicaId;
use covey_mesh::input::Load;
use covey_mesh::node::Node;
use covey_mesh::status::Status;
use covey_mesh::summary::MeshView;

use super::World;
use super::random_ops::RandomOps;
use crate::check::invariants::{MeshTruth, PeerTruth, Query, ReplicaMoment, StatusTruth};
use crate::scenario::Plan;

/// Values are kept for this time in microseconds. Reports about earlier moments are not checked.
const KEPT_US: u64 = 10_000_000;
/// Chains that are looked up in each index at each check.
const QUERIES: usize = 4;

/// Arrival and sending times of frames by receiver and sender.
type Arrivals = BTreeMap<(usize, ReplicaId), VecDeque<(u64, u64)>>;

/// Recorded values.
pub(super) struct Truth {
    /// Values of each replica with their start times, oldest first.
    moments: BTreeMap<ReplicaId, VecDeque<(u64, ReplicaMoment)>>,
    exchanges: Arrivals,
    summaries: Arrivals,
    /// End of the last suspension of each gateway.
    resumed: BTreeMap<usize, u64>,
    lookups: RandomOps,
}

impl Truth {
    pub(super) fn new(plan: &Plan) -> Self {
        Self {
            moments: BTreeMap::new(),
            exchanges: BTreeMap::new(),
            summaries: BTreeMap::new(),
            resumed: BTreeMap::new(),
            lookups: RandomOps::for_lookups(plan),
        }
    }

    /// Records the values that a replica has from now on.
    pub(super) fn record_moment(
        &mut self,
        now_us: u64,
        replica_id: ReplicaId,
        moment: ReplicaMoment,
    ) {
        let moments = self.moments.entry(replica_id).or_default();
        moments.push_back((now_us, moment));
        // The last values before the kept time were valid at its start.
        while moments
            .get(1)
            .is_some_and(|(from_us, _)| from_us + KEPT_US < now_us)
        {
            moments.pop_front();
        }
    }

    pub(super) fn record_exchange(
        &mut self,
        now_us: u64,
        at: usize,
        from: ReplicaId,
        sent_us: u64,
    ) {
        record(
            self.exchanges.entry((at, from)).or_default(),
            now_us,
            sent_us,
        );
    }

    pub(super) fn record_summary(&mut self, now_us: u64, at: usize, from: ReplicaId, sent_us: u64) {
        record(
            self.summaries.entry((at, from)).or_default(),
            now_us,
            sent_us,
        );
    }

    /// Forgets the arrivals at a gateway that continues from a copy. The ages of its summaries lack the time since the
    /// copy.
    pub(super) fn forget_summaries(&mut self, at: usize) {
        self.summaries.retain(|(slot, _), _| *slot != at);
    }

    pub(super) fn record_resume(&mut self, now_us: u64, at: usize) {
        self.resumed.insert(at, now_us);
    }

    /// Returns the milliseconds since the last exchange of a replica ID arrived; `None` if none is recorded.
    fn arrived_ms(&self, now_us: u64, at: usize, replica_id: ReplicaId) -> Option<u64> {
        let (arrived_us, _) = self.exchanges.get(&(at, replica_id))?.back()?;
        let received_us = self
            .resumed
            .get(&at)
            .map_or(*arrived_us, |resumed_us| *resumed_us.max(arrived_us));
        Some((now_us - received_us) / 1_000)
    }

    /// Returns the values of a replica before, during and after the event at this time.
    fn around(
        &self,
        replica_id: ReplicaId,
        at_us: u64,
    ) -> impl Iterator<Item = ReplicaMoment> + '_ {
        let moments = self.moments.get(&replica_id);
        let end = move |nth: usize| {
            moments
                .and_then(|all| all.get(nth + 1))
                .map_or(u64::MAX, |(from_us, _)| *from_us)
        };
        let all = moments.into_iter().flatten().enumerate();
        all.filter(move |(nth, (from_us, _))| *from_us <= at_us && end(*nth) >= at_us)
            .map(|(_, (_, moment))| *moment)
    }

    /// Returns the values of a replica ID when it sent the frame that arrived `age_ms` ago; empty if they are not
    /// recorded.
    fn when_sent(
        &self,
        arrivals: &Arrivals,
        now_us: u64,
        at: usize,
        replica_id: ReplicaId,
        age_ms: u64,
    ) -> Vec<ReplicaMoment> {
        let Some(arrivals) = arrivals.get(&(at, replica_id)) else {
            return Vec::new();
        };
        // Ages are whole milliseconds of monotonic clocks that start within a millisecond.
        let around_us = now_us.saturating_sub(age_ms * 1_000);
        let then = arrivals
            .iter()
            .filter(|(arrived_us, _)| arrived_us.abs_diff(around_us) <= 1_000);
        let sent: Vec<u64> = then.map(|(_, sent_us)| *sent_us).collect();
        if sent.iter().any(|sent_us| sent_us + KEPT_US <= now_us) {
            return Vec::new();
        }
        sent.into_iter()
            .flat_map(|sent_us| self.around(replica_id, sent_us))
            .collect()
    }

    /// Returns chains to look up: those of placements, some of them with an additional unknown block.
    pub(super) fn queries(&mut self) -> Vec<Query> {
        let query = |nth: usize| {
            let placement = self.lookups.placement();
            let mut chain = placement.chain.to_vec();
            if nth % 2 == 1 {
                chain.push(BlockHash(nth as u64));
            }
            chain.truncate(self.lookups.before_alias(&chain));
            (placement.keyspace, chain)
        };
        (0..QUERIES).map(query).collect()
    }
}

/// Records an arrival and removes old ones.
fn record(arrivals: &mut VecDeque<(u64, u64)>, now_us: u64, sent_us: u64) {
    arrivals.push_back((now_us, sent_us));
    while arrivals
        .front()
        .is_some_and(|(arrived_us, _)| arrived_us + KEPT_US < now_us)
    {
        arrivals.pop_front();
    }
}

impl World {
    /// Returns the true values for the status of a node.
    pub(super) fn status_truth(&self, slot: usize, node: &Node, status: &Status) -> StatusTruth {
        let missing = self
            .oracle
            .last_ops()
            .map(|(replica_id, last)| last.saturating_sub(node.vector().seq(replica_id)))
            .sum();
        // The oracle does not record the ops of feeds.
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
            let moments = last_seen_ms.map(|ms| {
                self.truth
                    .when_sent(&self.truth.exchanges, self.now_us, slot, replica_id, ms)
            });
            let is_cut = node.vector().watermark() != ReplicaId(0)
                || peer.vector().watermark() != ReplicaId(0);
            let lag = || {
                peer.vector()
                    .replica_ids()
                    .map(|(replica_id, seq)| seq.saturating_sub(node.vector().seq(replica_id)))
                    .sum()
            };
            let truth = PeerTruth {
                moments: moments.unwrap_or_default(),
                may_be_linked: self.network.is_up(slot, other)
                    || self.half_open.contains_key(&(slot, replica_id)),
                lag_ops: (!is_cut).then(lag),
                vector: Some(peer.vector().hash()),
            };
            peers.insert(name, truth);
        }
        for (_, replica_id) in self.half_open.keys().filter(|(node, _)| *node == slot) {
            peers.entry(replica_id.to_string()).or_insert(PeerTruth {
                may_be_linked: true,
                ..PeerTruth::default()
            });
        }
        StatusTruth {
            own: ReplicaMoment::of(node),
            unapplied,
            peers,
        }
    }

    /// Returns the true values for the data that a node provides to the dashboard.
    pub(super) fn mesh_truth(&self, slot: usize, node: &Node, view: &MeshView) -> MeshTruth {
        let state = &self.slots[slot];
        let mut loads: BTreeMap<_, Load> = BTreeMap::new();
        let of_peers = state
            .peer_loads
            .iter()
            .map(|((_, worker), load)| (worker, load));
        for (worker, load) in state
            .own_loads
            .iter()
            .chain(of_peers)
            .filter(|(_, load)| **load != Load::default())
        {
            let sum = loads.entry(worker.clone()).or_default();
            *sum = sum.plus(*load);
        }
        // A copied replica ID has several replicas.
        let unique = view
            .gateways
            .iter()
            .skip(1)
            .filter(|report| !self.oracle.is_copied(report.replica_id));
        let summaries = unique.filter_map(|report| {
            let arrivals = &self.truth.summaries;
            let moments = self.truth.when_sent(
                arrivals,
                self.now_us,
                slot,
                report.replica_id,
                report.age_ms,
            );
            (!moments.is_empty()).then_some((report.replica_id, moments))
        });
        let others = self
            .nodes()
            .filter(|(other, _, _)| *other != slot)
            .map(|(_, _, peer)| peer.replica_id());
        let arrived = others.map(|replica_id| {
            (
                replica_id.to_string(),
                self.truth.arrived_ms(self.now_us, slot, replica_id),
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
