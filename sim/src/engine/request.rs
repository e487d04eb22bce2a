//! A request of an engine and its blocks in each attention group, like vLLM's [`KVCacheManager`].
//!
//! Not here: the schedule (`batch`), the rules of the groups (`group`, `hit`).
//!
//! [`KVCacheManager`]: https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/v1/core/kv_cache_manager.py

use std::ops::Range;
use std::sync::Arc;

use covey_crdt::lane::Tier;

use super::config::EngineConfig;
use super::content::{BlockContent, Job};
use super::group::Group;
use super::hit::Hit;
use super::offload::HostPool;
use super::pool::{BlockId, BlockPool};

/// ID of a request. The caller selects it. All requests in an engine have different IDs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

#[derive(Clone, Debug)]
pub(super) struct Request {
    pub(super) job: Job,
    chain: Vec<Arc<BlockContent>>,
    block_tokens: u32,
    groups: Vec<Group>,
    /// One table for each group while the request runs.
    tables: Vec<Table>,
    /// The prefix that was reused at the last admission.
    pub(super) hit: Hit,
    /// Number of blocks of the prompt that were offered to host memory.
    offloaded_blocks: u32,
    /// Number of tokens with KV.
    pub(super) computed: u32,
    /// Number of generated tokens.
    pub(super) emitted: u32,
    /// Whether the request was admitted before. Only the first admission counts in the statistics.
    pub(super) admitted: bool,
}

/// The blocks of a request in one group.
#[derive(Clone, Debug)]
struct Table {
    /// Blocks by their number in the request. `None` where the group needs none, like vLLM's null block.
    blocks: Vec<Option<BlockId>>,
    /// Number of blocks at the start that were released or never allocated.
    skipped: usize,
    /// Number of blocks at the start that were reused or offered to the cache.
    cached: usize,
}

/// The number of a group and the number of a block in a request.
type Slot = (usize, usize);

impl Request {
    pub(super) fn new(job: Job, config: &EngineConfig) -> Self {
        Self {
            chain: job.chain(config.block_tokens),
            job,
            block_tokens: config.block_tokens,
            groups: config.groups.clone(),
            tables: Vec::new(),
            hit: Hit::default(),
            offloaded_blocks: 0,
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

    /// Returns the blocks that the request holds.
    pub(super) fn blocks(&self) -> impl Iterator<Item = BlockId> + '_ {
        self.tables
            .iter()
            .flat_map(|table| table.blocks.iter().flatten().copied())
    }

    /// Returns the lengths in blocks of the prefixes that stay reusable in all groups: the one that a repeated prompt reuses, and the one
    /// that the prompt shares with an earlier prompt if some group has missed it.
    fn retained_prefixes(&self) -> [u32; 2] {
        let is_missed = self.hit.shared_tokens > self.hit.device_tokens;
        let shared_tokens = if is_missed { self.hit.shared_tokens } else { 0 };
        [self.job.prompt_tokens() - 1, shared_tokens].map(|tokens| tokens / self.block_tokens)
    }

    /// Returns a block if the request has it and its group retains it for later requests.
    fn retained(&self, (number, index): Slot) -> Option<BlockId> {
        let group = self.groups[number];
        let needs = |prefix| group.needs(index as u32, prefix, self.block_tokens);
        self.tables[number].blocks[index]
            .filter(|_| group == Group::Full || self.retained_prefixes().into_iter().any(needs))
    }

    /// Returns the number of tokens of the next prefill step, at most `budget`.
    pub(super) fn chunk(&self, budget: u32) -> u32 {
        let (start, block) = (self.computed, self.block_tokens);
        let mut end = start + self.missing().min(budget);
        if self.groups.contains(&Group::Recurrent) {
            // A state exists only where a step ends. So steps end at the ends of blocks, and at each state that is retained. See
            // `_mamba_block_aligned_split` in https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/v1/core/sched/scheduler.py.
            if end < self.tokens() && end / block > start / block {
                end -= end % block;
            }
            let [_, shared] = self.retained_prefixes();
            let stops = [start.div_ceil(block), (self.tokens() - 1) / block, shared];
            let stops = stops.into_iter().map(|blocks| blocks * block);
            end = stops.filter(|stop| *stop > start).fold(end, u32::min);
        }
        end - start
    }

    /// Reuses the cached prefix and allocates the blocks of the first step. Returns the tokens of this step, at most `budget`. If not
    /// enough blocks are free, the pool does not change and the result is `None`.
    pub(super) fn admit(
        &mut self,
        pool: &mut BlockPool,
        host: &HostPool,
        budget: u32,
    ) -> Option<u32> {
        let holds = |tier, group, index: u32| {
            let key = self.chain[index as usize].key;
            match tier {
                Tier::Device => pool.find(group, key).is_some(),
                Tier::Host => host.contains(group, key),
                Tier::Storage => false,
            }
        };
        self.hit = Hit::find(&self.groups, self.block_tokens, self.tokens(), &holds);
        // After a preemption, the received blocks are lost.
        let received = if self.admitted {
            0
        } else {
            self.job.received_tokens()
        };
        self.computed = self.hit.tokens().max(received).min(self.tokens() - 1);
        self.tables = (0..self.groups.len())
            .map(|number| self.reused(pool, number))
            .collect();
        let tokens = self.chunk(budget);
        let hits: Vec<_> = self.blocks().collect();
        if !self.allocate(pool, &hits, tokens) {
            self.tables.clear();
            self.computed = 0;
            return None;
        }
        if self.hit.host_tokens > 0 {
            // Loaded blocks are reported before the computed ones, in separate events.
            self.cache(pool, self.hit.tokens());
        }
        Some(tokens)
    }

    /// Returns the table of a group with the blocks on the device that the request reuses.
    fn reused(&self, pool: &BlockPool, number: usize) -> Table {
        let skipped = self.groups[number].skipped_blocks(self.computed, self.block_tokens) as usize;
        let hits = skipped..(self.hit.device_tokens / self.block_tokens) as usize;
        let mut blocks = vec![None; skipped];
        blocks.extend(hits.map(|index| {
            let block = pool.find(number as u32, self.chain[index].key);
            Some(block.expect("a hit has the blocks that its groups need"))
        }));
        Table {
            cached: blocks.len(),
            blocks,
            skipped,
        }
    }

    /// Releases the blocks that are no longer needed, and allocates those for the next `tokens` tokens. Returns `false` if not enough
    /// blocks are free.
    pub(super) fn grow(&mut self, pool: &mut BlockPool, tokens: u32) -> bool {
        for (group, table) in self.groups.iter().zip(&mut self.tables) {
            let skipped = group.skipped_blocks(self.computed, self.block_tokens) as usize;
            let blocks = table.blocks[table.skipped..skipped].iter_mut();
            pool.release(&blocks.filter_map(Option::take).collect::<Vec<_>>());
            table.skipped = skipped;
        }
        self.allocate(pool, &[], tokens)
    }

    fn allocate(&mut self, pool: &mut BlockPool, hits: &[BlockId], tokens: u32) -> bool {
        let blocks_of = |tokens: u32| tokens.div_ceil(self.block_tokens) as usize;
        let (start, end) = (blocks_of(self.computed), blocks_of(self.computed + tokens));
        let mut slots: Vec<Slot> = Vec::new();
        for (number, (group, table)) in self.groups.iter().zip(&self.tables).enumerate() {
            let wanted = match group {
                // The whole prompt gets its blocks at once, so that a prefill is not preempted by itself.
                Group::Full => table.blocks.len()..blocks_of(self.tokens()),
                Group::Sliding { .. } | Group::Recurrent => table.blocks.len()..end,
            };
            // A recurrent group has only the states before and after the step.
            let is_needed =
                |index: &usize| *group != Group::Recurrent || [start, end].contains(&(index + 1));
            slots.extend(wanted.filter(is_needed).map(|index| (number, index)));
        }
        let Some(blocks) = pool.acquire(hits, slots.len() as u32) else {
            return false;
        };
        for ((number, index), block) in slots.into_iter().zip(&blocks[hits.len()..]) {
            let table = &mut self.tables[number].blocks;
            table.resize(index, None);
            table.push(Some(*block));
        }
        true
    }

    /// Stores the blocks that are full when the next `tokens` tokens are computed. As in vLLM, this happens at the start of the step.
    pub(super) fn fill(&mut self, pool: &mut BlockPool, host: &mut HostPool, tokens: u32) {
        self.cache(pool, self.computed + tokens);
        if !host.is_enabled() {
            return;
        }
        // By default, vLLM offloads only prompts (`offload_prompt_only`).
        let full = (self.computed + tokens).min(self.job.prompt_tokens()) / self.block_tokens;
        let blocks = self
            .slots(self.offloaded_blocks as usize..full as usize)
            .filter(|slot| self.retained(*slot).is_some())
            .map(|(number, index)| (number as u32, Arc::clone(&self.chain[index])));
        // Without room, the next step tries again.
        if host.store(blocks.collect()) {
            self.offloaded_blocks = full;
        }
    }

    /// Offers the full blocks of the first `tokens` tokens to the cache.
    fn cache(&mut self, pool: &mut BlockPool, tokens: u32) {
        let full = self.chain.len().min((tokens / self.block_tokens) as usize);
        for number in 0..self.tables.len() {
            let fresh = self.tables[number].cached..full;
            if !fresh.is_empty() {
                let blocks = fresh.clone().map(|index| self.retained((number, index)));
                let blocks: Vec<_> = blocks.collect();
                pool.cache(number as u32, &blocks, &self.chain[fresh]);
                self.tables[number].cached = full;
            }
        }
    }

    /// Returns the slots of all groups in a range of blocks, in the order of the blocks.
    fn slots(&self, blocks: Range<usize>) -> impl DoubleEndedIterator<Item = Slot> + use<> {
        let groups = self.groups.len();
        blocks.flat_map(move |index| (0..groups).map(move |number| (number, index)))
    }

    /// Releases all blocks. In both tiers, the end of the request is evicted before its start.
    pub(super) fn release(&mut self, pool: &mut BlockPool, host: &mut HostPool) {
        for (number, index) in self.slots(0..self.offloaded_blocks as usize).rev() {
            let group = self.groups[number];
            let [repeated, shared] = self.retained_prefixes();
            let prefixes = [repeated, shared, self.hit.tokens() / self.block_tokens];
            let needs = |prefix| group.needs(index as u32, prefix, self.block_tokens);
            if group == Group::Full || prefixes.into_iter().any(needs) {
                host.touch(number as u32, self.chain[index].key);
            }
        }
        for table in self.tables.drain(..) {
            pool.release(&table.blocks.into_iter().flatten().collect::<Vec<_>>());
        }
        (self.offloaded_blocks, self.computed) = (0, 0);
    }
}
