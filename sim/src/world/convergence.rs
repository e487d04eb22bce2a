//! Decides whether the healthy gateways have converged after fault injection ends (invariant I10).
//!
//! A plan can leave a minority of gateways permanently defective. Their state is not compared, and they must not
//! prevent the others from converging.
//!
//! Besides the replicas, the comparison covers the load that each gateway announces to its peers. A replica ID
//! identifies one lifetime of a gateway, and a boot ID identifies one engine process.

use std::collections::{BTreeMap, BTreeSet};

use covey_crdt::id::{ReplicaId, WorkerId};
use covey_mesh::input::Load;
use covey_mesh::input::counted_restarts;
use covey_mesh::limits::TIME_TOLERANCE;
use covey_mesh::node::Node;
use covey_mesh::status::Phase;
use covey_mesh::time::millis;

use super::World;
use super::checks::INCARNATIONS_MAX;
use super::slot::Slot;
use crate::scenario::Defect;

/// The load that each peer puts on each worker.
type PeerLoads<'a> = BTreeMap<(ReplicaId, &'a WorkerId), Load>;

impl World {
    /// Returns whether a gateway is free of permanent defects.
    pub(super) fn is_healthy(&self, node: usize) -> bool {
        self.plan.defect(node).is_none()
    }

    /// Describes the first reason why the healthy gateways have not converged. Returns an empty string if they have.
    pub(super) fn describe_divergence(&self) -> String {
        let healthy: Vec<(usize, &Slot, &Node)> = self
            .nodes()
            .filter(|(index, _, _)| self.is_healthy(*index))
            .collect();
        for (_, slot, node) in &healthy {
            if node.phase() != Phase::Clean {
                return format!("{} is {:?}", slot.name, node.phase());
            }
        }

        for pair in healthy.windows(2) {
            let (one_index, one_slot, one) = pair[0];
            let (other_index, other_slot, other) = pair[1];

            let one_time = one.time(self.mono_time(one_index));
            let other_time = other.time(self.mono_time(other_index));
            let difference_ms = one_time.0.abs_diff(other_time.0);
            // No gateway can notice a difference that its round trip could explain.
            if difference_ms > millis(TIME_TOLERANCE).max(self.network.longest_round_trip_ms()) {
                return format!(
                    "the mesh times of {} and {} differ by {difference_ms} ms",
                    one_slot.name, other_slot.name
                );
            }

            if one.replica().digest() != other.replica().digest() {
                return format!(
                    "the digests of {} and {} differ",
                    one_slot.name, other_slot.name
                );
            }

            if one.vector().hash() != other.vector().hash() {
                return format!(
                    "the vectors of {} and {} differ",
                    one_slot.name, other_slot.name
                );
            }
        }

        let loads = healthy
            .iter()
            .map(|(_, slot, node)| self.load_mismatch(slot, node));
        let pending = healthy
            .iter()
            .map(|(_, slot, node)| self.pending_mismatch(slot, node.replica_id()));
        let worker = healthy
            .first()
            .map(|(_, slot, node)| self.boot_id_mismatch(slot, node));
        let mut mismatches = loads
            .chain(pending)
            .chain(worker)
            .chain(std::iter::once_with(|| self.outdated_feed()));
        mismatches
            .find(|message| !message.is_empty())
            .unwrap_or_default()
    }

    /// Describes a worker for which `node` does not have the engine's current boot ID. Returns an empty string if there
    /// is none.
    fn boot_id_mismatch(&self, slot: &Slot, node: &Node) -> String {
        for (worker, engine) in self.engines.iter().enumerate() {
            // Gateways need not track an engine that flapped, was removed, or restarted too often.
            if engine.is_disturbed || engine.incarnations() > INCARNATIONS_MAX {
                continue;
            }

            let id = self.worker_ids.get(worker);
            let boot_id = node
                .replica()
                .record(&id)
                .map(|record| &record.incarnation.boot_id);
            // Without a start time, a restart may go unnoticed. `i16_restarts` checks those that must not.
            let is_current = boot_id.is_some_and(|boot_id| {
                if self.omits_start_time(worker) {
                    counted_restarts(boot_id.as_str()).is_some()
                } else {
                    *boot_id == self.worker_ids.boot_id(worker, engine.boot_id())
                }
            });
            if !is_current {
                return format!("{} recorded boot ID {boot_id:?} for {id}", slot.name);
            }
        }

        String::new()
    }

    /// Returns the replica IDs whose announcements may reach `observer` late, because they belong to permanently slow
    /// gateways.
    pub(super) fn slow_peers(&self, observer: ReplicaId) -> BTreeSet<ReplicaId> {
        let mut slow_peers = BTreeSet::new();
        for (peer_index, slot, node) in self.nodes() {
            let is_slow = matches!(self.plan.defect(peer_index), Some(Defect::Slow { .. }));
            if !is_slow || node.replica_id() == observer {
                continue;
            }
            slow_peers.insert(node.replica_id());

            // Include the gateway's previous replica ID, unless a clone is still using it.
            if let Some(previous) = slot.retired_replica_id
                && !self.replica_ids.contains(&Some(previous))
            {
                slow_peers.insert(previous);
            }
        }
        slow_peers
    }

    /// Compares the peer loads known to a healthy gateway with the loads that its peers announced. Describes the
    /// mismatch, or returns an empty string if there is none.
    ///
    /// Loads from stopped or unreachable peers must have been dropped. Loads from slow peers are ignored.
    fn load_mismatch(&self, slot: &Slot, node: &Node) -> String {
        let mut expected: PeerLoads<'_> = BTreeMap::new();
        let slow_peers = self.slow_peers(node.replica_id());
        for (peer_index, peer_slot, peer) in self.nodes() {
            if peer.replica_id() == node.replica_id() {
                continue;
            }
            if self.is_healthy(peer_index) {
                let loads = peer_slot
                    .local_loads
                    .iter()
                    .filter(|(_, load)| **load != Load::default());
                expected.extend(loads.map(|(worker, load)| ((peer.replica_id(), worker), *load)));
            }
        }

        let seen = slot.peer_loads.iter().filter(|((replica_id, _), load)| {
            **load != Load::default() && !slow_peers.contains(replica_id)
        });
        let seen: BTreeMap<_, _> = seen
            .map(|((replica_id, worker), load)| ((*replica_id, worker), *load))
            .collect();
        if seen == expected {
            return String::new();
        }

        let unexpected = self.describe_unmatched_loads(&seen, &expected);
        let missing = self.describe_unmatched_loads(&expected, &seen);
        format!(
            "{} recorded loads {unexpected:?}, but its peers announced {missing:?}",
            slot.name
        )
    }

    /// Describes up to two entries of `loads` that are missing or different in `reference`.
    fn describe_unmatched_loads(
        &self,
        loads: &PeerLoads<'_>,
        reference: &PeerLoads<'_>,
    ) -> Vec<String> {
        loads
            .iter()
            .filter(|(key, load)| reference.get(*key) != Some(*load))
            .take(2)
            .map(|((replica_id, worker), load)| {
                format!("{worker} of {}: {load:?}", self.gateway_name(*replica_id))
            })
            .collect()
    }

    /// Returns the name of the gateway that is using a replica ID.
    fn gateway_name(&self, replica_id: ReplicaId) -> &str {
        match self
            .replica_ids
            .iter()
            .position(|id| *id == Some(replica_id))
        {
            Some(index) => self.slots[index].name.as_str(),
            None => "a retired replica ID",
        }
    }
}
