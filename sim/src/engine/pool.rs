//! A prefix cache of blocks like vLLM's `BlockPool`: reference counts, eviction in the order of release, and copies of equal blocks.
//!
//! Released blocks keep their content until they are used again. The end of a chain is evicted before its start. Upholds: a referenced
//! block is never evicted, every block is either free or referenced, and cancelled requests release blocks in the same order as completed
//! ones. Not here: the allocation of blocks to requests (`batch`).

use std::collections::HashMap;
use std::sync::Arc;

use super::content::{BlockContent, BlockKey};
use super::offload::GroupBlock;
use super::recency::Recency;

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
}

/// A fixed number of blocks with their content.
#[derive(Clone, Debug)]
pub struct BlockPool {
    blocks: Vec<Block>,
    /// Blocks without references. The oldest one is evicted first.
    free: Recency<BlockId>,
    /// Physical copies of each content in each group, in the order in which they were stored.
    cached: HashMap<(u32, BlockKey), Vec<BlockId>>,
    /// Whether a released block without content is used before all others.
    prefers_empty: bool,
    evicted: u64,
    /// Changes since the last call of `take_changes`.
    changes: Vec<Change>,
}

impl BlockPool {
    /// Creates a pool of empty, free blocks.
    #[must_use]
    pub fn new(blocks: u32) -> Self {
        let mut free = Recency::default();
        (0..blocks).for_each(|block| _ = free.touch(BlockId(block)));
        let blocks = vec![Block::default(); blocks as usize];
        Self {
            blocks,
            free,
            cached: HashMap::new(),
            prefers_empty: false,
            evicted: 0,
            changes: Vec::new(),
        }
    }

    /// Creates a pool that uses released blocks without content first, as vLLM does. This matters for hybrid models: most blocks of their
    /// windows and states are not retained, and would push all cached blocks out.
    #[must_use]
    pub fn preferring_empty(blocks: u32) -> Self {
        Self {
            prefers_empty: true,
            ..Self::new(blocks)
        }
    }

    /// Returns the number of blocks.
    #[must_use]
    pub fn size(&self) -> u32 {
        self.blocks.len() as u32
    }

    /// Returns the number of blocks without references. Their content can still be used.
    #[must_use]
    pub fn free_blocks(&self) -> u32 {
        self.free.len() as u32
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

    /// Clears all blocks and keeps the order of eviction. If a block is referenced, nothing changes and the result is `false`.
    pub fn clear(&mut self) -> bool {
        if self.free_blocks() < self.size() {
            return false;
        }
        self.blocks.fill(Block::default());
        self.cached.clear();
        self.changes.push(Change::Cleared);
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
        self.cached.get(&(group, key)).map(|copies| copies[0])
    }

    /// Adds a reference to each of `hits` and to `fresh` new blocks, for which the oldest free blocks are evicted. Returns all of them in
    /// this order. If not enough blocks are free, nothing changes and the result is `None`.
    #[must_use]
    pub fn acquire(&mut self, hits: &[BlockId], fresh: u32) -> Option<Vec<BlockId>> {
        let free_hits = hits.iter().filter(|hit| self.refs(**hit) == 0).count();
        if fresh as usize + free_hits > self.free.len() {
            return None;
        }
        hits.iter().for_each(|hit| _ = self.free.remove(hit));
        let evicted = (0..fresh).map(|_| self.evict_oldest());
        let taken: Vec<_> = hits.iter().copied().chain(evicted).collect();
        taken
            .iter()
            .for_each(|block| self.blocks[block.0 as usize].refs += 1);
        Some(taken)
    }

    /// Stores the contents of referenced blocks of a group. A content without a block is not retained. If a content is cached already, the
    /// block is another copy of it.
    pub fn cache(&mut self, group: u32, blocks: &[Option<BlockId>], filled: &[Arc<BlockContent>]) {
        assert_eq!(blocks.len(), filled.len(), "each block has one content");
        let mut retained = Vec::new();
        for (block, content) in blocks.iter().zip(filled) {
            let Some(block) = *block else { continue };
            let slot = &mut self.blocks[block.0 as usize];
            assert!(
                slot.refs > 0 && slot.content.is_none(),
                "only a new block of a request can be filled"
            );
            slot.content = Some((group, Arc::clone(content)));
            let copies = self.cached.entry((group, content.key)).or_default();
            copies.push(block);
            retained.push(content.key);
        }
        if !filled.is_empty() {
            self.changes.push(Change::Stored {
                group,
                filled: filled.to_vec(),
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
                self.free.touch(block);
            }
        }
    }

    /// Removes the oldest free block from the queue and clears it. Other copies of its content remain.
    fn evict_oldest(&mut self) -> BlockId {
        let block = self
            .free
            .pop_oldest()
            .expect("the caller has checked the number of free blocks");
        if let Some((group, content)) = self.blocks[block.0 as usize].content.take() {
            self.evicted += 1;
            let copies = self
                .cached
                .get_mut(&(group, content.key))
                .expect("cached contents have a copy");
            copies.retain(|copy| *copy != block);
            if copies.is_empty() {
                self.cached.remove(&(group, content.key));
            }
            self.changes.push(Change::Evicted(group, content.key));
        }
        block
    }
}
