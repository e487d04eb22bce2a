//! Checks protocol rules that concern state transitions and so cannot be verified from a snapshot: when a node may
//! write operations, when it may adopt another time, and what a cache reset must remove.
//!
//! A `slot` is the index of a gateway's simulated machine, and a node is its mesh state machine.

use covey_crdt::id::WorkerId;
use covey_mesh::limits::{CLOCK_READING_TTL, TIME_TOLERANCE};
use covey_mesh::node::Node;
use covey_mesh::status::Phase;
use covey_mesh::time::millis;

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
    /// Checks a step of a node's mesh time. Wrong clocks must not harm the others, so a gateway keeps its time for as long
    /// as it is in contact with a majority of all gateways that shares this time (rule P7).
    pub(super) fn check_time_step(&mut self, slot: usize, step_ms: i64) {
        self.slots[slot].time_adopted_us = self.now_us;
        let Some(node) = &self.slots[slot].node else {
            return;
        };
        if node.phase() == Phase::Joining {
            return;
        }

        let now = self.mono_time(slot);
        let old_time_ms = node.time(now).0.saturating_add_signed(-step_ms);
        let status = node.status(now);
        let is_in_contact = |other: &Node| {
            let replica_id = other.replica_id().to_string();
            status.peers.iter().any(|peer| {
                let has_joined = peer.phase.is_some_and(|phase| phase != Phase::Joining);
                let has_replied = peer.is_reachable() && peer.rtt_us.is_some();
                peer.replica_id == replica_id && has_joined && has_replied
            })
        };
        let allies = self.nodes().filter(|(index, other_slot, other)| {
            // A peer that has only just adopted this time may not have been able to say so yet.
            let is_settled =
                self.now_us - other_slot.time_adopted_us > millis(CLOCK_READING_TTL) * 1_000;
            let time_ms = other.time(self.mono_time(*index)).0;
            let shares_time = time_ms.abs_diff(old_time_ms) <= millis(TIME_TOLERANCE) / 2;
            is_settled && shares_time && is_in_contact(other)
        });

        let side = 1 + allies.count();
        if 2 * side > self.slots.len() {
            let message = format!(
                "{} stepped its time by {step_ms} ms, although {side} of {} gateways shared it",
                self.slots[slot].name,
                self.slots.len()
            );
            self.report_violation("P7", message);
        }
    }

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
