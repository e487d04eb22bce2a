//! Chain content for peers: the hashes that a peer needs before it can apply a placement.
//!
//! Not here: the record of what each peer has (`covey-mesh`), bytes (`codec`).

use super::Chains;
use crate::hash::BlockHash;
use crate::state::address::{BlockRef, RunId, Tip};

/// Hashes that continue a chain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChainChunk {
    /// A chain that the receiver has.
    pub base: Tip,
    /// The hashes after it, from one run.
    pub hashes: Vec<BlockHash>,
}

impl ChainChunk {
    /// Returns the encoded size.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        Tip::BYTES + 2 + 8 * self.hashes.len()
    }
}

/// Chain content that a peer needs to resolve a tip.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MissingContent {
    /// The chunks, shallowest first, each with its last block.
    pub chunks: Vec<(BlockRef, ChainChunk)>,
    /// Whether the peer has the whole chain once it has stored the chunks.
    pub is_complete: bool,
}

impl Chains {
    /// Returns the last block of a chain that a peer has. `known` returns the depth up to which it has a run, or 0.
    #[must_use]
    pub fn last_known(&self, end: BlockRef, known: &dyn Fn(RunId) -> u32) -> BlockRef {
        let mut shared = self.ascend(end).map(|at| BlockRef {
            run: at.run,
            depth: at.depth.min(known(at.run)),
        });
        shared
            .find(|at| at.depth > self.start(at.run))
            .unwrap_or(BlockRef::ROOT)
    }

    /// Returns the content of a chain that a peer does not have: up to about `bytes_max`, but at least one chunk if any is missing.
    #[must_use]
    pub fn missing(
        &self,
        end: BlockRef,
        known: &dyn Fn(RunId) -> u32,
        bytes_max: usize,
    ) -> MissingContent {
        let mut base = self.last_known(end, known);
        let (mut chunks, mut left) = (Vec::new(), bytes_max);
        for (run, depths) in self.descend(base.depth, end) {
            let last = BlockRef {
                run,
                depth: depths.end,
            };
            let chunk = ChainChunk {
                base: self.tip(base),
                hashes: self.since(base.depth, last),
            };
            if chunk.bytes() > left && !chunks.is_empty() {
                return MissingContent {
                    chunks,
                    is_complete: false,
                };
            }
            left = left.saturating_sub(chunk.bytes());
            chunks.push((last, chunk));
            base = last;
        }
        MissingContent {
            chunks,
            is_complete: true,
        }
    }
}
