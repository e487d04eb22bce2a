//! Rules that a snapshot does not show: the conditions for writing ops and for some mesh events, and the effect of a
//! reset.

use covey_crdt::id::WorkerId;
use covey_mesh::mesh_event::{ClockState, DropReason, MeshEvent};
use covey_mesh::node::Node;
use covey_mesh::status::Phase;

use super::World;
use crate::check::invariants::Violation;
use crate::scenario::{Defect, Fault, Plan};

/// Clock state and number of own ops before a turn.
pub(super) struct Before {
    clock: ClockState,
    written: u64,
}

impl Before {
    pub(super) fn of(node: &Node) -> Self {
        Self {
            clock: node.clock(),
            written: node.vector().seq(node.replica_id()),
        }
    }

    /// Checks that a gateway writes no ops while its clock is ahead (rule a) or while it joins (rule e).
    pub(super) fn check(&self, name: &str, node: &Node) -> Option<Violation> {
        // The number becomes 0 if the own replica ID is cut from the vector (P14).
        if node.vector().seq(node.replica_id()) <= self.written {
            return None;
        }
        if self.clock == ClockState::Ahead && node.clock() == ClockState::Ahead {
            return Some(Violation::new(
                "rule a",
                format!("{name} wrote an op although its clock is ahead"),
            ));
        }
        let is_joining = node.phase() == Phase::Joining;
        is_joining
            .then(|| Violation::new("rule e", format!("{name} wrote an op before it had joined")))
    }
}

impl World {
    /// Checks that the mesh events of a node are consistent (P11).
    pub(super) fn check_event(&mut self, slot: usize, event: &MeshEvent) {
        if let MeshEvent::Clock { state, .. } = event {
            self.slots[slot].reported_clock = *state;
            if *state != ClockState::Good && has_right_clocks(&self.plan) {
                let (name, state) = (&self.slots[slot].name, state.name());
                self.violation(
                    "P11",
                    format!("{name} reports its clock as {state}, but all clocks are right"),
                );
            }
        }
        let is_silent = matches!(
            event,
            MeshEvent::Dropped {
                why: DropReason::Clock
            }
        );
        if is_silent && self.slots[slot].reported_clock != ClockState::Ahead {
            let what = format!(
                "{} drops ops because of its clock, which is not ahead",
                self.slots[slot].name
            );
            self.violation("P11", what);
        }
    }

    /// Checks that a reset removed all placements of a worker, including those with timestamps of other clocks (R4).
    pub(super) fn check_reset(&mut self, slot: usize, worker: &WorkerId) {
        let Some(node) = self.slots[slot]
            .node
            .as_ref()
            .filter(|_| !self.slots[slot].is_paused())
        else {
            return;
        };
        if node.clock() == ClockState::Ahead || node.phase() == Phase::Joining {
            return;
        }
        let holders = node.replica().holders();
        let left = holders
            .filter(|(holder, _, placed)| *holder == worker && placed.blocks() > 0)
            .count();
        if left > 0 {
            let what = format!(
                "{} reset {worker}, but {left} holders have blocks",
                self.slots[slot].name
            );
            self.violation("R4", what);
        }
    }
}

/// Returns whether all clocks show the true time during the whole run.
fn has_right_clocks(plan: &Plan) -> bool {
    // The monotonic clock of a restored or cloned machine continues at the time of its copy.
    let moves_clock = |fault| {
        matches!(
            fault,
            Fault::Step { .. } | Fault::Freeze { .. } | Fault::Restore { .. } | Fault::Clone { .. }
        )
    };
    let is_wrong = |defect| matches!(defect, Defect::Clock { .. });
    plan.offsets_ms.is_empty()
        && plan.drifts_ppm.is_empty()
        && !plan.events.iter().any(|event| moves_clock(event.fault))
        && !plan.broken.iter().any(|broken| is_wrong(broken.defect))
}
