//! State that all workers of a replica share: chains, holder slots, root digest, counters and pending changes.

use std::collections::VecDeque;

use super::address::RunId;
use super::chain::Chains;
use crate::change::{Change, Coverage, HolderKey, HolderSlot};
use crate::digest::Digest;
use crate::id::WorkerId;

/// Sizes of a replica. The replica updates them with every change, so reading them costs O(1).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Present workers.
    pub workers: u64,
    /// Tombstones of removed workers.
    pub removed: u64,
    /// Holders with placed coverage.
    pub holders: u64,
    /// Blocks of placed coverage, all holders together.
    pub blocks: u64,
    /// Blocks of stored coverage, all holders together.
    pub stored_blocks: u64,
}

/// The shared part of a replica.
#[derive(Clone, Debug, Default)]
pub(crate) struct Shared {
    pub(crate) chains: Chains,
    /// Changes that the read index has not taken yet.
    pub(crate) changes: Vec<Change>,
    /// Workers with a feed that changed since the last query.
    pub(crate) changed_feeds: VecDeque<WorkerId>,
    pub(crate) counts: Counts,
    root: Digest,
    slots_free: Vec<HolderSlot>,
    /// The last holder of each slot.
    slots: Vec<(HolderKey, Coverage)>,
}

impl Shared {
    pub(crate) const fn root(&self) -> Digest {
        self.root
    }

    /// Replaces an element of the root digest. The default digest stands for no element.
    pub(crate) const fn replace(&mut self, before: Digest, after: Digest) {
        self.root.remove(before);
        self.root.add(after);
    }

    /// Returns the slot for a new holder.
    pub(crate) fn take_slot(&mut self, key: HolderKey, coverage: Coverage) -> HolderSlot {
        let slot = self
            .slots_free
            .pop()
            .unwrap_or(HolderSlot(self.slots.len() as u32));
        match self.slots.get_mut(slot.0 as usize) {
            Some(reused) => *reused = (key.clone(), coverage),
            None => self.slots.push((key.clone(), coverage)),
        }
        self.changes.push(Change::Holder {
            slot,
            key,
            coverage,
        });
        slot
    }

    pub(crate) fn holder(&self, slot: HolderSlot) -> &(HolderKey, Coverage) {
        &self.slots[slot.0 as usize]
    }

    /// Reports the depth up to which a holder has a run without a gap. The start of the run stands for no block.
    pub(crate) fn set_reach(&mut self, run: RunId, slot: HolderSlot, before: u32, after: u32) {
        if before != after {
            let start = self.chains.start(run);
            self.changes.push(Change::Reach {
                slot,
                run,
                before: before - start,
                after: after - start,
            });
        }
    }

    pub(crate) fn free_slot(&mut self, slot: HolderSlot) {
        self.changes.push(Change::HolderFreed { slot });
        self.slots_free.push(slot);
    }

    pub(crate) fn feed_changed(&mut self, worker: &WorkerId) {
        if self.changed_feeds.back() != Some(worker) {
            self.changed_feeds.push_back(worker.clone());
        }
    }
}
