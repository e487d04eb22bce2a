//! Records the true worker lists, and checks every removal of a worker or of its drain against them (invariant I22).
//!
//! A gateway *lists* a worker if the worker is in its configuration. A `slot` is a gateway's index.

use covey_crdt::id::{BootId, Incarnation, WorkerId};
use covey_crdt::op::WorkerUpdate;
use covey_mesh::input::Local;

use super::World;
use crate::check::invariants::i22_removals::{LEARN_US, Lister, Removal};

impl World {
    /// Records what an event that a gateway is about to handle says about its worker list.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "the other events do not change the list"
    )]
    pub(super) fn record_listing(&mut self, slot: usize, event: &Local) {
        match event {
            Local::Probed { worker, .. }
            | Local::Listed {
                worker,
                is_listed: true,
            } => self.slots[slot].worker_list.add(worker, self.now_us),
            Local::Listed { worker, .. } => {
                let index = self.worker_ids.number(worker);
                let is_local = index.is_some_and(|index| !self.is_remote(slot, index));
                let list = &mut self.slots[slot].worker_list;
                list.remove(worker, is_local, self.now_us);
            }
            Local::Removed { worker } => {
                if let Some(index) = self.worker_ids.number(worker) {
                    self.engines[index].is_removal_ordered = true;
                }
            }
            Local::Labelled { worker, labels } if labels.is_empty() => {
                self.record_label_order(worker)
            }
            // The new incarnation repeats the worker's labels, which may be empty.
            Local::RaiseIncarnation { worker } => self.record_label_order(worker),
            _ => {}
        }
    }

    fn record_label_order(&mut self, worker: &WorkerId) {
        if let Some(index) = self.worker_ids.number(worker) {
            self.engines[index].is_undrain_ordered = true;
        }
    }

    /// Returns the running gateways that list a worker.
    fn listers(&self, worker: &WorkerId) -> impl Iterator<Item = Lister> {
        self.nodes().filter_map(move |(index, slot, _)| {
            Some((index, *slot.worker_list.listed.get(worker)?))
        })
    }

    /// For each worker that a gateway has stopped listing, records the peers that are known to list it still.
    pub(super) fn record_disputes(&mut self) {
        for slot in 0..self.slots.len() {
            let mut all_dropped = std::mem::take(&mut self.slots[slot].worker_list.dropped);

            for (worker, dropped) in &mut all_dropped {
                for lister @ (peer, listed_us) in self.listers(worker) {
                    let linked_us = self.network.connected_us(slot, peer);
                    let since_us = dropped.at_us.max(listed_us).max(linked_us);
                    let is_known =
                        self.network.is_up(slot, peer) && self.now_us >= since_us + LEARN_US;
                    if is_known && !dropped.disputed_by.contains(&lister) {
                        dropped.disputed_by.push(lister);
                    }
                }
            }
            self.slots[slot].worker_list.dropped = all_dropped;
        }
    }

    /// Checks an update that a gateway has just written, if it removes a worker or ends its drain.
    pub(super) fn check_worker_update(&mut self, slot: usize, update: &WorkerUpdate) {
        let worker = &update.worker;

        // A deployment has replaced a worker without an index, so that worker is really gone.
        let (Some(index), Some(node)) = (self.worker_ids.number(worker), &self.slots[slot].node)
        else {
            return;
        };

        // A gateway that restores a saved removal of an unknown worker writes the lowest incarnation, which replaces no
        // record anywhere. The original removal was checked when it was written.
        if update.incarnation == Incarnation::unknown().next(BootId::removed()) {
            return;
        }

        let engine = &self.engines[index];
        let removes_worker = update.incarnation.is_removed() && !engine.is_removal_ordered;
        let clears_labels = (update.meta.as_ref()).is_some_and(|meta| meta.labels.is_empty());
        let ends_drain = clears_labels && !engine.is_undrain_ordered;
        if !removes_worker && !ends_drain {
            return;
        }

        let removal = Removal {
            gateway: slot,
            worker,
            is_drain_only: !removes_worker,
            dropped: self.slots[slot].worker_list.dropped.get(worker),
            listers: self.listers(worker).collect(),
            remaining_workers: node.replica().counts().workers,
        };
        match removal.check() {
            Some(violation) => self.outcome.violations.push(violation),
            // The removal, and the worker's return, are incarnations that its engine did not cause.
            None => self.engines[index].is_disturbed |= removes_worker,
        }
    }
}
