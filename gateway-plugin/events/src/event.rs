//! Events of engines, independent of engine, version and encoding.

use std::num::NonZeroU64;

use covey_crdt::lane::{LaneKind, Tier};

/// Hash of everything besides tokens that distinguishes a block, such as a cache salt or an image.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ExtraKey(pub NonZeroU64);

/// Blocks that were stored.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stored {
    /// The engine's hashes of the blocks, in the order of their tokens.
    pub hashes: Vec<u64>,
    /// Hash of the block before the first one; `None` at the start of a prompt.
    pub parent: Option<u64>,
    /// Tokens of the blocks, and of blocks between them that were not stored.
    pub tokens: Vec<u32>,
    /// Number of tokens in a block; 0 if an offloaded block is reported by its hash alone.
    pub block_tokens: u32,
    /// Name of the LoRA adapter.
    pub lora: Option<String>,
    /// Memory that contains the blocks.
    pub medium: Tier,
    /// Keys of the blocks besides their tokens. Empty if there are none.
    pub extra: Vec<Option<ExtraKey>>,
    /// Number of the attention group.
    pub group: u32,
    /// Kind of the group; `None` if the engine does not report it.
    pub kind: Option<LaneKind>,
    /// Size of the group's sliding window in tokens; 0 if none is reported.
    pub window_tokens: u32,
}

/// Blocks of which one copy was removed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Removed {
    /// The engine's hashes of the blocks.
    pub hashes: Vec<u64>,
    /// Memory that contained the blocks.
    pub medium: Tier,
    /// Number of the attention group.
    pub group: u32,
}

/// An event of an engine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// Blocks were stored.
    Stored(Box<Stored>),
    /// Blocks were removed.
    Removed(Removed),
    /// The cache was emptied.
    Cleared,
    /// An event of a type or an owner that this version does not support.
    Unknown,
}
