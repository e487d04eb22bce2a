//! Three ways to refer to a block in the chain store, the replica's prefix tree of block hashes.
//!
//! - [`BlockRef`] points into a *run*, a sequence of consecutive blocks. It is valid only within one replica, because
//!   replicas may divide the same chain into different runs.
//! - [`Tip`] identifies a block across replicas, in placements.
//! - [`Address`] identifies a block across replicas, in KV event feeds.
//!
//! Indexing every block by hash would double the store's memory use. The store therefore indexes only *anchors* (every
//! [`ANCHOR_BLOCKS`]th block in a chain) and the blocks that precede a run's first anchor. So each block is either
//! indexed itself, or lies in the same run as its anchor. Tips and addresses provide a 32-bit *tag* for both the block
//! and its anchor, which lets any replica find the block.

use crate::hash::{BlockHash, PathId};
use crate::limits::ANCHOR_BLOCKS;

/// Identifies a run in one replica's chain store. The ID may be reused after `Change::RunFreed`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RunId(pub u32);

impl RunId {
    /// The empty run at which every chain starts.
    pub const ROOT: Self = Self(0);
}

/// A block's location in one replica's chain store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BlockRef {
    /// The run that contains the block.
    pub run: RunId,
    /// Number of blocks from the root up to and including this one.
    pub depth: u32,
}

impl BlockRef {
    /// The position before the first block of every chain.
    pub const ROOT: Self = Self {
        run: RunId::ROOT,
        depth: 0,
    };
}

/// Returns the depth of the last anchor at or before `depth`. The root counts as an anchor.
#[must_use]
pub const fn anchor_depth(depth: u32) -> u32 {
    depth - depth % ANCHOR_BLOCKS
}

/// Folds a block hash into the 32-bit tag by which the chain store indexes the block.
#[must_use]
pub const fn tag(hash: BlockHash) -> u32 {
    (hash.0 ^ hash.0 >> 32) as u32
}

/// The two keys under which the chain store may have indexed a block.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Tags {
    /// The block's tag.
    pub block: u32,
    /// The tag of the last anchor at or before the block.
    pub anchor: u32,
}

/// Identifies a block in a KV event feed by its chained hash, as the engine does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Address {
    /// Number of blocks from the root up to and including this one.
    pub depth: u32,
    /// The block's chained hash.
    pub hash: BlockHash,
    /// The tag of the last anchor at or before the block.
    pub anchor: u32,
}

impl Address {
    /// The position before the first block of every chain.
    pub const ROOT: Self = Self {
        depth: 0,
        hash: BlockHash(0),
        anchor: 0,
    };

    /// Returns the address that is reached by appending `hashes` to this block.
    #[must_use]
    pub fn extend(self, hashes: &[BlockHash]) -> Self {
        let depth = self.depth + hashes.len() as u32;

        // The anchor changes only if one of the appended blocks is an anchor.
        let anchor = match anchor_depth(depth).checked_sub(self.depth + 1) {
            Some(index) => tag(hashes[index as usize]),
            None => self.anchor,
        };
        Self {
            depth,
            hash: hashes.last().copied().unwrap_or(self.hash),
            anchor,
        }
    }

    pub(crate) const fn tags(self) -> Tags {
        Tags {
            block: tag(self.hash),
            anchor: self.anchor,
        }
    }
}

/// Identifies the last block of a placed chain by its 128-bit path ID, so that chains with colliding block hashes stay
/// distinct (P2).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Tip {
    /// The chain's path ID.
    pub path: PathId,
    /// The chain's length in blocks.
    pub depth: u32,
    /// The keys for finding the last block in a chain store.
    pub tags: Tags,
}

impl Tip {
    /// The empty chain.
    pub const ROOT: Self = Self {
        path: PathId::ROOT,
        depth: 0,
        tags: Address::ROOT.tags(),
    };
    /// Encoded size.
    pub const BYTES: usize = 28;

    /// Computes a chain's tip from all of its block hashes.
    #[must_use]
    pub fn from_chain(chain: &[BlockHash]) -> Self {
        Self {
            path: PathId::ROOT.extend(chain),
            depth: chain.len() as u32,
            tags: Address::ROOT.extend(chain).tags(),
        }
    }
}
