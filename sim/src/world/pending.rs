//! Generates pending prompts and checks their replication.
//!
//! A *pending prompt* belongs to a request that is still in flight. Each gateway announces one set of pending block
//! hashes per worker, so that its peers can route matching requests there before the blocks are cached. The simulator
//! records every announcement, to verify that peers only ever see hashes that were really announced. A `slot` is a
//! gateway's simulated machine, or its index.

use std::collections::BTreeMap;
use std::ops::Range;

use covey_crdt::id::{ReplicaId, WorkerId};
use covey_mesh::input::{Input, Load, Local, PendingHashes};
use covey_mesh::limits::{PENDING_HASHES_MAX, PENDING_HASHES_PER_WORKER_MAX};

use super::slot::Slot;
use super::{Checks, World};
use crate::check::invariants::{LocalPending, PendingSet};
use crate::kernel::Random;
use crate::scenario::PENDING_NUMBERS;

/// The probability that a change is a burst, before dividing by the number of gateways.
const BURST_CHANCE: f64 = 0.2;
/// The number of workers in a burst. With full sets, this exceeds a gateway's limit on pending hashes.
const BURST_WORKERS: usize = PENDING_HASHES_MAX / PENDING_HASHES_PER_WORKER_MAX + 16;

/// All sets that each replica ID has announced for each worker.
pub(super) type Announced = BTreeMap<(ReplicaId, WorkerId), Vec<PendingSet>>;

impl World {
    /// Announces a new random set of pending prompts for a worker. If the plan allows oversized sets, occasionally adds
    /// a burst across many workers to exercise the size limits.
    pub(super) fn change_pending(&mut self, slot: usize, worker: WorkerId) {
        let hashes_max = self.plan.pending_hashes_max;
        let random = &mut self.random.pending;
        if hashes_max == 0 {
            return;
        }

        // Occasionally withdraw about half of the existing sets.
        let sets = &mut self.slots[slot].local_pending;
        if random.chance(0.2) {
            sets.retain(|_, _| random.chance(0.5));
        }

        let set = draw_pending_set(random, sets.get(&worker), hashes_max / 8..hashes_max + 1);
        sets.insert(worker, set);

        let is_oversized = hashes_max > PENDING_HASHES_PER_WORKER_MAX as u64;
        if is_oversized && random.chance(BURST_CHANCE / self.plan.nodes as f64) {
            // These workers are deliberately unconfigured: a gateway may announce workers unknown to its peers.
            for index in 0..BURST_WORKERS {
                let worker = WorkerId::new(&format!("burst-{index}"), 0)
                    .expect("the worker name should be valid");
                let set =
                    draw_pending_set(random, sets.get(&worker), hashes_max / 2..hashes_max + 1);
                sets.insert(worker, set);
            }
            self.increment_counter("pending-burst");
        }

        self.record_pending(slot);
        let sets = self.slots[slot]
            .local_pending
            .iter()
            .map(|(worker, set)| (worker.clone(), set.hashes()));
        self.handle(slot, Input::Local(Local::Pending(sets.collect())));
    }

    /// Records the sets that a gateway's real router is announcing.
    pub(super) fn record_routed(&mut self, slot: usize, sets: &[(WorkerId, PendingHashes)]) {
        let routed = |hashes: &PendingHashes| PendingSet::Routed(hashes.iter().copied().collect());
        let sets = sets
            .iter()
            .map(|(worker, hashes)| (worker.clone(), routed(hashes)));
        self.slots[slot].local_pending = sets.collect();
        self.record_pending(slot);
    }

    /// Adds a gateway's current sets to the announcement history of its current replica ID.
    pub(super) fn record_pending(&mut self, slot: usize) {
        let Some(replica_id) = self.replica_ids[slot] else {
            return;
        };

        for (worker, set) in &self.slots[slot].local_pending {
            let history = self
                .announced
                .entry((replica_id, worker.clone()))
                .or_default();
            if history.last() != Some(set) {
                history.push(set.clone());
            }
        }
    }

    /// Stores a set that a gateway received from a peer, and checks it against the peer's announcement history.
    pub(super) fn receive_pending(
        &mut self,
        slot: usize,
        source: (ReplicaId, WorkerId),
        hashes: PendingHashes,
    ) {
        let slot = &mut self.slots[slot];
        if self.options.checks == Checks::Off {
            return;
        }

        let (peer, worker) = &source;
        if let Some(index) = &mut slot.index {
            index.pending(*peer, worker, hashes.clone());
        }

        let announced = self.announced.get(&source).map_or(&[][..], Vec::as_slice);
        let (peer, worker) = source;
        let violations = slot
            .peer_pending
            .set(slot.name.as_str(), peer, worker, hashes, announced);
        self.outcome.violations.extend(violations);
    }

    /// Checks that a gateway dropped a peer's pending prompts after losing contact with that peer.
    pub(super) fn check_withdrawn(&mut self, slot: usize, lost_peer: ReplicaId) {
        let slot = &self.slots[slot];
        if slot.peer_pending.peers().any(|peer| peer == lost_peer) {
            let message = format!("{} keeps the pending prompts of a lost peer", slot.name);
            self.report_violation("withdrawal", message);
        }
    }

    /// Compares a healthy gateway's view of pending prompts with what its peers announced. Describes the first
    /// mismatch, or returns an empty string if there is none. `local_id` is the gateway's replica ID.
    pub(super) fn pending_mismatch(&self, slot: &Slot, local_id: ReplicaId) -> String {
        // All requests have ended, so a router must have withdrawn its load and prompts. Only abandoned prompts
        // may linger for a while, in case their clients retry.
        if let Some(gateway) = &slot.gateway {
            let load = slot
                .local_loads
                .iter()
                .find(|(_, load)| **load != Load::default());
            let pending = &slot.local_pending;
            let is_overdue = !pending.is_empty() && self.now_us > gateway.keeps_pending_until_us;
            if load.is_some() || is_overdue {
                let name = &slot.name;
                return format!("{name} announces requests that have ended: {load:?}, {pending:?}");
            }
        }

        // Expect the current sets from reachable peers, and nothing from any other peer.
        let empty = LocalPending::new();
        let mut expected: BTreeMap<_, _> = slot
            .peer_pending
            .peers()
            .map(|peer| (peer, &empty))
            .collect();
        for (peer_index, peer_slot, node) in self
            .nodes()
            .filter(|(_, _, peer)| peer.replica_id() != local_id)
        {
            if self.is_healthy(peer_index) {
                expected.insert(node.replica_id(), &peer_slot.local_pending);
            }
        }

        // Slow peers are exempt, because their announcements may still be on the way.
        let slow_peers = self.slow_peers(local_id);
        let mut mismatches = expected.into_iter().filter(|(peer, announced)| {
            !slow_peers.contains(peer) && !slot.peer_pending.is_current(*peer, announced)
        });
        mismatches.next().map_or_else(String::new, |(peer, _)| {
            format!(
                "{} disagrees with {peer} about its pending prompts",
                slot.name
            )
        })
    }
}

/// Draws a set that is either empty or has a size in `sizes`. The set usually overlaps the previous one, which
/// exercises delta encoding.
fn draw_pending_set(
    random: &mut Random,
    previous: Option<&PendingSet>,
    sizes: Range<u64>,
) -> PendingSet {
    let size = sizes.start + random.below(sizes.end - sizes.start);
    if random.chance(0.1) {
        return PendingSet::Generated(0..0);
    }

    let first = match previous {
        Some(PendingSet::Generated(previous)) if random.chance(0.7) => {
            previous.start + random.below(size / 4 + 2)
        }
        _ => random.below(sizes.end),
    };
    let first = first.min(PENDING_NUMBERS - size);
    PendingSet::Generated(first..first + size)
}
