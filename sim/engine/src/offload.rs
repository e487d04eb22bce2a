//! Copies of blocks in host memory, like vLLM's [`CPUOffloadingManager`] with its default policy: the least recently
//! used block is evicted.
//!
//! Each content has at most one copy. A block takes its space when the transfer starts, and can be used and evicted
//! from the next step on.
//!
//! [`CPUOffloadingManager`]: https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/v1/kv_offload/cpu/manager.py

use std::sync::Arc;

use super::content::{BlockContent, BlockKey};
use super::hasher::FastMap;
use super::recency::Recency;

/// The number of a group and the content of one of its blocks.
pub(crate) type GroupBlock = (u32, Arc<BlockContent>);

/// A change of host memory.
#[derive(Clone, Debug)]
pub(crate) enum HostChange {
    /// The transfer of these blocks is complete.
    Stored(Vec<GroupBlock>),
    /// These blocks made room for others.
    Evicted(Vec<GroupBlock>),
}

/// The blocks of all groups in host memory.
#[derive(Clone, Debug)]
pub(crate) struct HostPool {
    /// 0 if the engine does not offload.
    blocks_max: usize,
    /// Blocks whose transfer is complete.
    ready: FastMap<(u32, BlockKey), Arc<BlockContent>>,
    /// Transfers of the current step, one for each request.
    transfers: Vec<Vec<GroupBlock>>,
    /// All blocks, including those of transfers.
    order: Recency<(u32, BlockKey)>,
    changes: Vec<HostChange>,
}

impl HostPool {
    pub(crate) fn new(blocks_max: usize) -> Self {
        Self {
            blocks_max,
            ready: FastMap::default(),
            transfers: Vec::new(),
            order: Recency::default(),
            changes: Vec::new(),
        }
    }

    pub(crate) const fn is_enabled(&self) -> bool {
        self.blocks_max > 0
    }

    pub(crate) fn contains(&self, group: u32, key: BlockKey) -> bool {
        self.ready.contains_key(&(group, key))
    }

    /// Returns the group and the content of each block that can be used, in no particular order.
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

    /// Starts the transfer of the blocks that are missing. If they do not all fit, nothing changes and the result is
    /// `false`.
    pub(crate) fn store(&mut self, blocks: Vec<GroupBlock>) -> bool {
        let (present, missing): (Vec<_>, Vec<_>) = blocks
            .into_iter()
            .partition(|(group, content)| self.order.contains(&(*group, content.key)));
        if missing.is_empty() {
            return true;
        }
        let present: FastMap<_, _> = present.into_iter().map(keyed).collect();
        let excess = (self.order.len() + missing.len()).saturating_sub(self.blocks_max);
        let evictable = |key: &_| self.ready.contains_key(key) && !present.contains_key(key);
        let victims: Vec<_> = self.order.iter().filter(evictable).take(excess).collect();
        if victims.len() < excess {
            return false;
        }
        let evict = |key: (u32, BlockKey)| {
            self.order.remove(&key);
            (key.0, self.ready.remove(&key).expect("victims are ready"))
        };
        let evicted: Vec<_> = victims.into_iter().map(evict).collect();
        if !evicted.is_empty() {
            self.changes.push(HostChange::Evicted(evicted));
        }
        for (group, content) in &missing {
            self.order.touch((*group, content.key));
        }
        self.transfers.push(missing);
        true
    }

    /// Completes the transfers of the previous step.
    pub(crate) fn complete_transfers(&mut self) {
        for blocks in self.transfers.drain(..) {
            self.ready.extend(blocks.iter().cloned().map(keyed));
            self.changes.push(HostChange::Stored(blocks));
        }
    }

    /// Makes a block the most recently used one, if it is here.
    pub(crate) fn touch(&mut self, group: u32, key: BlockKey) {
        if self.order.contains(&(group, key)) {
            self.order.touch((group, key));
        }
    }
}

fn keyed((group, content): GroupBlock) -> ((u32, BlockKey), Arc<BlockContent>) {
    ((group, content.key), content)
}
