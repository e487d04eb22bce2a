//! [`HostPool`]: KV cache offloading to host (CPU) memory, like vLLM's [`CPUOffloadingManager`] with its default LRU
//! eviction policy.
//!
//! Host memory holds at most one copy of each block. A block occupies space as soon as its transfer starts, but cannot
//! be reused or evicted until the next engine step.
//!
//! [`CPUOffloadingManager`]: https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/v1/kv_offload/cpu/manager.py

use std::sync::Arc;

use super::content::{BlockContent, BlockKey};
use super::hasher::FastMap;
use super::recency::LruSet;

/// A block's attention group index and content.
pub(crate) type GroupBlock = (u32, Arc<BlockContent>);

/// A change to the contents of host memory.
#[derive(Clone, Debug)]
pub(crate) enum HostChange {
    /// These blocks finished transferring.
    Stored(Vec<GroupBlock>),
    /// These blocks were evicted.
    Evicted(Vec<GroupBlock>),
}

/// An LRU cache of offloaded blocks, shared by all attention groups.
#[derive(Clone, Debug)]
pub(crate) struct HostPool {
    /// Capacity in blocks. Zero disables offloading.
    blocks_max: usize,
    /// Blocks whose transfer is complete.
    ready: FastMap<(u32, BlockKey), Arc<BlockContent>>,
    /// Transfers started in the current step, one per request.
    transfers: Vec<Vec<GroupBlock>>,
    /// The eviction order of all blocks, including those still in transfer.
    order: LruSet<(u32, BlockKey)>,
    changes: Vec<HostChange>,
}

impl HostPool {
    pub(crate) fn new(blocks_max: usize) -> Self {
        Self {
            blocks_max,
            ready: FastMap::default(),
            transfers: Vec::new(),
            order: LruSet::default(),
            changes: Vec::new(),
        }
    }

    pub(crate) const fn is_enabled(&self) -> bool {
        self.blocks_max > 0
    }

    pub(crate) fn contains(&self, group: u32, key: BlockKey) -> bool {
        self.ready.contains_key(&(group, key))
    }

    /// Returns the group and content of each reusable block, in no particular order.
    pub(crate) fn contents(&self) -> impl Iterator<Item = (u32, &Arc<BlockContent>)> {
        self.ready
            .iter()
            .map(|((group, _), content)| (*group, content))
    }

    pub(crate) const fn has_transfers(&self) -> bool {
        !self.transfers.is_empty()
    }

    pub(crate) const fn has_changes(&self) -> bool {
        !self.changes.is_empty()
    }

    pub(crate) fn take_changes(&mut self) -> Vec<HostChange> {
        std::mem::take(&mut self.changes)
    }

    /// Starts transferring the blocks that host memory does not have yet. Returns `false` and changes nothing unless
    /// they all fit.
    pub(crate) fn store(&mut self, blocks: Vec<GroupBlock>) -> bool {
        let (present, missing): (Vec<_>, Vec<_>) = blocks
            .into_iter()
            .partition(|(group, content)| self.order.contains(&(*group, content.key)));
        if missing.is_empty() {
            return true;
        }

        // Choose the least recently used blocks, sparing those in transfer and those that the caller wants stored.
        let present: FastMap<_, _> = present.into_iter().map(into_map_entry).collect();
        let excess = (self.order.len() + missing.len()).saturating_sub(self.blocks_max);
        let victims: Vec<_> = self
            .order
            .iter()
            .filter(|key| self.ready.contains_key(key) && !present.contains_key(key))
            .take(excess)
            .collect();
        if victims.len() < excess {
            return false;
        }
        self.evict(&victims);

        for (group, content) in &missing {
            self.order.touch((*group, content.key));
        }
        self.transfers.push(missing);
        debug_assert!(self.order.len() <= self.blocks_max);
        true
    }

    /// Removes fully transferred blocks, and records their eviction as a single change.
    fn evict(&mut self, victims: &[(u32, BlockKey)]) {
        let mut evicted = Vec::with_capacity(victims.len());
        for &(group, key) in victims {
            self.order.remove(&(group, key));
            let content = self
                .ready
                .remove(&(group, key))
                .expect("an eviction victim should be a ready block");
            evicted.push((group, content));
        }

        if !evicted.is_empty() {
            self.changes.push(HostChange::Evicted(evicted));
        }
    }

    /// Completes the transfers of the previous step.
    pub(crate) fn complete_transfers(&mut self) {
        for blocks in self.transfers.drain(..) {
            self.ready
                .extend(blocks.iter().cloned().map(into_map_entry));
            self.changes.push(HostChange::Stored(blocks));
        }
    }

    /// Marks a block as most recently used, if it is present.
    pub(crate) fn touch(&mut self, group: u32, key: BlockKey) {
        if self.order.contains(&(group, key)) {
            self.order.touch((group, key));
        }
    }
}

fn into_map_entry((group, content): GroupBlock) -> ((u32, BlockKey), Arc<BlockContent>) {
    ((group, content.key), content)
}
