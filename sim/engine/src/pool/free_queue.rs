//! [`FreeQueue`]: unreferenced blocks in eviction order, like vLLM's `FreeKVCacheBlockQueue`.

use super::BlockId;

/// A circular doubly linked list of block indexes. All updates take constant time.
#[derive(Clone, Debug)]
pub(crate) struct FreeQueue {
    /// One link per block, plus a final sentinel that sits between the newest block and the oldest.
    links: Vec<Link>,
    len: u32,
}

#[derive(Clone, Copy, Debug)]
struct Link {
    older: u32,
    newer: u32,
}

impl FreeQueue {
    /// Creates a queue of all blocks. Block 0 is the oldest.
    pub(crate) fn new(blocks: u32) -> Self {
        let link = |block: u32| Link {
            older: block.checked_sub(1).unwrap_or(blocks),
            newer: if block == blocks { 0 } else { block + 1 },
        };
        Self {
            links: (0..=blocks).map(link).collect(),
            len: blocks,
        }
    }

    pub(crate) const fn len(&self) -> u32 {
        self.len
    }

    /// Iterates from the oldest block to the newest.
    pub(crate) fn iter(&self) -> impl Iterator<Item = BlockId> + '_ {
        let mut block = self.sentinel();
        (0..self.len).map(move |_| {
            block = self.links[block as usize].newer;
            BlockId(block)
        })
    }

    /// Removes a block, which must be in the queue.
    pub(crate) fn remove(&mut self, block: BlockId) {
        let Link { older, newer } = self.links[block.0 as usize];
        self.links[older as usize].newer = newer;
        self.links[newer as usize].older = older;
        self.len -= 1;
    }

    pub(crate) fn pop_oldest(&mut self) -> Option<BlockId> {
        let oldest = self.iter().next()?;
        self.remove(oldest);
        Some(oldest)
    }

    pub(crate) fn push_oldest(&mut self, block: BlockId) {
        self.insert_after(self.sentinel(), block);
    }

    pub(crate) fn push_newest(&mut self, block: BlockId) {
        self.insert_after(self.links[self.sentinel() as usize].older, block);
    }

    fn insert_after(&mut self, older: u32, block: BlockId) {
        let newer = std::mem::replace(&mut self.links[older as usize].newer, block.0);
        self.links[newer as usize].older = block.0;
        self.links[block.0 as usize] = Link { older, newer };
        self.len += 1;
    }

    fn sentinel(&self) -> u32 {
        self.links.len() as u32 - 1
    }
}
