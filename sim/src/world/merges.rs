//! Gives the checkers of I24 what they need to know: a merge never discards what a gateway knows.
//!
//! A `slot` is a gateway's index.

use std::collections::BTreeMap;

use covey_crdt::id::WorkerId;
use covey_mesh::input::Local;
use covey_mesh::node::Node;

use super::World;
use crate::check::invariants::i24_essentials::{Essential, KnownEssentials};
use crate::check::invariants::i24_times::Sighting;
use crate::check::invariants::i25_maintenance::KnownDisabled;

impl World {
    /// Returns how far a node's mesh time is ahead of the true time, up to a constant.
    fn time_offset_ms(&self, slot: usize, node: &Node) -> i64 {
        node.time(self.mono_time(slot)).0 as i64 - (self.now_us / 1_000) as i64
    }

    /// Records what a new process knows before its first turn, or before it continues from a snapshot.
    pub(super) fn record_new_process(&mut self, slot: usize, is_from_snapshot: bool) {
        let Some(node) = &self.slots[slot].node else {
            return;
        };
        let offset_ms = self.time_offset_ms(slot, node);
        let mut essentials = KnownEssentials::default();
        essentials.observe(node.replica());
        let mut disabled = KnownDisabled::default();
        disabled.observe(node.replica());

        if is_from_snapshot {
            self.times.resume(self.now_us, slot, offset_ms);
        } else {
            let has_file = node.replica().records().next().is_some();
            self.times.start(self.now_us, slot, offset_ms, has_file);
        }
        self.slots[slot].essentials = essentials;
        self.slots[slot].disabled = disabled;
    }

    /// Records every gateway's time, drains and stored responses.
    pub(super) fn record_knowledge(&mut self) {
        let mut sightings = BTreeMap::new();
        for (slot, _, node) in self.nodes() {
            let sighting = Sighting {
                offset_ms: self.time_offset_ms(slot, node),
                peers: self.reachable_peers(slot, node),
            };
            sightings.insert(slot, sighting);
        }
        self.times.observe(self.now_us, &sightings);

        for slot in &mut self.slots {
            if let Some(node) = &slot.node {
                slot.essentials.observe(node.replica());
                slot.disabled.observe(node.replica());
            }
        }
    }

    /// Returns the gateways with which a node is exchanging messages.
    fn reachable_peers(&self, slot: usize, node: &Node) -> Vec<usize> {
        let mut peers = node.status(self.mono_time(slot)).peers;
        peers.retain(|peer| peer.is_reachable() && peer.rtt_us.is_some());

        let reachable = self.nodes().filter(|(_, _, other)| {
            let replica_id = other.replica_id().to_string();
            peers.iter().any(|peer| peer.replica_id == replica_id)
        });
        reachable.map(|(other, _, _)| other).collect()
    }

    /// Records an event that a gateway is about to handle, if it makes the mesh forget stored responses.
    pub(super) fn record_reset(&mut self, event: &Local) {
        if let Local::Reset { worker } = event
            && let Some(index) = self.worker_ids.number(worker)
        {
            self.engines[index].is_reset_ordered = true;
        }
    }

    /// Checks that it was for this gateway to change its time.
    pub(super) fn check_time_step(&mut self, slot: usize, step_ms: i64) {
        let Some(node) = &self.slots[slot].node else {
            return;
        };
        let offset_ms = self.time_offset_ms(slot, node);
        let violation = self.times.step(self.now_us, slot, offset_ms, step_ms);
        self.outcome.violations.extend(violation);
    }

    /// Checks that every healthy gateway still has its drains, stored responses and disabled workers (I24, I25).
    pub(super) fn check_essentials(&mut self) {
        let healthy = self.nodes().filter(|(index, ..)| self.is_healthy(*index));
        let violations: Vec<_> = healthy
            .filter_map(|(_, slot, node)| {
                let excuse = |worker: &WorkerId, essential| self.may_end(worker, essential);
                slot.essentials
                    .check(slot.name.as_str(), node.replica(), excuse)
                    .or_else(|| {
                        slot.disabled
                            .check(slot.name.as_str(), node.replica(), |name| {
                                self.enabled_workers.contains(name)
                            })
                    })
            })
            .collect();
        self.outcome.violations.extend(violations);
    }

    /// Returns whether an operator or a deployment may have ended something essential.
    fn may_end(&self, worker: &WorkerId, essential: Essential) -> bool {
        let Some(index) = self.worker_ids.number(worker) else {
            return true;
        };
        let engine = &self.engines[index];

        match essential {
            Essential::Drain => engine.is_undrain_ordered || self.oracle.was_removed(worker),
            Essential::Response(_) => engine.is_reset_ordered,
        }
    }
}
