//! KV cache events in a normalized form that does not depend on the engine, its version or the wire encoding.

use std::num::NonZeroU64;

use covey_crdt::lane::{LaneKind, Tier};

/// Hash of everything besides tokens that distinguishes a block, such as a cache salt or an image.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ExtraKey(pub NonZeroU64);

/// The engine added blocks to its cache.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stored {
    /// The engine's block hashes, in prompt order.
    pub hashes: Vec<u64>,
    /// The hash of the preceding block, or `None` at the start of a prompt.
    pub parent: Option<u64>,
    /// The blocks' tokens, including those of any intervening blocks that were not stored.
    pub tokens: Vec<u32>,
    /// The block size in tokens, or 0 if an offloaded block is reported by its hash alone.
    pub block_tokens: u32,
    /// The LoRA adapter's name, if the request used one.
    pub lora: Option<String>,
    /// The memory tier that holds the blocks.
    pub medium: Tier,
    /// Each block's extra key. Empty if no block has one.
    pub extra: Vec<Option<ExtraKey>>,
    /// The attention group's index.
    pub group: u32,
    /// The group's attention type, or `None` if the engine does not report it.
    pub kind: Option<LaneKind>,
    /// Size of the group's sliding window in tokens; 0 if none is reported.
    pub window_tokens: u32,
}

/// The engine evicted one physical copy of each listed block.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Removed {
    /// The engine's block hashes.
    pub hashes: Vec<u64>,
    /// The memory tier that held the copies.
    pub medium: Tier,
    /// The attention group's index.
    pub group: u32,
}

/// A change to an engine's KV cache.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// Blocks were stored.
    Stored(Box<Stored>),
    /// Blocks were removed.
    Removed(Removed),
    /// The cache was emptied.
    Cleared,
    /// An event whose type or owner this version does not support.
    Unknown,
}
