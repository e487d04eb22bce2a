//! [`BlockPool`]: the device's prefix cache, with reference-counted blocks and LRU eviction, like vLLM's `BlockPool`.
//!
//! A released block keeps its content, and can still be a cache hit, until it is reallocated. Several blocks can hold
//! copies of the same content. Contents are tracked per *attention group*, a set of model layers with the same kind of
//! cache.
//!
//! Every block is either free or referenced, and a referenced block is never evicted. A request's last blocks are
//! evicted before its first ones, whether it completed or was cancelled.

mod free_queue;

use std::collections::hash_map::Entry;
use std::sync::Arc;

use self::free_queue::FreeQueue;
use super::content::{BlockContent, BlockKey};
use super::hasher::FastMap;
use super::offload::GroupBlock;

/// The index of a physical block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BlockId(pub u32);

/// A change to the cache. As in vLLM, each physical copy is reported separately.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// A request filled consecutive blocks of one attention group during one step.
    Stored {
        /// Attention group index.
        group: u32,
        /// The contents of all filled blocks.
        filled: Vec<Arc<BlockContent>>,
        /// The filled blocks that stay cached for later requests.
        retained: Vec<BlockKey>,
    },
    /// A block was reallocated. Contains the attention group and key of its previous content.
    Evicted(u32, BlockKey),
    /// All blocks were cleared.
    Cleared,
}

#[derive(Clone, Debug, Default)]
struct Block {
    refs: u32,
    content: Option<GroupBlock>,
    /// The next newer block with the same content. Copies form a singly linked list.
    next_copy: Option<BlockId>,
}

/// A fixed-size pool of KV cache blocks.
#[derive(Clone, Debug)]
pub struct BlockPool {
    blocks: Vec<Block>,
    /// Blocks without references. The oldest one is evicted first.
    free: FreeQueue,
    /// Maps a group and key to the head of its copy list, which is the oldest copy.
    cached: FastMap<(u32, BlockKey), BlockId>,
    /// Whether empty blocks are reallocated before any cached content is evicted.
    prefers_empty: bool,
    records_changes: bool,
    /// Total number of blocks ever stored.
    stored: u64,
    /// Changes since the last call to [`Self::take_changes`].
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
            changes: Vec::new(),
        }
    }

    /// Creates a pool that reallocates empty blocks first, as vLLM does. This matters for hybrid models, which release
    /// most sliding-window and recurrent blocks without caching them. Those blocks would otherwise flush the cache.
    #[must_use]
    pub fn preferring_empty(blocks: u32) -> Self {
        Self {
            prefers_empty: true,
            ..Self::new(blocks)
        }
    }

    /// Turns change recording on or off.
    pub(crate) fn with_change_recording(self, records_changes: bool) -> Self {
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

    /// Returns the number of unreferenced blocks, including those that still hold cached content.
    #[must_use]
    pub const fn free_blocks(&self) -> u32 {
        self.free.len()
    }

    /// Returns the number of free blocks plus the number of blocks ever stored.
    ///
    /// Freeing or storing a block reduces a waiting request's shortage by at most one. A request that is `n` blocks
    /// short therefore need not retry until this value has grown by `n`.
    pub(crate) fn availability(&self) -> u64 {
        self.stored + u64::from(self.free.len())
    }

    /// Returns the free blocks in eviction order.
    pub fn eviction_order(&self) -> impl Iterator<Item = BlockId> + '_ {
        self.free.iter()
    }

    /// Returns the group and content of every cached block, including duplicates.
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

    /// Empties all blocks, keeping the eviction order. Returns `false` and changes nothing if a block is referenced.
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

    /// Returns the oldest block that holds `key` for `group`.
    #[must_use]
    pub fn find(&self, group: u32, key: BlockKey) -> Option<BlockId> {
        self.cached.get(&(group, key)).copied()
    }

    /// Returns how many more free blocks [`acquire`](Self::acquire) would need, or zero if it would succeed.
    pub(crate) fn shortage(&self, hits: &[BlockId], new_blocks: u32) -> u32 {
        // Reusing an unreferenced block also takes it out of the free queue.
        let free_hits = hits.iter().filter(|hit| self.refs(**hit) == 0).count();
        (new_blocks + free_hits as u32).saturating_sub(self.free.len())
    }

    /// Takes a reference to each block in `hits`, and allocates `new_blocks` more by evicting the oldest free blocks.
    ///
    /// Returns the hits followed by the new blocks. Returns `None` and changes nothing if too few blocks are free.
    #[must_use]
    pub fn acquire(&mut self, hits: &[BlockId], new_blocks: u32) -> Option<Vec<BlockId>> {
        if self.shortage(hits, new_blocks) > 0 {
            return None;
        }

        // Pin the hits first, so that the allocation below cannot evict them.
        for &hit in hits {
            if self.refs(hit) == 0 {
                self.free.remove(hit);
            }
            self.blocks[hit.0 as usize].refs += 1;
        }

        let allocated = (0..new_blocks).map(|_| self.take_oldest());
        Some(hits.iter().copied().chain(allocated).collect())
    }

    /// Adds a request's newly filled blocks to the prefix cache.
    ///
    /// Each item pairs a referenced block with its content. An item without a block is reported as filled, but is not
    /// cached. If the content is already cached, the block becomes an additional copy.
    pub fn cache(
        &mut self,
        group: u32,
        blocks: impl IntoIterator<Item = (Option<BlockId>, Arc<BlockContent>)>,
    ) {
        let mut filled = Vec::new();
        let mut retained = Vec::new();
        for (block, content) in blocks {
            if self.records_changes {
                filled.push(Arc::clone(&content));
                if block.is_some() {
                    retained.push(content.key);
                }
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

    /// Drops one reference to each of a request's blocks, in reverse order so that the tail is evicted first.
    pub fn release(&mut self, chain: &[BlockId]) {
        for &block in chain.iter().rev() {
            let state = &mut self.blocks[block.0 as usize];
            assert!(state.refs > 0, "block {} was released twice", block.0);
            state.refs -= 1;
            if state.refs > 0 {
                continue;
            }

            if self.prefers_empty && state.content.is_none() {
                self.free.push_oldest(block);
            } else {
                self.free.push_newest(block);
            }
        }
    }

    /// Fills an allocated block with `content`, and appends the block to that content's copy list.
    fn store(&mut self, group: u32, block: BlockId, content: Arc<BlockContent>) {
        let oldest = *self.cached.entry((group, content.key)).or_insert(block);
        if oldest != block {
            let newest = self.copy_before(oldest, None);
            self.blocks[newest.0 as usize].next_copy = Some(block);
        }

        let state = &mut self.blocks[block.0 as usize];
        assert!(
            state.refs > 0 && state.content.is_none(),
            "only a newly allocated block can be filled"
        );
        state.content = Some((group, content));
        self.stored += 1;
    }

    /// Allocates the oldest free block, evicting its content. Other copies of that content stay cached.
    fn take_oldest(&mut self) -> BlockId {
        let block = self
            .free
            .pop_oldest()
            .expect("the caller should have checked that enough blocks are free");
        let previous = std::mem::take(&mut self.blocks[block.0 as usize]);
        debug_assert_eq!(
            previous.refs, 0,
            "a referenced block should never be evicted"
        );
        self.blocks[block.0 as usize].refs = 1;

        let Some((group, content)) = previous.content else {
            return block;
        };

        // Unlink the block from its content's copy list.
        let Entry::Occupied(mut head) = self.cached.entry((group, content.key)) else {
            unreachable!("cached content should have a copy list");
        };
        let oldest = *head.get();
        if oldest != block {
            let predecessor = self.copy_before(oldest, Some(block));
            self.blocks[predecessor.0 as usize].next_copy = previous.next_copy;
        } else if let Some(next) = previous.next_copy {
            head.insert(next);
        } else {
            head.remove();
        }

        self.record(Change::Evicted(group, content.key));
        block
    }

    /// Walks a copy list from `copy`, and returns the predecessor of `next`. With `None`, returns the list's tail.
    fn copy_before(&self, mut copy: BlockId, next: Option<BlockId>) -> BlockId {
        loop {
            let following = self.blocks[copy.0 as usize].next_copy;
            if following == next {
                return copy;
            }
            copy = following.expect("each copy should be in its content's copy list");
        }
    }

    fn record(&mut self, change: Change) {
        if self.records_changes {
            self.changes.push(change);
        }
    }
}
