//! [`Convergence`]: measures the time from the end of a fault until the mesh has recovered from it.
//!
//! Under load, replicas are never equal, because new ops are always in transit. The mesh has therefore converged when
//! all running gateways are clean and have applied everything that any of them had at the end of the fault.

use std::collections::BTreeMap;

use covey_crdt::id::{ReplicaId, WorkerId};
use covey_crdt::stored::StoredKey;
use covey_mesh::node::Node;
use covey_mesh::status::Phase;

use crate::world::World;

/// The measurement for one fault.
#[derive(Debug)]
pub(super) struct Convergence {
    end_us: u64,
    target: Option<Target>,
    took_us: Option<u64>,
}

impl Convergence {
    /// Creates the measurement for a fault that ends at this virtual time.
    pub(super) const fn new(end_us: u64) -> Self {
        Self {
            end_us,
            target: None,
            took_us: None,
        }
    }

    pub(super) fn observe(&mut self, world: &World) {
        // The events that end the fault occur exactly at its end, so they have run only after that time.
        if self.took_us.is_some() || world.now_us() <= self.end_us {
            return;
        }
        let nodes = || world.running().map(|(_, node, _)| node);
        let target = self.target.get_or_insert_with(|| Target::of(nodes()));
        if nodes().next().is_some() && nodes().all(|node| target.is_reached_by(node)) {
            self.took_us = Some(world.now_us() - self.end_us);
        }
    }

    /// Returns the time to converge in seconds, or `None` if the mesh has not converged yet.
    pub(super) fn took_s(&self) -> Option<f64> {
        self.took_us.map(|us| us as f64 / 1e6)
    }
}

/// The join of the version vectors of several gateways.
#[derive(Debug, Default)]
struct Target {
    logs: BTreeMap<ReplicaId, u64>,
    feeds: BTreeMap<WorkerId, StoredKey>,
}

impl Target {
    fn of<'a>(nodes: impl Iterator<Item = &'a Node>) -> Self {
        let mut target = Self::default();
        for vector in nodes.map(Node::vector) {
            for (replica_id, seq) in vector.replica_ids() {
                let most = target.logs.entry(replica_id).or_default();
                *most = seq.max(*most);
            }
            for (worker, key) in vector.feeds() {
                if target.feeds.get(worker).is_none_or(|most| most < key) {
                    target.feeds.insert(worker.clone(), key.clone());
                }
            }
        }
        target
    }

    fn is_reached_by(&self, node: &Node) -> bool {
        let vector = node.vector();
        let has_log = |(replica_id, seq): (&ReplicaId, &u64)| {
            *replica_id <= vector.watermark() || vector.seq(*replica_id) >= *seq
        };
        let is_reached = |(worker, key): &(&WorkerId, &StoredKey)| {
            self.feeds.get(*worker).is_some_and(|most| *key >= most)
        };
        node.phase() == Phase::Clean
            && self.logs.iter().all(has_log)
            && vector.feeds().filter(is_reached).count() == self.feeds.len()
    }
}
