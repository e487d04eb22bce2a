//! [`Prompt`]: synthetic prompts, as block hashes, token IDs or KV events.

use std::ops::Range;

use covey_crdt::hash::BlockHash;
use covey_crdt::table::mix;
use covey_events::{Event, Removed, Stored};

/// Tokens per block.
pub const BLOCK_TOKENS: usize = 16;
/// Length of the shared prefix, a system prompt that every worker has cached.
pub(crate) const SHARED_BLOCKS: usize = 125;
const VOCABULARY_SIZE: u32 = 150_000;

/// A prompt, represented by its block hashes.
#[derive(Clone, Debug, Default)]
pub struct Prompt {
    /// Each block's content hash, which is independent of the preceding blocks.
    pub contents: Vec<u64>,
    /// Each block's chained hash, which identifies the whole prefix up to that block.
    pub blocks: Vec<BlockHash>,
}

impl Prompt {
    /// Creates a prompt of `len` blocks: the shared prefix, followed by blocks derived from `seed`.
    pub(crate) fn new(seed: usize, len: usize) -> Self {
        let shared_prefix = Self::default().branch(0, 0, SHARED_BLOCKS);
        shared_prefix.branch(SHARED_BLOCKS, seed, len)
    }

    /// Creates a prompt of `len` blocks that matches this one for `common_blocks` blocks, and continues with blocks
    /// derived from `seed`.
    #[must_use]
    pub fn branch(&self, common_blocks: usize, seed: usize, len: usize) -> Self {
        let prefix = self.contents[..common_blocks].iter().copied();
        let suffix = (common_blocks..len).map(|index| mix(mix(seed as u64) ^ index as u64));
        let contents: Vec<u64> = prefix.chain(suffix).collect();

        let mut blocks = Vec::with_capacity(contents.len());
        let mut chained_hash = 0;
        for content in &contents {
            chained_hash = mix(chained_hash ^ content);
            blocks.push(BlockHash(chained_hash));
        }

        Self { contents, blocks }
    }

    /// Returns token IDs for a block range. Blocks with equal content hashes get equal tokens.
    pub(crate) fn tokens(&self, blocks: Range<usize>) -> Vec<u32> {
        self.contents[blocks]
            .iter()
            .copied()
            .flat_map(block_token_ids)
            .collect()
    }

    /// Returns the KV event for storing a block range.
    pub(crate) fn store_event(&self, blocks: Range<usize>) -> Event {
        let hashes = self.blocks[blocks.clone()].iter().map(|block| block.0);
        Event::Stored(Box::new(Stored {
            hashes: hashes.collect(),
            parent: self.blocks[..blocks.start].last().map(|block| block.0),
            tokens: self.tokens(blocks),
            block_tokens: BLOCK_TOKENS as u32,
            ..Stored::default()
        }))
    }

    /// Returns the KV event for evicting a block range, last block first.
    pub(crate) fn remove_event(&self, blocks: Range<usize>) -> Event {
        let hashes = self.blocks[blocks].iter().rev().map(|block| block.0);
        Event::Removed(Removed {
            hashes: hashes.collect(),
            ..Removed::default()
        })
    }
}

/// Derives a block's token IDs from overlapping bit ranges of its content hash.
fn block_token_ids(content: u64) -> [u32; BLOCK_TOKENS] {
    std::array::from_fn(|index| (content >> (3 * index)) as u32 % VOCABULARY_SIZE)
}
