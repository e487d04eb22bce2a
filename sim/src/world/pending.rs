//! Pending prompts: the sets that gateways announce with their load, and the times at which they are checked.

use std::collections::BTreeMap;
use std::ops::Range;

use covey_crdt::id::{ReplicaId, WorkerId};
use covey_mesh::input::{Input, Load, Local, PendingHashes};
use covey_mesh::limits::{PENDING_HASHES_MAX, PENDING_HASHES_PER_WORKER_MAX};

use super::serving::Gateway;
use super::slot::Slot;
use super::{Checks, World};
use crate::check::invariants::{OwnPending, PENDING_NUMBERS, PendingSet};
use crate::kernel::Random;
use crate::scenario::Defect;

/// Probability that a change is a burst, summed over all gateways.
const BURST_CHANCE: f64 = 0.2;
/// Workers of a burst: more than the bound of a gateway allows if their sets are full.
const BURST_WORKERS: usize = PENDING_HASHES_MAX / PENDING_HASHES_PER_WORKER_MAX + 16;

/// All sets that each replica ID has announced for each worker.
pub(super) type Announced = BTreeMap<(ReplicaId, WorkerId), Vec<PendingSet>>;

impl World {
    /// Changes the pending prompts of a gateway at a worker. Plans with oversized sets also have bursts at many
    /// workers.
    pub(super) fn change_pending(&mut self, slot: usize, worker: WorkerId) {
        let (most, random) = (self.plan.pending_hashes_max, &mut self.random.pending);
        if most == 0 {
            return;
        }
        let sets = &mut self.slots[slot].own_pending;
        if random.chance(0.2) {
            sets.retain(|_, _| random.chance(0.5));
        }
        let numbers = draw(random, sets.get(&worker), most / 8..most + 1);
        sets.insert(worker, numbers);
        let is_oversized = most > PENDING_HASHES_PER_WORKER_MAX as u64;
        if is_oversized && random.chance(BURST_CHANCE / self.plan.nodes as f64) {
            // They are not listed: a gateway can announce prompts at workers that its peers do not know.
            for nth in 0..BURST_WORKERS {
                let worker = WorkerId::new(&format!("burst-{nth}"), 0).expect("a valid name");
                let numbers = draw(random, sets.get(&worker), most / 2..most + 1);
                sets.insert(worker, numbers);
            }
            self.increment_counter("pending-burst");
        }
        self.record_pending(slot);
        let sets = self.slots[slot]
            .own_pending
            .iter()
            .map(|(worker, set)| (worker.clone(), set.hashes()));
        self.handle(slot, Input::Local(Local::Pending(sets.collect())));
    }

    /// Records the sets that the router of a gateway announces from now on.
    pub(super) fn record_routed(&mut self, slot: usize, sets: &[(WorkerId, PendingHashes)]) {
        let routed = |hashes: &PendingHashes| PendingSet::Routed(hashes.iter().copied().collect());
        let sets = sets.iter().map(|(at, hashes)| (at.clone(), routed(hashes)));
        self.slots[slot].own_pending = sets.collect();
        self.record_pending(slot);
    }

    /// Records the present sets of a gateway as announced by its present replica ID.
    pub(super) fn record_pending(&mut self, slot: usize) {
        let Some(replica_id) = self.replica_ids[slot] else {
            return;
        };
        for (worker, set) in &self.slots[slot].own_pending {
            let all = self
                .announced
                .entry((replica_id, worker.clone()))
                .or_default();
            if all.last() != Some(set) {
                all.push(set.clone());
            }
        }
    }

    /// Records and checks the set of a peer that a gateway has received.
    pub(super) fn receive_pending(
        &mut self,
        slot: usize,
        of: (ReplicaId, WorkerId),
        hashes: PendingHashes,
    ) {
        let slot = &mut self.slots[slot];
        if self.watch.checks == Checks::Off {
            return;
        }
        if let Some(index) = &mut slot.index {
            index.pending(of.0, &of.1, hashes.clone());
        }
        let announced = self.announced.get(&of).map_or(&[][..], Vec::as_slice);
        let found = slot
            .peer_pending
            .set(slot.name.as_str(), of.0, of.1, hashes, announced);
        self.outcome.violations.extend(found);
    }

    /// Checks that a gateway has no set of a peer after it has handled the loss of that peer.
    pub(super) fn check_withdrawn(&mut self, slot: usize, lost: ReplicaId) {
        let slot = &self.slots[slot];
        if slot.peer_pending.peers().any(|peer| peer == lost) {
            let what = format!("{} keeps the pending prompts of a lost peer", slot.name);
            self.violation("withdrawal", what);
        }
    }

    /// Compares the sets at a healthy gateway with those that were written, by the rules for load registers. Returns a
    /// description of a difference, or an empty text.
    pub(super) fn wrong_pending(&self, slot: &Slot, own: ReplicaId) -> String {
        // All requests have ended by now, so a router withdraws everything.
        let load = slot
            .own_loads
            .iter()
            .find(|(_, it)| **it != Load::default());
        // Only the prompt of a client that has given up stays for a while, because it may retry.
        let is_overdue =
            |it: &Gateway| !slot.own_pending.is_empty() && self.now_us > it.keeps_pending_until_us;
        if slot
            .gateway
            .as_ref()
            .is_some_and(|it| load.is_some() || is_overdue(it))
        {
            let (name, pending) = (&slot.name, &slot.own_pending);
            return format!("{name} announces requests that have ended: {load:?}, {pending:?}");
        }
        let none = OwnPending::new();
        let mut expected: BTreeMap<_, _> =
            slot.peer_pending.peers().map(|it| (it, &none)).collect();
        for (writer, other, node) in self.nodes().filter(|(_, _, it)| it.replica_id() != own) {
            if matches!(self.plan.defect(writer), None | Some(Defect::Clock { .. })) {
                expected.insert(node.replica_id(), &other.own_pending);
            }
        }
        let late = self.late_writers(own);
        let mut wrong = expected.into_iter().filter(|(peer, written)| {
            !late.contains(peer) && !slot.peer_pending.is_current(*peer, written)
        });
        wrong.next().map_or_else(String::new, |(peer, _)| {
            format!(
                "{} has other pending prompts than {peer} announces",
                slot.name
            )
        })
    }
}

/// Draws a set with a size in `sizes`, or an empty one. It often overlaps with the previous set, so that a difference
/// is sent.
fn draw(random: &mut Random, before: Option<&PendingSet>, sizes: Range<u64>) -> PendingSet {
    let size = sizes.start + random.below(sizes.end - sizes.start);
    let first = match before {
        _ if random.chance(0.1) => return PendingSet::Generated(0..0),
        Some(PendingSet::Generated(before)) if random.chance(0.7) => {
            before.start + random.below(size / 4 + 2)
        }
        _ => random.below(sizes.end),
    };
    let first = first.min(PENDING_NUMBERS - size);
    PendingSet::Generated(first..first + size)
}
