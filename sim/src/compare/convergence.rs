//! Measures how long the mesh takes to converge after a fault ends.
//!
//! Under load, replicas are never equal, because new operations are always in transit. The mesh therefore counts as
//! converged once every running gateway has applied everything that any gateway knew when the fault ended, and is
//! *clean*, which means that its version vector describes its state exactly.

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
    elapsed_us: Option<u64>,
}

impl Convergence {
    /// Creates the measurement for a fault that ends at this virtual time.
    pub(super) const fn new(end_us: u64) -> Self {
        Self {
            end_us,
            target: None,
            elapsed_us: None,
        }
    }

    /// Checks whether the mesh has converged. The first call after the fault determines the state to reach.
    pub(super) fn observe(&mut self, world: &World) {
        // The events that end the fault are scheduled at `end_us`, so they may still be pending at that instant.
        if self.elapsed_us.is_some() || world.now_us() <= self.end_us {
            return;
        }

        let nodes = || world.running().map(|(_, node, _)| node);
        let target = self
            .target
            .get_or_insert_with(|| Target::from_nodes(nodes()));
        let is_any_running = nodes().next().is_some();
        if is_any_running && nodes().all(|node| target.is_reached_by(node)) {
            self.elapsed_us = Some(world.now_us() - self.end_us);
        }
    }

    /// Returns the time to converge in seconds, or `None` if the mesh has not converged yet.
    pub(super) fn convergence_time_s(&self) -> Option<f64> {
        self.elapsed_us.map(|us| us as f64 / 1e6)
    }
}

/// The state that all gateways must reach: the element-wise maximum of their version vectors.
#[derive(Debug, Default)]
struct Target {
    /// The highest sequence number in each gateway's operation log.
    logs: BTreeMap<ReplicaId, u64>,
    /// The latest position in each worker's KV event feed.
    feeds: BTreeMap<WorkerId, StoredKey>,
}

impl Target {
    /// Takes the element-wise maximum of the nodes' version vectors.
    fn from_nodes<'a>(nodes: impl Iterator<Item = &'a Node>) -> Self {
        let mut target = Self::default();
        for vector in nodes.map(Node::vector) {
            for (replica_id, seq) in vector.replica_ids() {
                let highest = target.logs.entry(replica_id).or_default();
                *highest = seq.max(*highest);
            }

            for (worker, position) in vector.feeds() {
                if target
                    .feeds
                    .get(worker)
                    .is_none_or(|latest| latest < position)
                {
                    target.feeds.insert(worker.clone(), position.clone());
                }
            }
        }
        target
    }

    /// Returns whether the node is clean and has caught up with every log and feed.
    fn is_reached_by(&self, node: &Node) -> bool {
        if node.phase() != Phase::Clean {
            return false;
        }

        // A version vector no longer tracks the replica IDs at or below its watermark.
        let vector = node.vector();
        let has_all_logs = self.logs.iter().all(|(replica_id, seq)| {
            *replica_id <= vector.watermark() || vector.seq(*replica_id) >= *seq
        });

        let caught_up_feeds = vector.feeds().filter(|(worker, position)| {
            self.feeds
                .get(*worker)
                .is_some_and(|latest| *position >= latest)
        });
        has_all_logs && caught_up_feeds.count() == self.feeds.len()
    }
}
