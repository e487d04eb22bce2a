//! A request of an engine and its blocks in each attention group, like vLLM's [`KVCacheManager`].
//!
//! [`KVCacheManager`]: https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/v1/core/kv_cache_manager.py

use std::ops::Range;

use covey_crdt::lane::Tier;

use super::config::EngineConfig;
use super::content::BlockKey;
use super::group::Group;
use super::hit::Hit;
use super::job::{Chain, Job};
use super::offload::HostPool;
use super::pool::{BlockId, BlockPool};
use super::upcoming::Upcoming;

/// ID of a request. The caller selects it. All requests in an engine have different IDs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

/// A request inside the engine: its progress and its blocks.
#[derive(Clone, Debug)]
pub(crate) struct Sequence {
    pub(crate) id: RequestId,
    pub(crate) job: Job,
    chain: Chain,
    block_tokens: u32,
    /// Most tokens that get blocks, a multiple of `block_tokens`. Later tokens do not fit into the cache.
    held_tokens_max: u32,
    groups: Vec<Group>,
    /// One table for each group while the request runs.
    tables: Vec<Table>,
    /// The prefix that was reused at the last admission.
    pub(crate) hit: Hit,
    /// Number of blocks of the prompt that were offered to host memory.
    offloaded_blocks: u32,
    /// Blocks of which [`Upcoming`] has those that their groups retain.
    upcoming: Range<u32>,
    /// While fewer tokens are computed, a decode step changes no block.
    quiet_until: u32,
    /// Number of tokens with KV.
    pub(crate) computed: u32,
    /// Number of tokens that the current step computes.
    pub(crate) scheduled: u32,
    /// The request's part of the engine's queued tokens.
    pub(crate) queued: u32,
    /// Number of generated tokens.
    pub(crate) emitted: u32,
    /// Whether the request was admitted before. Only the first admission counts in the statistics.
    pub(crate) admitted: bool,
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

impl Sequence {
    pub(crate) fn new(id: RequestId, job: Job, config: &EngineConfig, tokens_max: u64) -> Self {
        Self {
            id,
            chain: job.blocks(config.block_tokens),
            held_tokens_max: u32::try_from(tokens_max).unwrap_or(u32::MAX),
            job,
            block_tokens: config.block_tokens,
            groups: config.groups.clone(),
            tables: Vec::new(),
            hit: Hit::default(),
            offloaded_blocks: 0,
            upcoming: 0..0,
            quiet_until: 0,
            computed: 0,
            scheduled: 0,
            queued: 0,
            emitted: 0,
            admitted: false,
        }
    }

    /// Returns the number of prompt tokens and generated tokens.
    pub(crate) const fn tokens(&self) -> u32 {
        self.job.prompt_tokens() + self.emitted
    }

    pub(crate) const fn chain(&self) -> &Chain {
        &self.chain
    }

    /// Returns how many of the first `tokens` tokens get blocks.
    fn held(&self, tokens: u32) -> u32 {
        tokens.min(self.held_tokens_max)
    }

    /// Returns the number of tokens without KV.
    pub(crate) const fn missing(&self) -> u32 {
        self.tokens() - self.computed
    }

    /// Returns whether the next step is a decode step. All others are prefill.
    pub(crate) const fn decodes(&self) -> bool {
        self.emitted > 0 && self.missing() == 1
    }

    /// Returns whether the next step is a decode step that allocates, fills and releases no block.
    pub(crate) const fn is_quiet(&self) -> bool {
        self.computed < self.quiet_until && self.decodes()
    }

    /// Announces the blocks within a range of tokens, which the request is going to store.
    pub(crate) fn announce(&mut self, upcoming: &mut Upcoming, tokens: Range<u32>) {
        self.upcoming = tokens.start / self.block_tokens..self.held(tokens.end) / self.block_tokens;
        upcoming.add(self.announced());
    }

    /// Withdraws the announcement, if there is one.
    pub(crate) fn withdraw(&mut self, upcoming: &mut Upcoming) {
        upcoming.remove(self.announced());
        self.upcoming = 0..0;
    }

    fn announced(&self) -> impl Iterator<Item = (u32, BlockKey)> + '_ {
        let [repeated, _] = self.retained_prefixes();
        let is_retained = move |&(number, index): &Slot| {
            let group = self.groups[number];
            group == Group::Full || group.needs(index as u32, repeated, self.block_tokens)
        };
        self.slots(self.upcoming.start as usize..self.upcoming.end as usize)
            .filter(is_retained)
            .map(|(number, index)| (number as u32, self.chain.key(index)))
    }

    /// Returns the blocks that the request holds.
    pub(crate) fn blocks(&self) -> impl Iterator<Item = BlockId> + '_ {
        self.tables
            .iter()
            .flat_map(|table| table.blocks.iter().flatten().copied())
    }

    /// Returns the lengths in blocks of the prefixes that stay reusable in all groups: the one that a repeated prompt
    /// reuses, and the one that the prompt shares with an earlier prompt if some group has missed it.
    fn retained_prefixes(&self) -> [u32; 2] {
        let is_missed = self.hit.shared_tokens > self.hit.device_tokens;
        let shared_tokens = if is_missed { self.hit.shared_tokens } else { 0 };
        let repeated_tokens = self.held(self.job.prompt_tokens() - 1);
        [repeated_tokens, shared_tokens].map(|tokens| tokens / self.block_tokens)
    }

    /// Returns a block if the request has it and its group retains it for later requests.
    fn retained(&self, (number, index): Slot) -> Option<BlockId> {
        let group = self.groups[number];
        let needs = |prefix| group.needs(index as u32, prefix, self.block_tokens);
        self.tables[number].blocks[index]
            .filter(|_| group == Group::Full || self.retained_prefixes().into_iter().any(needs))
    }

    /// Returns the number of tokens of the next prefill step, at most `budget`.
    pub(crate) fn chunk(&self, budget: u32) -> u32 {
        let (start, block) = (self.computed, self.block_tokens);
        let mut end = start + self.missing().min(budget);
        if self.groups.contains(&Group::Recurrent) {
            // A state exists only where a step ends. So steps end at the ends of blocks, and at each state that is
            // retained. See `_mamba_block_aligned_split` in
            // https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/v1/core/sched/scheduler.py.
            if end < self.tokens() && end / block > start / block {
                end -= end % block;
            }
            let [_, shared] = self.retained_prefixes();
            let last = self.held(self.tokens() - 1) / block;
            let stops = [start.div_ceil(block), last, shared];
            let stops = stops.into_iter().map(|blocks| blocks * block);
            end = stops.filter(|stop| *stop > start).fold(end, u32::min);
        }
        end - start
    }

    /// Reuses the cached prefix and allocates the blocks of the first step. Returns the tokens of this step, at most
    /// `budget`. If not enough blocks are free, the pool does not change and the error is the number of missing blocks.
    pub(crate) fn admit(
        &mut self,
        pool: &mut BlockPool,
        host: &HostPool,
        budget: u32,
    ) -> Result<u32, u32> {
        let holds = |tier, group, index: u32| {
            let key = self.chain.key(index as usize);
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
        if let Err(shortage) = self.allocate(pool, &hits, tokens) {
            self.tables.clear();
            self.computed = 0;
            return Err(shortage);
        }
        if self.hit.host_tokens > 0 {
            // Loaded blocks are reported before the computed ones, in separate events.
            self.cache(pool, self.hit.tokens());
        }
        Ok(tokens)
    }

    /// Returns the table of a group with the blocks on the device that the request reuses.
    fn reused(&self, pool: &BlockPool, number: usize) -> Table {
        let computed = self.held(self.computed);
        let skipped = self.groups[number].skipped_blocks(computed, self.block_tokens) as usize;
        let hits = skipped..(self.hit.device_tokens / self.block_tokens) as usize;
        let mut blocks = vec![None; skipped];
        blocks.extend(hits.map(|index| {
            let block = pool.find(number as u32, self.chain.key(index));
            Some(block.expect("a hit has the blocks that its groups need"))
        }));
        Table {
            cached: blocks.len(),
            blocks,
            skipped,
        }
    }

    /// Releases the blocks that are no longer needed, and allocates those for the next `tokens` tokens. Returns `false`
    /// if not enough blocks are free.
    pub(crate) fn grow(&mut self, pool: &mut BlockPool, tokens: u32) -> bool {
        let computed = self.held(self.computed);
        for (group, table) in self.groups.iter().zip(&mut self.tables) {
            let skipped = group.skipped_blocks(computed, self.block_tokens) as usize;
            let blocks = table.blocks[table.skipped..skipped].iter_mut();
            pool.release(&blocks.filter_map(Option::take).collect::<Vec<_>>());
            table.skipped = skipped;
        }
        self.allocate(pool, &[], tokens).is_ok()
    }

    /// The error is the number of missing blocks.
    fn allocate(&mut self, pool: &mut BlockPool, hits: &[BlockId], tokens: u32) -> Result<(), u32> {
        let blocks_of = |tokens: u32| self.held(tokens).div_ceil(self.block_tokens) as usize;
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
            return Err(pool.shortage(hits, slots.len() as u32));
        };
        for ((number, index), block) in slots.into_iter().zip(&blocks[hits.len()..]) {
            let table = &mut self.tables[number].blocks;
            table.resize(index, None);
            table.push(Some(*block));
        }
        Ok(())
    }

    /// Stores the blocks that are full when the next `tokens` tokens are computed. As in vLLM, this happens at the
    /// start of the step.
    pub(crate) fn fill(&mut self, pool: &mut BlockPool, host: &mut HostPool, tokens: u32) {
        self.cache(pool, self.computed + tokens);
        let is_offloaded = !host.is_enabled() || self.offload(host, self.computed + tokens);
        // After a longer step, windows have blocks to release.
        self.quiet_until = if tokens == 1 && is_offloaded {
            self.next_change(self.computed + 1)
        } else {
            0
        };
    }

    /// Returns the first number of computed tokens, from `computed` on, at which a decode step changes a block.
    fn next_change(&self, computed: u32) -> u32 {
        let block = self.block_tokens;
        let releases = self.groups.iter().filter_map(|group| match group {
            Group::Full => None,
            Group::Sliding { window_tokens } => Some(window_tokens - 1),
            Group::Recurrent => Some(1),
        });
        // The first token of a block allocates it, and the last one fills it.
        let offsets = releases.chain([0, block - 1]);
        let distances = offsets.map(|offset| (offset % block + block - computed % block) % block);
        computed + distances.min().unwrap_or(0)
    }

    /// Offers the full blocks of the first `tokens` tokens to host memory. If it has no room, the result is `false`,
    /// and the next step tries again.
    fn offload(&mut self, host: &mut HostPool, tokens: u32) -> bool {
        // By default, vLLM offloads only prompts (`offload_prompt_only`).
        let full = self.held(tokens.min(self.job.prompt_tokens())) / self.block_tokens;
        let blocks = self
            .slots(self.offloaded_blocks as usize..full as usize)
            .filter(|slot| self.retained(*slot).is_some())
            .map(|(number, index)| (number as u32, self.chain.content(index)));
        let is_stored = host.store(blocks.collect());
        if is_stored {
            self.offloaded_blocks = full;
        }
        is_stored
    }

    /// Offers the full blocks of the first `tokens` tokens to the cache.
    fn cache(&mut self, pool: &mut BlockPool, tokens: u32) {
        let full = (self.held(tokens) / self.block_tokens) as usize;
        for number in 0..self.tables.len() {
            let fresh = self.tables[number].cached..full;
            if !fresh.is_empty() {
                let block = |index| (self.retained((number, index)), self.chain.content(index));
                pool.cache(number as u32, fresh.map(block));
                self.tables[number].cached = full;
            }
        }
    }

    /// Generates the rest of the response, one block at a time. No other request may hold blocks.
    pub(crate) fn decode_rest(&mut self, pool: &mut BlockPool, host: &mut HostPool) {
        while self.emitted < self.job.output_tokens() {
            let room = self.block_tokens - self.computed % self.block_tokens;
            let tokens = room.min(self.job.output_tokens() - self.emitted);
            // A step needs all its input tokens, and generates one more.
            self.emitted += tokens - 1;
            assert!(self.grow(pool, tokens), "a request alone fits");
            self.fill(pool, host, tokens);
            self.computed += tokens;
            self.emitted += 1;
        }
    }

    /// Returns the slots of all groups in a range of blocks, in the order of the blocks.
    fn slots(&self, blocks: Range<usize>) -> impl DoubleEndedIterator<Item = Slot> + use<> {
        let groups = self.groups.len();
        blocks.flat_map(move |index| (0..groups).map(move |number| (number, index)))
    }

    /// Releases all blocks. In both tiers, the end of the request is evicted before its start.
    pub(crate) fn release(&mut self, pool: &mut BlockPool, host: &mut HostPool) {
        for (number, index) in self.slots(0..self.offloaded_blocks as usize).rev() {
            let group = self.groups[number];
            let [repeated, shared] = self.retained_prefixes();
            let prefixes = [repeated, shared, self.hit.tokens() / self.block_tokens];
            let needs = |prefix| group.needs(index as u32, prefix, self.block_tokens);
            if group == Group::Full || prefixes.into_iter().any(needs) {
                host.touch(number as u32, self.chain.key(index));
            }
        }
        for table in self.tables.drain(..) {
            pool.release(&table.blocks.into_iter().flatten().collect::<Vec<_>>());
        }
        (self.offloaded_blocks, self.computed, self.quiet_until) = (0, 0, 0);
    }
}
