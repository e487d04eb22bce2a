//! Checks protocol rules that concern state transitions and so cannot be verified from a snapshot: when a node may
//! write operations, and what a cache reset must remove.
//!
//! A `slot` is the index of a gateway's simulated machine, and a node is its mesh state machine.

use covey_crdt::id::WorkerId;
use covey_mesh::node::Node;
use covey_mesh::status::Phase;

use super::World;
use crate::check::invariants::Violation;

/// The number of operations that a node had written before it handled an input.
pub(super) struct StateBeforeInput {
    written: u64,
}

impl StateBeforeInput {
    pub(super) fn capture(node: &Node) -> Self {
        Self {
            written: node.vector().seq(node.replica_id()),
        }
    }

    /// Checks that the node wrote no operations while it was joining (rule R7).
    pub(super) fn check(&self, name: &str, node: &Node) -> Option<Violation> {
        // Nothing was written. The count can also drop to 0 if the node's ID is pruned from the vector (rule P10).
        if node.vector().seq(node.replica_id()) <= self.written {
            return None;
        }

        if node.phase() == Phase::Joining {
            return Some(Violation::new(
                "R7",
                format!("{name} wrote an op before it had joined"),
            ));
        }
        None
    }
}

impl World {
    /// Checks that a cache reset removed all blocks recorded for a worker, including those timestamped by other
    /// gateways (rule R4).
    pub(super) fn check_reset(&mut self, slot: usize, worker: &WorkerId) {
        let Some(node) = self.slots[slot].active_node() else {
            return;
        };

        // A node cannot write the reset in these states.
        if node.phase() == Phase::Joining || self.is_leaving(slot) {
            return;
        }

        // A holder is one of a worker's caches.
        let holders = node.replica().holders();
        let remaining = holders
            .filter(|(holder, _, placed)| *holder == worker && placed.blocks() > 0)
            .count();
        if remaining > 0 {
            let message = format!(
                "{} reset {worker}, but {remaining} holders have blocks",
                self.slots[slot].name
            );
            self.report_violation("R4", message);
        }
    }
}
