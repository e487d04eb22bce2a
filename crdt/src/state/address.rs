//! Ways to name a block of the chain store: within one replica ([`BlockRef`]), in placements ([`Tip`]) and in feeds
//! ([`Address`]).
//!
//! A table of all blocks would double the memory. The store therefore lists only *anchors* (every [`ANCHOR_BLOCKS`]th
//! block of a chain) and the blocks of a run before its first anchor. Each block is listed, or is in one run with its
//! anchor. Tips and addresses contain 32 bits of both hashes, so every replica finds the block, however its runs are
//! divided.

use crate::hash::{BlockHash, PathId};
use crate::limits::ANCHOR_BLOCKS;

/// A run of chained block hashes in the chain store of one replica. The number is reused after `Change::RunFreed`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RunId(pub u32);

impl RunId {
    /// The empty run at which every chain starts.
    pub const ROOT: Self = Self(0);
}

/// A block in the chain store of one replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BlockRef {
    /// The run that contains it.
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

/// Returns the depth of the last anchor that is not deeper than `depth`. The root is an anchor.
#[must_use]
pub const fn anchor_depth(depth: u32) -> u32 {
    depth - depth % ANCHOR_BLOCKS
}

/// Returns the 32 bits of a hash by which its block is listed.
#[must_use]
pub const fn tag(hash: BlockHash) -> u32 {
    (hash.0 ^ hash.0 >> 32) as u32
}

/// The tags by which a block is found.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Tags {
    /// Tag of the block.
    pub block: u32,
    /// Tag of its anchor.
    pub anchor: u32,
}

/// A block as feeds name it. It is identified by its chained hash, as in the engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Address {
    /// Number of blocks from the root up to and including this one.
    pub depth: u32,
    /// Its hash.
    pub hash: BlockHash,
    /// Tag of its anchor.
    pub anchor: u32,
}

impl Address {
    /// The position before the first block of every chain.
    pub const ROOT: Self = Self {
        depth: 0,
        hash: BlockHash(0),
        anchor: 0,
    };

    /// Returns the address of the last of `hashes`, which follow this block.
    #[must_use]
    pub fn extend(self, hashes: &[BlockHash]) -> Self {
        let depth = self.depth + hashes.len() as u32;
        let anchor = anchor_depth(depth)
            .checked_sub(self.depth + 1)
            .map(|nth| tag(hashes[nth as usize]));
        Self {
            depth,
            hash: hashes.last().copied().unwrap_or(self.hash),
            anchor: anchor.unwrap_or(self.anchor),
        }
    }

    pub(crate) const fn tags(self) -> Tags {
        Tags {
            block: tag(self.hash),
            anchor: self.anchor,
        }
    }
}

/// The last block of a chain as placements name it. It is identified by its path id (P2).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Tip {
    /// Identity of the chain.
    pub path: PathId,
    /// Number of its blocks.
    pub depth: u32,
    /// Tags of its last block.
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

    /// Returns the tip of a chain.
    #[must_use]
    pub fn of(chain: &[BlockHash]) -> Self {
        Self {
            path: PathId::ROOT.extend(chain),
            depth: chain.len() as u32,
            tags: Address::ROOT.extend(chain).tags(),
        }
    }
}
