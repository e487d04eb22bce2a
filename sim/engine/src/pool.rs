//! A prefix cache of blocks like vLLM's `BlockPool`: reference counts, eviction in the order of release, and copies of
//! equal blocks.
//!
//! Released blocks keep their content until they are used again. The end of a chain is evicted before its start.
//! Upholds: a referenced block is never evicted, every block is either free or referenced, and cancelled requests
//! release blocks in the same order as completed ones.

mod free_queue;

use std::collections::hash_map::Entry;
use std::sync::Arc;

use self::free_queue::FreeQueue;
use super::content::{BlockContent, BlockKey};
use super::hasher::FastMap;
use super::offload::GroupBlock;

/// Number of a physical block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BlockId(pub u32);

/// A change of the cache. As in vLLM, each physical copy is reported, independent of other copies of the content.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// A request filled successive blocks of a group in one step.
    Stored {
        /// Number of the group.
        group: u32,
        /// Contents of all these blocks.
        filled: Vec<Arc<BlockContent>>,
        /// The blocks that the group retains.
        retained: Vec<BlockKey>,
    },
    /// A block of this group was reused and lost this content.
    Evicted(u32, BlockKey),
    /// All blocks were cleared.
    Cleared,
}

#[derive(Clone, Debug, Default)]
struct Block {
    refs: u32,
    content: Option<GroupBlock>,
    /// The copy of the content that was stored next.
    next_copy: Option<BlockId>,
}

/// A fixed number of blocks with their content.
#[derive(Clone, Debug)]
pub struct BlockPool {
    blocks: Vec<Block>,
    /// Blocks without references. The oldest one is evicted first.
    free: FreeQueue,
    /// The oldest physical copy of each content in each group.
    cached: FastMap<(u32, BlockKey), BlockId>,
    /// Whether a released block without content is used before all others.
    prefers_empty: bool,
    records_changes: bool,
    stored: u64,
    evicted: u64,
    /// Changes since the last call of `take_changes`.
    changes: Vec<Change>,
}

impl BlockPool {
    /// Creates a pool of empty, free blocks.
    #[must_use]
    pub fn new(blocks: u32) -> Self {
        Self {
            blocks: vec![Block::default(); blocks as usize],
            free: FreeQueue::new(blocks),
            cached: FastMap::default(),
            prefers_empty: false,
            records_changes: true,
            stored: 0,
            evicted: 0,
            changes: Vec::new(),
        }
    }

    /// Creates a pool that uses released blocks without content first, as vLLM does. This matters for hybrid models:
    /// most blocks of their windows and states are not retained, and would push all cached blocks out.
    #[must_use]
    pub fn preferring_empty(blocks: u32) -> Self {
        Self {
            prefers_empty: true,
            ..Self::new(blocks)
        }
    }

    /// Returns the pool, which records its changes only if `records_changes` is set.
    pub(crate) fn recording(self, records_changes: bool) -> Self {
        Self {
            records_changes,
            ..self
        }
    }

    /// Returns the number of blocks.
    #[must_use]
    pub fn size(&self) -> u32 {
        self.blocks.len() as u32
    }

    /// Returns the number of blocks without references. Their content can still be used.
    #[must_use]
    pub const fn free_blocks(&self) -> u32 {
        self.free.len()
    }

    /// Returns a number that grows by one if a block becomes free or stores a content. Each of these can save a request
    /// one free block.
    pub(crate) fn relief(&self) -> u64 {
        self.stored + u64::from(self.free.len())
    }

    /// Returns the number of evictions since the start.
    #[must_use]
    pub const fn evicted(&self) -> u64 {
        self.evicted
    }

    /// Returns the free blocks, the next one to be evicted first.
    pub fn eviction_order(&self) -> impl Iterator<Item = BlockId> + '_ {
        self.free.iter()
    }

    /// Returns the group and the content of all blocks, including copies.
    pub fn contents(&self) -> impl Iterator<Item = (u32, &Arc<BlockContent>)> {
        let contents = self
            .blocks
            .iter()
            .filter_map(|block| block.content.as_ref());
        contents.map(|(group, content)| (*group, content))
    }

    /// Returns whether `take_changes` would return a change.
    #[must_use]
    pub const fn has_changes(&self) -> bool {
        !self.changes.is_empty()
    }

    /// Returns the changes since the last call, oldest first.
    #[must_use]
    pub fn take_changes(&mut self) -> Vec<Change> {
        std::mem::take(&mut self.changes)
    }

    /// Clears all blocks and keeps the order of eviction. If a block is referenced, nothing changes and the result is
    /// `false`.
    pub fn clear(&mut self) -> bool {
        if self.free_blocks() < self.size() {
            return false;
        }
        self.blocks.fill(Block::default());
        self.cached.clear();
        self.record(Change::Cleared);
        true
    }

    /// Returns the number of references to a block.
    #[must_use]
    pub fn refs(&self, block: BlockId) -> u32 {
        self.blocks[block.0 as usize].refs
    }

    /// Returns the oldest copy of a content in a group.
    #[must_use]
    pub fn find(&self, group: u32, key: BlockKey) -> Option<BlockId> {
        self.cached.get(&(group, key)).copied()
    }

    /// Returns the number of free blocks that [`acquire`](Self::acquire) lacks.
    pub(crate) fn shortage(&self, hits: &[BlockId], fresh: u32) -> u32 {
        let free_hits = hits.iter().filter(|hit| self.refs(**hit) == 0).count();
        (fresh + free_hits as u32).saturating_sub(self.free.len())
    }

    /// Adds a reference to each of `hits` and to `fresh` new blocks, for which the oldest free blocks are evicted.
    /// Returns all of them in this order. If not enough blocks are free, nothing changes and the result is `None`.
    #[must_use]
    pub fn acquire(&mut self, hits: &[BlockId], fresh: u32) -> Option<Vec<BlockId>> {
        if self.shortage(hits, fresh) > 0 {
            return None;
        }
        for &hit in hits {
            if self.refs(hit) == 0 {
                self.free.remove(hit);
            }
            self.blocks[hit.0 as usize].refs += 1;
        }
        let evicted = (0..fresh).map(|_| self.take_oldest());
        Some(hits.iter().copied().chain(evicted).collect())
    }

    /// Stores the contents of referenced blocks of a group. A content without a block is not retained. If a content is
    /// cached already, the block is another copy of it.
    pub fn cache(
        &mut self,
        group: u32,
        blocks: impl IntoIterator<Item = (Option<BlockId>, Arc<BlockContent>)>,
    ) {
        let (mut filled, mut retained) = (Vec::new(), Vec::new());
        for (block, content) in blocks {
            if self.records_changes {
                filled.push(Arc::clone(&content));
                retained.extend(block.map(|_| content.key));
            }
            if let Some(block) = block {
                self.store(group, block, content);
            }
        }
        if !filled.is_empty() {
            self.record(Change::Stored {
                group,
                filled,
                retained,
            });
        }
    }

    /// Removes a reference from each block of a chain, the last block first.
    pub fn release(&mut self, chain: &[BlockId]) {
        for &block in chain.iter().rev() {
            let slot = &mut self.blocks[block.0 as usize];
            assert!(slot.refs > 0, "block {} was released twice", block.0);
            slot.refs -= 1;
            if slot.refs > 0 {
                continue;
            }
            if self.prefers_empty && slot.content.is_none() {
                self.free.push_oldest(block);
            } else {
                self.free.push_newest(block);
            }
        }
    }

    fn store(&mut self, group: u32, block: BlockId, content: Arc<BlockContent>) {
        let oldest = *self.cached.entry((group, content.key)).or_insert(block);
        if oldest != block {
            let newest = self.copy_before(oldest, None);
            self.blocks[newest.0 as usize].next_copy = Some(block);
        }
        let slot = &mut self.blocks[block.0 as usize];
        assert!(
            slot.refs > 0 && slot.content.is_none(),
            "only a new block of a request can be filled"
        );
        slot.content = Some((group, content));
        self.stored += 1;
    }

    /// Clears the oldest free block and adds a reference to it. Other copies of its content remain.
    fn take_oldest(&mut self) -> BlockId {
        let block = self
            .free
            .pop_oldest()
            .expect("the caller has checked the number of free blocks");
        let before = std::mem::take(&mut self.blocks[block.0 as usize]);
        self.blocks[block.0 as usize].refs = 1;
        let Some((group, content)) = before.content else {
            return block;
        };
        let Entry::Occupied(mut entry) = self.cached.entry((group, content.key)) else {
            unreachable!("cached contents have a copy");
        };
        let oldest = *entry.get();
        if oldest != block {
            let previous = self.copy_before(oldest, Some(block));
            self.blocks[previous.0 as usize].next_copy = before.next_copy;
        } else if let Some(next) = before.next_copy {
            entry.insert(next);
        } else {
            entry.remove();
        }
        self.evicted += 1;
        self.record(Change::Evicted(group, content.key));
        block
    }

    /// Returns the copy, from `copy` on, whose next one is `next`.
    fn copy_before(&self, mut copy: BlockId, next: Option<BlockId>) -> BlockId {
        loop {
            let following = self.blocks[copy.0 as usize].next_copy;
            if following == next {
                return copy;
            }
            copy = following.expect("each copy is in the list of its content");
        }
    }

    fn record(&mut self, change: Change) {
        if self.records_changes {
            self.changes.push(change);
        }
    }
}
