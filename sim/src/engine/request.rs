//! A request of an engine and its blocks.
//!
//! Not here: the schedule (`batch`).

use std::sync::Arc;

use super::content::{BlockContent, Job};
use super::pool::{BlockId, BlockPool};

/// ID of a request. The caller selects it. All requests in an engine have different IDs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

#[derive(Clone, Debug)]
pub(super) struct Request {
    pub(super) job: Job,
    chain: Vec<Arc<BlockContent>>,
    block_tokens: u32,
    /// Allocated blocks, root first. The first `cached_blocks` of them have content.
    pub(super) blocks: Vec<BlockId>,
    cached_blocks: u32,
    /// Number of tokens with KV.
    pub(super) computed: u32,
    /// Number of generated tokens.
    pub(super) emitted: u32,
    /// Whether the request was admitted before. Only the first admission counts in the statistics.
    pub(super) admitted: bool,
}

impl Request {
    pub(super) fn new(job: Job, block_tokens: u32) -> Self {
        let chain = job.chain(block_tokens);
        let blocks = Vec::new();
        Self {
            job,
            chain,
            block_tokens,
            blocks,
            cached_blocks: 0,
            computed: 0,
            emitted: 0,
            admitted: false,
        }
    }

    /// Returns the number of prompt tokens and generated tokens.
    const fn tokens(&self) -> u32 {
        self.job.prompt_tokens() + self.emitted
    }

    /// Returns the number of tokens without KV.
    pub(super) const fn missing(&self) -> u32 {
        self.tokens() - self.computed
    }

    /// Returns whether the next step is a decode step. All others are prefill.
    pub(super) const fn decodes(&self) -> bool {
        self.emitted > 0 && self.missing() == 1
    }

    /// Returns the number of additional blocks that the next `tokens` tokens need.
    pub(super) fn blocks_short(&self, tokens: u32) -> u32 {
        (self.computed + tokens)
            .div_ceil(self.block_tokens)
            .saturating_sub(self.blocks.len() as u32)
    }

    /// Allocates blocks for all tokens, including the cached prefix. The last token is always computed, because its output is needed. If not
    /// enough blocks are free, nothing changes and the result is `false`.
    pub(super) fn admit(&mut self, pool: &mut BlockPool) -> bool {
        let hits = pool.lookup(&self.chain, (self.tokens() - 1) / self.block_tokens);
        let hit_blocks = hits.len() as u32;
        let Some(blocks) = pool.acquire(
            &hits,
            self.tokens().div_ceil(self.block_tokens) - hit_blocks,
        ) else {
            return false;
        };
        // After a preemption, the received blocks are lost.
        let received = if self.admitted {
            0
        } else {
            self.job.received_tokens()
        };
        (self.blocks, self.cached_blocks) = (blocks, hit_blocks);
        self.computed = (hit_blocks * self.block_tokens).max(received);
        true
    }

    /// Stores the blocks that are full when the next `tokens` tokens are computed. As in vLLM, this happens at the start of the step.
    pub(super) fn fill(&mut self, pool: &mut BlockPool, tokens: u32) {
        let full = ((self.computed + tokens) / self.block_tokens) as usize;
        let fresh = self.cached_blocks as usize..full.min(self.chain.len());
        if !fresh.is_empty() {
            self.cached_blocks = fresh.end as u32;
            pool.cache(&self.blocks[fresh.clone()], &self.chain[fresh]);
        }
    }

    /// Releases all blocks.
    pub(super) fn release(&mut self, pool: &mut BlockPool) {
        pool.release(&self.blocks);
        self.blocks.clear();
        (self.cached_blocks, self.computed) = (0, 0);
    }
}
