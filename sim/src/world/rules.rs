//! Checks protocol rules that concern state transitions and so cannot be verified from a snapshot: when a node may
//! write operations, when it may report clock problems, and what a cache reset must remove.
//!
//! A `slot` is the index of a gateway's simulated machine, and a node is its mesh state machine.

use covey_crdt::id::WorkerId;
use covey_mesh::mesh_event::{ClockState, DropReason, MeshEvent};
use covey_mesh::node::Node;
use covey_mesh::status::Phase;

use super::World;
use crate::check::invariants::Violation;
use crate::scenario::{Defect, Fault, Plan};

/// A node's clock state and the number of operations it had written, captured before it handles an input.
pub(super) struct StateBeforeInput {
    clock: ClockState,
    written: u64,
}

impl StateBeforeInput {
    pub(super) fn capture(node: &Node) -> Self {
        Self {
            clock: node.clock(),
            written: node.vector().seq(node.replica_id()),
        }
    }

    /// Checks that the node wrote no operations while its clock was ahead (rule a) or while it was joining (rule e).
    pub(super) fn check(&self, name: &str, node: &Node) -> Option<Violation> {
        // Nothing was written. The count can also drop to 0 if the node's ID is pruned from the vector (rule P14).
        if node.vector().seq(node.replica_id()) <= self.written {
            return None;
        }

        if self.clock == ClockState::Ahead && node.clock() == ClockState::Ahead {
            return Some(Violation::new(
                "rule a",
                format!("{name} wrote an op although its clock is ahead"),
            ));
        }
        if node.phase() == Phase::Joining {
            return Some(Violation::new(
                "rule e",
                format!("{name} wrote an op before it had joined"),
            ));
        }
        None
    }
}

impl World {
    /// Checks a node's clock reports (rule P11). The node must not raise a false alarm, and may only drop operations
    /// because of its clock after reporting that the clock is ahead.
    pub(super) fn check_event(&mut self, slot: usize, event: &MeshEvent) {
        if let MeshEvent::Clock { state, .. } = event {
            self.slots[slot].reported_clock = *state;
            if *state != ClockState::Good && has_accurate_clocks(&self.plan) {
                let name = &self.slots[slot].name;
                let state = state.name();
                self.report_violation(
                    "P11",
                    format!("{name} reports its clock as {state}, but all clocks are right"),
                );
            }
        }

        let is_clock_drop = matches!(
            event,
            MeshEvent::Dropped {
                reason: DropReason::Clock
            }
        );
        if is_clock_drop && self.slots[slot].reported_clock != ClockState::Ahead {
            let message = format!(
                "{} drops ops because of its clock, which is not ahead",
                self.slots[slot].name
            );
            self.report_violation("P11", message);
        }
    }

    /// Checks that a cache reset removed all blocks recorded for a worker, including those timestamped by other
    /// gateways (rule R4).
    pub(super) fn check_reset(&mut self, slot: usize, worker: &WorkerId) {
        let Some(node) = self.slots[slot].active_node() else {
            return;
        };

        // A node cannot write the reset in these states.
        let is_member = node.phase() != Phase::Joining && !self.is_leaving(slot);
        if node.clock() == ClockState::Ahead || !is_member {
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

/// Returns whether all clocks show the true time during the whole run.
fn has_accurate_clocks(plan: &Plan) -> bool {
    // Restoring or cloning a machine counts as a clock fault, because its monotonic clock resumes from the snapshot.
    let has_clock_fault = plan.events.iter().any(|event| {
        matches!(
            event.fault,
            Fault::Step { .. } | Fault::Freeze { .. } | Fault::Restore { .. } | Fault::Clone { .. }
        )
    });
    let has_clock_defect = plan
        .broken
        .iter()
        .any(|broken| matches!(broken.defect, Defect::Clock { .. }));

    plan.offsets_ms.is_empty()
        && plan.drifts_ppm.is_empty()
        && !has_clock_fault
        && !has_clock_defect
}
