//! One run of the chain store, and the holders and runs that use it.

use std::collections::BTreeSet;
use std::ops::Range;

use smallvec::SmallVec;

use super::Hashes;
use crate::change::HolderSlot;
use crate::hash::{BlockHash, PathId};
use crate::limits::{ANCHOR_BLOCKS, RUN_BLOCKS_MAX};
use crate::state::address::{BlockRef, RunId, anchor_depth};

/// Number of holders up to which a run grows. A run with more is a common prefix. Most prompts leave it at its end,
/// which a lookup finds without a search.
const GROWING_HOLDERS_MAX: usize = 16;
/// Number of users from which a tree is faster than a sorted list.
const LISTED_USERS_MAX: usize = 32;

/// Blocks that follow each other in a chain. A free run has none.
#[derive(Clone, Debug, Default)]
pub(super) struct Run {
    /// The block before the first one.
    pub(super) parent: BlockRef,
    pub(super) hashes: Hashes,
    /// Path ids of its first anchors. Only placements need them.
    pub(super) paths: Vec<PathId>,
    pub(super) holders: Users<HolderSlot>,
    pub(super) children: Users<RunId>,
    /// Number of references from outside the replica. While there are any, the run is neither cut nor merged into its
    /// parent.
    pub(super) pins: u32,
    /// Number of blocks with which the run counts in the queue of unused blocks; 0 if it is not in the queue.
    pub(super) unused: u32,
    /// Whether the next compaction examines the run.
    pub(super) is_due: bool,
    /// Whether it has lost coverage or a reference since the last compaction.
    pub(super) has_lost: bool,
}

impl Run {
    /// Returns the depth before the first block.
    pub(super) const fn start(&self) -> u32 {
        self.parent.depth
    }

    /// Returns the depth of the last block.
    pub(super) fn end(&self) -> u32 {
        self.start() + self.hashes.len() as u32
    }

    /// Returns the depth of the last block that has a holder.
    pub(super) fn covered(&self) -> u32 {
        self.holders
            .deepest()
            .map_or(self.start(), |(depth, _)| depth)
    }

    /// Returns the number of blocks by which the run can grow.
    pub(super) fn room(&self) -> usize {
        let grows = !self.hashes.is_empty() && self.holders.len() <= GROWING_HOLDERS_MAX;
        if grows {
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

    /// Returns the hashes after the depth `depths.start`, up to the depth `depths.end`.
    pub(super) fn slices(&self, depths: Range<u32>) -> impl Iterator<Item = &[BlockHash]> {
        self.hashes
            .slices((depths.start - self.start()) as usize..(depths.end - self.start()) as usize)
    }

    /// Returns the number of its anchors up to a depth.
    pub(super) const fn anchors(&self, depth: u32) -> usize {
        (depth / ANCHOR_BLOCKS - self.start() / ANCHOR_BLOCKS) as usize
    }

    /// Returns depth and path id of the last anchor up to `depth` that has one.
    pub(super) fn last_path(&self, depth: u32) -> Option<(u32, PathId)> {
        let known = &self.paths[..self.anchors(depth).min(self.paths.len())];
        Some((
            anchor_depth(self.start()) + known.len() as u32 * ANCHOR_BLOCKS,
            *known.last()?,
        ))
    }

    /// Returns depth and hash of the blocks deeper than `after` that the directory lists.
    pub(super) fn listed(&self, after: u32) -> impl Iterator<Item = (u32, BlockHash)> + '_ {
        let head = after + 1..anchor_depth(self.start()) + ANCHOR_BLOCKS;
        let anchors = (anchor_depth(after) + ANCHOR_BLOCKS..).step_by(ANCHOR_BLOCKS as usize);
        head.chain(anchors)
            .map_while(|depth| Some((depth, self.hash(depth)?)))
    }
}

/// Users of a run, each with the depth up to which it needs the run. Most runs have one, and a system prompt has
/// thousands.
#[derive(Clone, Debug)]
pub(super) enum Users<T> {
    Few(SmallVec<[(u32, T); 2]>),
    Many(BTreeSet<(u32, T)>),
}

impl<T> Default for Users<T> {
    fn default() -> Self {
        Self::Few(SmallVec::new())
    }
}

impl<T: Copy + Ord> Users<T> {
    pub(super) fn insert(&mut self, depth: u32, user: T) {
        let new = (depth, user);
        match self {
            Self::Few(few) if few.len() < LISTED_USERS_MAX => {
                few.insert(few.partition_point(|old| *old < new), new)
            }
            Self::Few(few) => *self = Self::Many(few.iter().copied().chain([new]).collect()),
            Self::Many(many) => _ = many.insert(new),
        }
    }

    pub(super) fn remove(&mut self, depth: u32, user: T) {
        match self {
            Self::Few(few) => few.retain(|old| *old != (depth, user)),
            Self::Many(many) => _ = many.remove(&(depth, user)),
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
