//! [`AppliedPlacement`]: a local notification that a prompt was placed on a worker, used for traffic statistics.
//!
//! Only ops from gateway logs produce this notification. State that arrives through anti-entropy repair does not,
//! because it shows what is cached rather than what was requested.

use std::ops::Range;
use std::sync::Arc;

use smallvec::SmallVec;

use super::hashes::Hashes;
use crate::hash::BlockHash;
use crate::id::WorkerId;
use crate::keyspace::Keyspace;
use crate::op::Placement;

/// An applied placement, together with its chain of block hashes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppliedPlacement {
    /// The worker that computed the chain.
    pub worker: WorkerId,
    /// Keyspace of the block hashes.
    pub keyspace: Arc<Keyspace>,
    /// See [`Placement::prompt_blocks`].
    pub prompt_blocks: u32,
    /// How many leading blocks the worker already had, according to earlier placements.
    pub held_blocks: u32,
    /// The runs that make up the chain, deepest first, each with the depth range that the chain uses. The hashes are
    /// shared with the chain store, not copied.
    runs: SmallVec<[(Range<u32>, Hashes); 4]>,
}

impl AppliedPlacement {
    pub(super) fn new(
        placement: &Placement,
        runs: impl Iterator<Item = (Range<u32>, Hashes)>,
        held_blocks: u32,
    ) -> Self {
        Self {
            worker: placement.worker.clone(),
            keyspace: Arc::clone(&placement.keyspace),
            prompt_blocks: placement.prompt_blocks,
            held_blocks,
            runs: runs.collect(),
        }
    }

    /// Returns the chain's length in blocks.
    #[must_use]
    pub fn blocks(&self) -> u32 {
        self.runs.first().map_or(0, |(depths, _)| depths.end)
    }

    /// Returns the hash of the block at `depth`, counted from 1, or `None` if the chain has no such block.
    #[must_use]
    #[inline]
    pub fn hash(&self, depth: u32) -> Option<BlockHash> {
        let (depths, hashes) = self.runs.iter().find(|(depths, _)| depths.start < depth)?;
        (depth <= depths.end).then(|| hashes[(depth - depths.start - 1) as usize])
    }

    /// Returns the hashes after depth `depths.start`, up to and including depth `depths.end`. They come in slices,
    /// deepest first, each paired with the depth that precedes its first block.
    pub fn slices(&self, depths: Range<u32>) -> impl Iterator<Item = (u32, &[BlockHash])> {
        self.runs.iter().flat_map(move |(run, hashes)| {
            let from = depths.start.clamp(run.start, run.end) - run.start;
            let to = depths.end.clamp(run.start, run.end) - run.start;
            let slices = hashes.slices_backwards(from as usize..to as usize);
            slices.map(move |(offset, slice)| (run.start + offset as u32, slice))
        })
    }
}
