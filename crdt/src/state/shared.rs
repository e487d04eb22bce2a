//! The state that all workers in a replica share: the chain store, the root digest, counters, and the pending changes
//! for the router's read index.
//!
//! This module also assigns *slots*: small integers by which the chain store and the read index refer to a *holder*,
//! which is one of a worker's caches.

use std::collections::VecDeque;

use super::address::RunId;
use super::chain::Chains;
use super::essentials::Essentials;
use crate::change::{Change, Coverage, HolderKey, HolderSlot};
use crate::digest::Digest;
use crate::id::WorkerId;

/// A replica's size. The counts are maintained incrementally, so reading them costs O(1).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Workers, excluding tombstones.
    pub workers: u64,
    /// Tombstones of removed workers.
    pub removed: u64,
    /// Holders with placed coverage.
    pub holders: u64,
    /// Placed blocks, summed over all holders.
    pub blocks: u64,
    /// Blocks reported by KV events, summed over all holders.
    pub stored_blocks: u64,
}

/// The shared part of a replica.
#[derive(Clone, Debug, Default)]
pub(crate) struct Shared {
    pub(crate) chains: Chains,
    /// Changes that the read index has not taken yet.
    pub(crate) changes: Vec<Change>,
    /// Workers whose feed has changed since the replica's owner last asked.
    pub(crate) changed_feeds: VecDeque<WorkerId>,
    /// What has lost against a higher incarnation since the replica's owner last asked.
    pub(crate) superseded: Vec<Essentials>,
    /// Whether any worker's incarnation may have changed since then.
    pub(crate) has_new_incarnations: bool,
    pub(crate) counts: Counts,
    /// The digest of the entire replica: the sum of its parts' digests.
    root_digest: Digest,
    free_slots: Vec<HolderSlot>,
    /// The holder in each slot. A free slot keeps its stale entry until it is reused.
    slots: Vec<(HolderKey, Coverage)>,
}

impl Shared {
    pub(crate) const fn root_digest(&self) -> Digest {
        self.root_digest
    }

    /// Replaces one part's contribution to the root digest. Pass the default digest for a part that does not exist.
    pub(crate) const fn replace_digest(&mut self, before: Digest, after: Digest) {
        self.root_digest.remove(before);
        self.root_digest.add(after);
    }

    /// Keeps what has lost against a higher incarnation for the replica's owner.
    pub(crate) fn supersede(&mut self, essentials: Essentials) {
        self.has_new_incarnations = true;
        if !essentials.is_empty() {
            self.superseded.push(essentials);
        }
    }

    /// Assigns a slot to a new holder, reusing a free one if possible, and announces the holder to the read index.
    pub(crate) fn allocate_slot(&mut self, key: HolderKey, coverage: Coverage) -> HolderSlot {
        let slot = self
            .free_slots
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

    /// Tells the read index that the end of a holder's gap-free prefix in a run moved from depth `before` to depth
    /// `after`. If the holder lacks the first block, the prefix ends at the run's start.
    pub(crate) fn report_covered_prefix(
        &mut self,
        run: RunId,
        slot: HolderSlot,
        before: u32,
        after: u32,
    ) {
        if before != after {
            let start = self.chains.start(run);
            self.changes.push(Change::CoveredPrefix {
                slot,
                run,
                before: before - start,
                after: after - start,
            });
        }
    }

    /// Makes a removed holder's slot available for reuse.
    pub(crate) fn free_slot(&mut self, slot: HolderSlot) {
        self.changes.push(Change::HolderFreed { slot });
        self.free_slots.push(slot);
    }

    /// Queues a notification that a worker's feed changed. Consecutive notifications for one worker are coalesced.
    pub(crate) fn mark_feed_changed(&mut self, worker: &WorkerId) {
        if self.changed_feeds.back() != Some(worker) {
            self.changed_feeds.push_back(worker.clone());
        }
    }
}
