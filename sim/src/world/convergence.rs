//! Convergence (I10): the differences that remain between the healthy gateways.
//!
//! The defective minority is not included, and it must not prevent convergence.

use std::collections::{BTreeMap, BTreeSet};

use covey_crdt::id::{ReplicaId, WorkerId};
use covey_mesh::input::Load;
use covey_mesh::mesh_event::ClockState;
use covey_mesh::node::Node;
use covey_mesh::status::Phase;

use super::World;
use super::checks::INCARNATIONS_MAX;
use super::slot::Slot;
use crate::scenario::Defect;

impl World {
    /// Returns whether a gateway has no lasting defect.
    pub(super) fn is_healthy(&self, node: usize) -> bool {
        self.plan.defect(node).is_none()
    }

    /// Returns a description of a difference between the healthy gateways, or an empty text if they have converged.
    pub(super) fn difference(&self) -> String {
        for (nth, slot, node) in self.nodes() {
            if let Some(clock) = self.expected_clock(nth)
                && clock != node.clock()
            {
                return format!(
                    "{} reports its clock as {}, not {}",
                    slot.name,
                    node.clock().name(),
                    clock.name()
                );
            }
        }
        let healthy: Vec<(usize, &Slot, &Node)> = self
            .nodes()
            .filter(|(nth, _, _)| self.is_healthy(*nth))
            .collect();
        for (_, slot, node) in &healthy {
            if node.phase() != Phase::Clean {
                return format!("{} is {:?}", slot.name, node.phase());
            }
        }
        for pair in healthy.windows(2) {
            let (one, other) = (pair[0].2, pair[1].2);
            if one.replica().digest() != other.replica().digest() {
                return format!(
                    "the digests of {} and {} differ",
                    pair[0].1.name, pair[1].1.name
                );
            }
            // Ops with a future timestamp are held by some gateways, while others received their effects in a repair
            // session.
            let is_held = one.waits_for_clock() || other.waits_for_clock();
            if one.vector().hash() != other.vector().hash() && !is_held {
                return format!(
                    "the vectors of {} and {} differ",
                    pair[0].1.name, pair[1].1.name
                );
            }
        }
        let loads = healthy
            .iter()
            .map(|(_, slot, node)| self.wrong_loads(slot, node));
        let pending = healthy
            .iter()
            .map(|(_, slot, node)| self.wrong_pending(slot, node.replica_id()));
        let worker = healthy
            .first()
            .map(|(_, slot, node)| self.wrong_worker(slot, node));
        let mut all = loads
            .chain(pending)
            .chain(worker)
            .chain(std::iter::once_with(|| self.outdated_feed()));
        all.find(|what| !what.is_empty()).unwrap_or_default()
    }

    /// Checks that the incarnation of every worker has the boot ID of its engine.
    fn wrong_worker(&self, slot: &Slot, node: &Node) -> String {
        for (worker, engine) in self.engines.iter().enumerate() {
            if engine.is_disturbed || engine.incarnations() > INCARNATIONS_MAX {
                continue;
            }
            let id = self.worker_ids.get(worker);
            let boot_id = node
                .replica()
                .record(&id)
                .map(|record| &record.incarnation.boot_id);
            if boot_id != Some(&self.worker_ids.boot_id(worker, engine.boot_id())) {
                return format!("{} has the boot ID {boot_id:?} for {id}", slot.name);
            }
        }
        String::new()
    }

    /// Returns the clock state that a gateway must report after the faults (P11, I12); `None` if it cannot determine
    /// it.
    fn expected_clock(&self, nth: usize) -> Option<ClockState> {
        match self.plan.defect(nth) {
            None => Some(ClockState::Good),
            Some(Defect::Clock { ms }) => Some(if ms > 0 {
                ClockState::Ahead
            } else {
                ClockState::Behind
            }),
            Some(_) => None,
        }
    }

    /// Returns the replica IDs of the slow gateways other than `own`.
    pub(super) fn late_writers(&self, own: ReplicaId) -> BTreeSet<ReplicaId> {
        let mut late = BTreeSet::new();
        for (writer, slot, node) in self.nodes().filter(|(_, _, it)| it.replica_id() != own) {
            if let Some(Defect::Slow { .. }) = self.plan.defect(writer) {
                late.insert(node.replica_id());
                // A clone can have ended a replica ID with which another gateway continues.
                late.extend(
                    slot.ended
                        .filter(|it| !self.replica_ids.contains(&Some(*it))),
                );
            }
        }
        late
    }

    /// Compares the load registers at a healthy gateway with those that were written. Loads of stopped and unreachable
    /// gateways must not count. Those of a slow gateway may be late.
    fn wrong_loads(&self, slot: &Slot, node: &Node) -> String {
        let mut expected: BTreeMap<(ReplicaId, &WorkerId), Load> = BTreeMap::new();
        let late = self.late_writers(node.replica_id());
        for (writer, other, at) in self
            .nodes()
            .filter(|(_, _, other)| other.replica_id() != node.replica_id())
        {
            if matches!(self.plan.defect(writer), None | Some(Defect::Clock { .. })) {
                let loads = other
                    .own_loads
                    .iter()
                    .filter(|(_, load)| **load != Load::default());
                expected.extend(loads.map(|(worker, load)| ((at.replica_id(), worker), *load)));
            }
        }
        let seen = slot.peer_loads.iter().filter(|((replica_id, _), load)| {
            **load != Load::default() && !late.contains(replica_id)
        });
        let seen: BTreeMap<_, _> = seen
            .map(|((replica_id, worker), load)| ((*replica_id, worker), *load))
            .collect();
        if seen == expected {
            return String::new();
        }
        let name = |replica_id: &ReplicaId| {
            let slot = self
                .replica_ids
                .iter()
                .position(|other| other.as_ref() == Some(replica_id));
            slot.map_or_else(
                || "an ended replica ID".to_owned(),
                |slot| self.slots[slot].name.to_string(),
            )
        };
        let differs = |of: &BTreeMap<(ReplicaId, &WorkerId), Load>, from: &BTreeMap<_, _>| {
            let entries = of
                .iter()
                .filter(|(key, load)| from.get(*key) != Some(*load));
            let describe = |((replica_id, worker), load): (&(ReplicaId, &WorkerId), &Load)| {
                format!("{worker} of {}: {load:?}", name(replica_id))
            };
            entries.map(describe).take(2).collect::<Vec<_>>()
        };
        let (has, wrote) = (differs(&seen, &expected), differs(&expected, &seen));
        format!(
            "{} has the loads {has:?}, but {wrote:?} were written",
            slot.name
        )
    }
}
