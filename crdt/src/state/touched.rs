//! [`Touched`]: a placement as a replica has applied it, for statistics of the traffic.
//!
//! It is local and derived. Only ops of logs are reported: state from a repair shows what is cached, and not what was
//! requested.

use std::ops::Range;
use std::sync::Arc;

use smallvec::SmallVec;

use super::hashes::Hashes;
use crate::hash::BlockHash;
use crate::id::WorkerId;
use crate::keyspace::Keyspace;
use crate::op::Touch;

/// A placement with its chain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Touched {
    /// The worker that has computed the chain.
    pub worker: WorkerId,
    /// Keyspace of the block hashes.
    pub keyspace: Arc<Keyspace>,
    /// See [`Touch::prompt_blocks`].
    pub prompt_blocks: u32,
    /// Number of leading blocks that the worker had before, by its placements.
    pub held_blocks: u32,
    /// The runs of the chain, deepest first, with the depths that it uses of each. They share the memory of the chain
    /// store.
    runs: SmallVec<[(Range<u32>, Hashes); 4]>,
}

impl Touched {
    pub(super) fn new(
        touch: &Touch,
        runs: impl Iterator<Item = (Range<u32>, Hashes)>,
        held_blocks: u32,
    ) -> Self {
        Self {
            worker: touch.worker.clone(),
            keyspace: Arc::clone(&touch.keyspace),
            prompt_blocks: touch.prompt_blocks,
            held_blocks,
            runs: runs.collect(),
        }
    }

    /// Returns the number of blocks of the chain.
    #[must_use]
    pub fn blocks(&self) -> u32 {
        self.runs.first().map_or(0, |(depths, _)| depths.end)
    }

    /// Returns the hash of the block at a depth, from 1.
    #[must_use]
    pub fn hash(&self, depth: u32) -> Option<BlockHash> {
        let (depths, hashes) = self.runs.iter().find(|(depths, _)| depths.start < depth)?;
        (depth <= depths.end).then(|| hashes[(depth - depths.start - 1) as usize])
    }

    /// Returns the hashes after the depth `depths.start` and up to the depth `depths.end`, in slices. The deepest slice
    /// is the first. Each has the depth before its first block.
    pub fn slices(&self, depths: Range<u32>) -> impl Iterator<Item = (u32, &[BlockHash])> {
        self.runs.iter().flat_map(move |(run, hashes)| {
            let from = depths.start.clamp(run.start, run.end) - run.start;
            let to = depths.end.clamp(run.start, run.end) - run.start;
            let slices = hashes.slices_backwards(from as usize..to as usize);
            slices.map(move |(nth, slice)| (run.start + nth as u32, slice))
        })
    }
}
