//! Generated prompts: their hashes, token ids and events.

use std::ops::Range;

use covey_crdt::hash::BlockHash;
use covey_crdt::table::mix;
use covey_events::{Event, Removed, Stored};

/// Tokens in a block.
pub const BLOCK_TOKENS: usize = 16;
/// Blocks that all workers have.
pub(crate) const SHARED: usize = 125;

/// A prompt with the hashes that indexes use.
#[derive(Clone, Debug, Default)]
pub struct Prompt {
    /// Hash of the content of each block.
    pub contents: Vec<u64>,
    /// Chained hashes.
    pub blocks: Vec<BlockHash>,
}

impl Prompt {
    /// Returns a prompt of `len` blocks: the shared prefix, then blocks that depend on `number`.
    pub(crate) fn new(number: usize, len: usize) -> Self {
        Self::default()
            .branch(0, 0, SHARED)
            .branch(SHARED, number, len)
    }

    /// Returns a prompt of `len` blocks: the first `shared` ones of this prompt, then blocks that depend on `number`.
    #[must_use]
    pub fn branch(&self, shared: usize, number: usize, len: usize) -> Self {
        let own = (shared..len).map(|nth| mix(mix(number as u64) ^ nth as u64));
        let contents: Vec<u64> = self.contents[..shared].iter().copied().chain(own).collect();
        let mut last = 0;
        let blocks = contents.iter().map(|content| {
            last = mix(last ^ content);
            BlockHash(last)
        });
        Self {
            blocks: blocks.collect(),
            contents,
        }
    }

    /// Returns token ids that are equal where the contents are.
    pub(crate) fn tokens(&self, blocks: Range<usize>) -> Vec<u32> {
        let tokens = |content: &u64| {
            std::array::from_fn::<_, BLOCK_TOKENS, _>(|nth| (content >> (3 * nth)) as u32 % 150_000)
        };
        self.contents[blocks].iter().flat_map(tokens).collect()
    }

    /// Returns the event of an engine that stores blocks.
    pub(crate) fn stored(&self, blocks: Range<usize>) -> Event {
        Event::Stored(Box::new(Stored {
            hashes: self.blocks[blocks.clone()]
                .iter()
                .map(|block| block.0)
                .collect(),
            parent: self.blocks[..blocks.start].last().map(|block| block.0),
            tokens: self.tokens(blocks),
            block_tokens: BLOCK_TOKENS as u32,
            ..Stored::default()
        }))
    }

    /// Returns the event of an engine that removes blocks, the deepest first.
    pub(crate) fn removed(&self, blocks: Range<usize>) -> Event {
        Event::Removed(Removed {
            hashes: self.blocks[blocks]
                .iter()
                .rev()
                .map(|block| block.0)
                .collect(),
            ..Removed::default()
        })
    }
}
