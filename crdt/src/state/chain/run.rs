//! A *run*: a sequence of consecutive blocks, and one node in the chain store's prefix tree.
//!
//! A run tracks its *dependents*: the caches (*holders*) that cover its blocks, and the child runs that branch off it.
//! Depths count from the start of the chain, not of the run. An *anchor* is a block whose depth is a multiple of
//! [`ANCHOR_BLOCKS`].

use std::collections::BTreeSet;
use std::ops::Range;

use smallvec::SmallVec;

use super::Hashes;
use crate::change::HolderSlot;
use crate::hash::{BlockHash, PathId};
use crate::limits::{ANCHOR_BLOCKS, RUN_BLOCKS_MAX};
use crate::state::address::{BlockRef, RunId, anchor_depth};

/// A run with more holders than this is a common prefix, and stops growing. Most prompts then branch off exactly at its
/// end, which a lookup finds without searching.
const GROWING_HOLDERS_MAX: usize = 16;
/// Beyond this many dependents, a B-tree is faster than a sorted list.
const FEW_DEPENDENTS_MAX: usize = 32;

/// Consecutive blocks in a chain. The root run and freed runs are empty.
#[derive(Clone, Debug, Default)]
pub(super) struct Run {
    /// The block that precedes this run.
    pub(super) parent: BlockRef,
    pub(super) hashes: Hashes,
    /// Cached path IDs for the run's leading anchors. They are computed on demand, because only placements need them.
    pub(super) anchor_paths: Vec<PathId>,
    /// The holders, each with the depth of its deepest block in this run.
    pub(super) holders: Dependents<HolderSlot>,
    /// The child runs, each with the depth at which it branches off.
    pub(super) children: Dependents<RunId>,
    /// The number of references from outside the replica. A pinned run is neither truncated nor merged into its parent.
    pub(super) pins: u32,
    /// The number of blocks that are queued for removal, or 0 if the run is not queued.
    pub(super) unused_blocks: u32,
    /// Whether the next compaction must examine the run.
    pub(super) needs_compaction: bool,
    /// Whether the run has lost coverage or a pin since the last compaction.
    pub(super) has_lost_reference: bool,
}

impl Run {
    /// Returns the depth of the block that precedes this run.
    pub(super) const fn start(&self) -> u32 {
        self.parent.depth
    }

    /// Returns the depth of the last block.
    pub(super) fn end(&self) -> u32 {
        self.start() + self.hashes.len() as u32
    }

    /// Returns the depth of the last block that has a holder, or [`Self::start`] if there is none.
    pub(super) fn covered_depth(&self) -> u32 {
        self.holders
            .deepest()
            .map_or(self.start(), |(depth, _)| depth)
    }

    /// Returns the depth of the last block that a holder or a child run needs.
    pub(super) fn needed_depth(&self) -> u32 {
        let deepest_branch = self.children.deepest().map_or(0, |(depth, _)| depth);
        self.covered_depth().max(deepest_branch)
    }

    /// Returns the number of blocks by which the run can grow.
    pub(super) fn spare_capacity(&self) -> usize {
        let can_grow = !self.hashes.is_empty() && self.holders.len() <= GROWING_HOLDERS_MAX;
        if can_grow {
            RUN_BLOCKS_MAX as usize - self.hashes.len()
        } else {
            0
        }
    }

    /// Returns the hash at a depth, if the run contains it.
    pub(super) fn hash(&self, depth: u32) -> Option<BlockHash> {
        (self.start() < depth && depth <= self.end())
            .then(|| self.hashes[(depth - self.start() - 1) as usize])
    }

    /// Returns the hashes after depth `depths.start`, up to and including depth `depths.end`.
    pub(super) fn slices(&self, depths: Range<u32>) -> impl Iterator<Item = &[BlockHash]> {
        let from = (depths.start - self.start()) as usize;
        let to = (depths.end - self.start()) as usize;
        self.hashes.slices(from..to)
    }

    /// Returns the number of anchors in this run, up to and including `depth`.
    pub(super) const fn anchor_count(&self, depth: u32) -> usize {
        (depth / ANCHOR_BLOCKS - self.start() / ANCHOR_BLOCKS) as usize
    }

    /// Returns the depth and path ID of the deepest anchor up to `depth` whose path ID is cached.
    pub(super) fn last_cached_path(&self, depth: u32) -> Option<(u32, PathId)> {
        let cached = &self.anchor_paths[..self.anchor_count(depth).min(self.anchor_paths.len())];
        let cached_depth = anchor_depth(self.start()) + cached.len() as u32 * ANCHOR_BLOCKS;
        Some((cached_depth, *cached.last()?))
    }

    /// Returns the depth and hash of each block deeper than `after` that belongs in the chain store's directory: the
    /// blocks before the run's first anchor, and all anchors.
    pub(super) fn indexed_blocks(&self, after: u32) -> impl Iterator<Item = (u32, BlockHash)> + '_ {
        let before_first_anchor = after + 1..anchor_depth(self.start()) + ANCHOR_BLOCKS;
        let anchors = (anchor_depth(after) + ANCHOR_BLOCKS..).step_by(ANCHOR_BLOCKS as usize);
        before_first_anchor
            .chain(anchors)
            .map_while(|depth| Some((depth, self.hash(depth)?)))
    }
}

/// A run's dependents, sorted by the depth up to which each one needs the run. Most runs have only one, but
/// a system prompt can have thousands.
#[derive(Clone, Debug)]
pub(super) enum Dependents<T> {
    Few(SmallVec<[(u32, T); 2]>),
    Many(BTreeSet<(u32, T)>),
}

impl<T> Default for Dependents<T> {
    fn default() -> Self {
        Self::Few(SmallVec::new())
    }
}

impl<T: Copy + Ord> Dependents<T> {
    pub(super) fn insert(&mut self, depth: u32, dependent: T) {
        let new = (depth, dependent);
        match self {
            Self::Few(few) if few.len() < FEW_DEPENDENTS_MAX => {
                few.insert(few.partition_point(|old| *old < new), new)
            }
            Self::Few(few) => *self = Self::Many(few.iter().copied().chain([new]).collect()),
            Self::Many(many) => _ = many.insert(new),
        }
    }

    pub(super) fn remove(&mut self, depth: u32, dependent: T) {
        match self {
            Self::Few(few) => few.retain(|old| *old != (depth, dependent)),
            Self::Many(many) => _ = many.remove(&(depth, dependent)),
        }
    }

    pub(super) fn deepest(&self) -> Option<(u32, T)> {
        match self {
            Self::Few(few) => few.last().copied(),
            Self::Many(many) => many.last().copied(),
        }
    }

    pub(super) fn len(&self) -> usize {
        match self {
            Self::Few(few) => few.len(),
            Self::Many(many) => many.len(),
        }
    }

    pub(super) fn to_vec(&self) -> Vec<(u32, T)> {
        match self {
            Self::Few(few) => few.to_vec(),
            Self::Many(many) => many.iter().copied().collect(),
        }
    }
}
