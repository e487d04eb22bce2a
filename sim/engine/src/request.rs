//! [`Sequence`]: a request's progress and KV cache blocks inside the engine, modelled on vLLM's [`KVCacheManager`].
//!
//! A request has one block table per *attention group*, which is a set of model layers with the same kind of cache.
//! Full attention needs every block, a sliding window needs only the most recent blocks, and a recurrent layer needs
//! only its latest state.
//!
//! A group *retains* a block if it keeps the block in the prefix cache for later requests. Full attention retains every
//! block. The other kinds retain only what is needed to resume at two [`Checkpoints`].
//!
//! [`KVCacheManager`]: https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/v1/core/kv_cache_manager.py

use std::ops::Range;

use covey_crdt::lane::Tier;
use covey_crdt::time::MonoTime;

use super::config::EngineConfig;
use super::content::BlockKey;
use super::external_store::ExternalStore;
use super::group::Group;
use super::hit::Hit;
use super::job::{Chain, Job};
use super::offload::HostPool;
use super::pool::{BlockId, BlockPool};
use super::upcoming::UpcomingBlocks;

/// A request ID, chosen by the caller. Must be unique among the requests currently in an engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

/// A waiting or running request.
#[derive(Clone, Debug)]
pub(crate) struct Sequence {
    pub(crate) id: RequestId,
    pub(crate) job: Job,
    /// The prompt and the response, split into hashed blocks.
    chain: Chain,
    block_tokens: u32,
    /// How many tokens fit into the cache, as a multiple of `block_tokens`. Later tokens take time but get no blocks.
    cacheable_tokens_max: u32,
    groups: Vec<Group>,
    external_store: Option<ExternalStore>,
    /// One table per attention group. Empty while the request waits.
    tables: Vec<BlockTable>,
    /// The cached prefix found at the latest admission.
    pub(crate) hit: Hit,
    /// Number of leading prompt blocks that were already considered for offloading to host memory.
    offloaded_blocks: u32,
    /// The block range whose retained blocks are registered in [`UpcomingBlocks`].
    announced_range: Range<u32>,
    /// Decode steps leave all blocks unchanged until `computed` reaches this value.
    next_block_change: u32,
    /// Number of tokens whose keys and values are computed.
    pub(crate) computed: u32,
    /// Number of tokens that the current step computes.
    pub(crate) scheduled: u32,
    /// This request's contribution to the engine's queued prompt tokens.
    pub(crate) queued: u32,
    /// Number of generated tokens.
    pub(crate) emitted: u32,
    /// Whether the request was ever admitted. Readmissions after preemption do not count in the statistics.
    pub(crate) was_admitted: bool,
    /// When the request overhead has passed, so that the scheduler can admit the request.
    pub(crate) ready_at: MonoTime,
}

/// An allocation failed because too few blocks were free. The pool is unchanged.
#[derive(Debug)]
pub(crate) struct Shortage {
    /// How many more free blocks were needed.
    pub(crate) blocks: u32,
}

/// A request's physical blocks in one attention group.
#[derive(Clone, Debug)]
struct BlockTable {
    /// Indexed by position in the request. `None` marks a block that the group does not need, like vLLM's null block.
    blocks: Vec<Option<BlockId>>,
    /// Number of leading blocks that were released or never allocated.
    skipped: usize,
    /// Number of leading blocks that came from the prefix cache or were already offered to it.
    cached: usize,
}

/// Identifies the entry `tables[group].blocks[index]`.
#[derive(Clone, Copy)]
struct TableEntry {
    group: usize,
    index: usize,
}

/// The prefix lengths, in blocks, that stay reusable in every attention group.
#[derive(Clone, Copy)]
struct Checkpoints {
    /// The prefix that an identical prompt would reuse.
    prompt_end: u32,
    /// Where this prompt diverges from an earlier one, if only some groups had that prefix cached. Otherwise zero.
    branch_point: u32,
}

impl Sequence {
    /// Creates a waiting request. `tokens_max` is the length of the longest request that fits into the cache.
    pub(crate) fn new(id: RequestId, job: Job, config: &EngineConfig, tokens_max: u64) -> Self {
        Self {
            id,
            chain: job.blocks(config.block_tokens),
            cacheable_tokens_max: u32::try_from(tokens_max).unwrap_or(u32::MAX),
            job,
            block_tokens: config.block_tokens,
            groups: config.groups.clone(),
            external_store: config.external_store.clone(),
            tables: Vec::new(),
            hit: Hit::default(),
            offloaded_blocks: 0,
            announced_range: 0..0,
            next_block_change: 0,
            computed: 0,
            scheduled: 0,
            queued: 0,
            emitted: 0,
            was_admitted: false,
            ready_at: MonoTime { us: 0 },
        }
    }

    /// Returns the current context length: the prompt plus the tokens generated so far.
    pub(crate) const fn tokens(&self) -> u32 {
        self.job.prompt_tokens() + self.emitted
    }

    pub(crate) const fn chain(&self) -> &Chain {
        &self.chain
    }

    /// Returns how many of the first `tokens` tokens fit into the cache.
    fn cacheable(&self, tokens: u32) -> u32 {
        tokens.min(self.cacheable_tokens_max)
    }

    /// Returns how many cache blocks the first `tokens` tokens fill completely.
    fn full_blocks(&self, tokens: u32) -> u32 {
        self.cacheable(tokens) / self.block_tokens
    }

    /// Returns how many cache blocks the first `tokens` tokens occupy, including a partial last block.
    fn occupied_blocks(&self, tokens: u32) -> usize {
        self.cacheable(tokens).div_ceil(self.block_tokens) as usize
    }

    /// Returns how many context tokens must be computed before the next output token.
    pub(crate) const fn uncomputed_tokens(&self) -> u32 {
        self.tokens() - self.computed
    }

    /// Returns whether the next step is a decode step. Recomputation after preemption counts as prefill.
    pub(crate) const fn is_decoding(&self) -> bool {
        self.emitted > 0 && self.uncomputed_tokens() == 1
    }

    /// Returns whether the next step is a decode step that does not allocate, fill or release a block.
    pub(crate) const fn decodes_without_block_changes(&self) -> bool {
        self.computed < self.next_block_change && self.is_decoding()
    }

    /// Registers the blocks that this request will store for a token range, so that cache hit predictions for later
    /// requests include them.
    pub(crate) fn announce(&mut self, upcoming: &mut UpcomingBlocks, tokens: Range<u32>) {
        self.announced_range = tokens.start / self.block_tokens..self.full_blocks(tokens.end);
        upcoming.add(self.announced_blocks());
    }

    /// Undoes [`Self::announce`]. Does nothing if no blocks are announced.
    pub(crate) fn withdraw(&mut self, upcoming: &mut UpcomingBlocks) {
        upcoming.remove(self.announced_blocks());
        self.announced_range = 0..0;
    }

    /// Returns the group and key of each announced block. Ignores the branch point, which is unknown until admission.
    fn announced_blocks(&self) -> impl Iterator<Item = (u32, BlockKey)> + '_ {
        let prompt_end = self.checkpoints().prompt_end;
        self.entries(self.announced_range.clone())
            .filter(move |entry| self.is_retained_for(*entry, &[prompt_end]))
            .map(|entry| (entry.group as u32, self.chain.key(entry.index)))
    }

    /// Returns the physical blocks that the request holds.
    pub(crate) fn blocks(&self) -> impl Iterator<Item = BlockId> + '_ {
        self.tables
            .iter()
            .flat_map(|table| table.blocks.iter().flatten().copied())
    }

    fn checkpoints(&self) -> Checkpoints {
        let some_group_missed = self.hit.shared_tokens > self.hit.device_tokens;
        let branch_tokens = if some_group_missed {
            self.hit.shared_tokens
        } else {
            0
        };

        Checkpoints {
            // The last prompt token is always recomputed.
            prompt_end: self.full_blocks(self.job.prompt_tokens() - 1),
            branch_point: branch_tokens / self.block_tokens,
        }
    }

    /// Returns whether `entry` is retained when prefixes with the given lengths, in blocks, have to stay reusable.
    fn is_retained_for(&self, entry: TableEntry, prefixes: &[u32]) -> bool {
        let group = self.groups[entry.group];
        if group == Group::Full {
            return true;
        }

        prefixes
            .iter()
            .any(|prefix| group.needs(entry.index as u32, *prefix, self.block_tokens))
    }

    /// Returns the physical block at `entry`, if the request holds one and its group retains it.
    fn retained_block(&self, entry: TableEntry) -> Option<BlockId> {
        let block = self.tables[entry.group].blocks[entry.index]?;
        let checkpoints = self.checkpoints();
        self.is_retained_for(entry, &[checkpoints.prompt_end, checkpoints.branch_point])
            .then_some(block)
    }

    /// Returns the size of the next prefill chunk, which is at most `budget` tokens.
    pub(crate) fn next_chunk_tokens(&self, budget: u32) -> u32 {
        let mut end = self.computed + self.uncomputed_tokens().min(budget);
        if self.groups.contains(&Group::Recurrent) {
            end = self.align_recurrent_chunk(end);
        }
        end - self.computed
    }

    /// Moves the end of a prefill chunk back to a position whose recurrent state can be cached.
    ///
    /// A recurrent state only exists where a step ends. Chunks therefore end on block boundaries, and never run past a
    /// state that must be retained. See `_mamba_block_aligned_split` in
    /// <https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/v1/core/sched/scheduler.py>.
    fn align_recurrent_chunk(&self, mut end: u32) -> u32 {
        let start = self.computed;
        let is_last_chunk = end >= self.tokens();
        let crosses_boundary = end / self.block_tokens > start / self.block_tokens;
        if !is_last_chunk && crosses_boundary {
            end -= end % self.block_tokens;
        }

        let first_boundary = start.div_ceil(self.block_tokens);
        let last_boundary = self.full_blocks(self.tokens() - 1);
        for boundary in [
            first_boundary,
            last_boundary,
            self.checkpoints().branch_point,
        ] {
            let position = boundary * self.block_tokens;
            if position > start {
                end = end.min(position);
            }
        }
        end
    }

    /// Reuses the cached prefix and allocates blocks for the first prefill chunk. Returns the chunk size, which is at
    /// most `budget` tokens.
    pub(crate) fn admit(
        &mut self,
        pool: &mut BlockPool,
        host: &HostPool,
        budget: u32,
    ) -> Result<u32, Shortage> {
        debug_assert!(
            self.tables.is_empty(),
            "a waiting request should hold no blocks"
        );
        self.hit = self.find_hit(pool, host);

        // Blocks received from a prefill worker do not survive preemption.
        let received = if self.was_admitted {
            0
        } else {
            self.job.received_tokens()
        };
        // The last token is always computed, because it produces the next output token.
        self.computed = self.hit.tokens().max(received).min(self.tokens() - 1);
        self.tables = (0..self.groups.len())
            .map(|group| self.table_from_hit(pool, group))
            .collect();

        let chunk_tokens = self.next_chunk_tokens(budget);
        let hit_blocks: Vec<_> = self.blocks().collect();
        if let Err(shortage) = self.allocate(pool, &hit_blocks, chunk_tokens) {
            self.tables.clear();
            self.computed = 0;
            return Err(shortage);
        }

        if self.hit.loaded_tokens() > 0 {
            // Loaded blocks get separate KV events, ahead of the computed blocks.
            self.cache(pool, self.hit.tokens());
        }
        Ok(chunk_tokens)
    }

    /// Looks up the request's context in the device cache, in host memory and in the external store.
    fn find_hit(&self, pool: &BlockPool, host: &HostPool) -> Hit {
        if self.job.bypasses_cache {
            return Hit::default();
        }

        let mut hit = self.find_hit_with(pool, |group, key| host.contains(group, key));

        if let Some(store) = &self.external_store {
            let with_store = self.find_hit_with(pool, |group, key| store.contains(group, key));
            hit.store_tokens = with_store.tokens().saturating_sub(hit.tokens());
        }
        hit
    }

    /// Looks up the request's context in the device cache, and extends the hit with the blocks that `can_load` accepts.
    fn find_hit_with(&self, pool: &BlockPool, can_load: impl Fn(u32, BlockKey) -> bool) -> Hit {
        let is_cached = |tier, group, index: u32| {
            let key = self.chain.key(index as usize);
            match tier {
                Tier::Device => pool.find(group, key).is_some(),
                Tier::Host => can_load(group, key),
                Tier::Storage => false,
            }
        };
        Hit::find(&self.groups, self.block_tokens, self.tokens(), &is_cached)
    }

    /// Builds a group's initial block table from the device blocks that the request reuses.
    fn table_from_hit(&self, pool: &BlockPool, group: usize) -> BlockTable {
        let computed = self.cacheable(self.computed);
        let skipped = self.groups[group].skipped_blocks(computed, self.block_tokens) as usize;
        let hit_end = (self.hit.device_tokens / self.block_tokens) as usize;

        let mut blocks = vec![None; skipped];
        blocks.extend((skipped..hit_end).map(|index| {
            let block = pool.find(group as u32, self.chain.key(index));
            Some(block.expect("a hit should include every block that its groups need"))
        }));

        BlockTable {
            cached: blocks.len(),
            blocks,
            skipped,
        }
    }

    /// Releases the blocks that are no longer needed, and allocates blocks for the next `tokens` tokens. Returns
    /// `false` if too few blocks are free.
    pub(crate) fn grow(&mut self, pool: &mut BlockPool, tokens: u32) -> bool {
        let computed = self.cacheable(self.computed);
        for (group, table) in self.groups.iter().zip(&mut self.tables) {
            let skipped = group.skipped_blocks(computed, self.block_tokens) as usize;
            let unneeded: Vec<_> = table.blocks[table.skipped..skipped]
                .iter_mut()
                .filter_map(Option::take)
                .collect();
            pool.release(&unneeded);
            table.skipped = skipped;
        }

        self.allocate(pool, &[], tokens).is_ok()
    }

    /// Takes references to `hit_blocks`, and appends new blocks for the next `tokens` tokens to the block tables.
    fn allocate(
        &mut self,
        pool: &mut BlockPool,
        hit_blocks: &[BlockId],
        tokens: u32,
    ) -> Result<(), Shortage> {
        let entries = self.entries_to_allocate(tokens);
        let Some(blocks) = pool.acquire(hit_blocks, entries.len() as u32) else {
            return Err(Shortage {
                blocks: pool.shortage(hit_blocks, entries.len() as u32),
            });
        };

        // The pool returns the hit blocks first, and the tables already list those.
        let new_blocks = &blocks[hit_blocks.len()..];
        debug_assert_eq!(new_blocks.len(), entries.len());
        for (entry, block) in entries.into_iter().zip(new_blocks) {
            let table = &mut self.tables[entry.group].blocks;
            table.resize(entry.index, None);
            table.push(Some(*block));
        }
        Ok(())
    }

    /// Returns the table entries that need a new block before the next `tokens` tokens can be computed.
    fn entries_to_allocate(&self, tokens: u32) -> Vec<TableEntry> {
        let blocks_before = self.occupied_blocks(self.computed);
        let blocks_after = self.occupied_blocks(self.computed + tokens);

        let mut entries = Vec::new();
        for (group, (kind, table)) in self.groups.iter().zip(&self.tables).enumerate() {
            let end = match kind {
                // Allocate the whole prompt up front, so that a prefill cannot preempt itself halfway through.
                Group::Full => self.occupied_blocks(self.tokens()),
                Group::Sliding { .. } | Group::Recurrent => blocks_after,
            };

            for index in table.blocks.len()..end {
                // A recurrent group only stores its states before and after the step.
                let holds_state = index + 1 == blocks_before || index + 1 == blocks_after;
                if *kind != Group::Recurrent || holds_state {
                    entries.push(TableEntry { group, index });
                }
            }
        }
        entries
    }

    /// Caches and offloads the blocks that the next `tokens` tokens complete. As in vLLM, this happens when the step is
    /// scheduled, before the tokens are computed.
    pub(crate) fn fill(&mut self, pool: &mut BlockPool, host: &mut HostPool, tokens: u32) {
        let end = self.computed + tokens;
        self.cache(pool, end);
        let is_offload_done = !host.is_enabled() || self.offload(host, end);

        // The next step has block work to do if it must retry the offload, or if a multi-token step may have moved
        // blocks out of a sliding window.
        self.next_block_change = if tokens == 1 && is_offload_done {
            self.find_block_change(end)
        } else {
            0
        };
    }

    /// Returns the first token position at or after `position` whose decode step allocates, fills or releases a block.
    fn find_block_change(&self, position: u32) -> u32 {
        let block_tokens = self.block_tokens;

        // Each kind of change recurs at a fixed offset within a block. The first token allocates the block and the last
        // token fills it. A release happens when the group no longer looks back as far as an earlier block.
        let release_offsets = self.groups.iter().filter_map(|group| match group {
            Group::Full => None,
            Group::Sliding { window_tokens } => Some(window_tokens - 1),
            Group::Recurrent => Some(1),
        });
        let offsets = release_offsets.chain([0, block_tokens - 1]);

        let current_offset = position % block_tokens;
        let distances = offsets
            .map(|offset| (offset % block_tokens + block_tokens - current_offset) % block_tokens);
        position + distances.min().unwrap_or(0)
    }

    /// Copies the retained blocks among the first `tokens` tokens to host memory. Returns `false` if they do not fit,
    /// in which case the next step retries.
    fn offload(&mut self, host: &mut HostPool, tokens: u32) -> bool {
        // By default, vLLM offloads only prompts (`offload_prompt_only`).
        let end = self.full_blocks(tokens.min(self.job.prompt_tokens()));
        let blocks = self
            .entries(self.offloaded_blocks..end)
            .filter(|entry| self.retained_block(*entry).is_some())
            .map(|entry| (entry.group as u32, self.chain.content(entry.index)));

        let is_stored = host.store(blocks.collect());
        if is_stored {
            self.offloaded_blocks = end;
        }
        is_stored
    }

    /// Saves the prompt's retained blocks in the external store, if there is one. The prefill must be complete.
    pub(crate) fn save_prompt(&self) {
        let Some(store) = &self.external_store else {
            return;
        };

        let prefixes = self.used_prefixes();
        let blocks = self
            .entries(0..self.full_blocks(self.job.prompt_tokens()))
            .filter(|entry| self.is_retained_for(*entry, &prefixes))
            .map(|entry| (entry.group as u32, self.chain.key(entry.index)));
        store.save(blocks);
    }

    /// Returns the lengths, in blocks, of the prefixes that this request stored or reused.
    fn used_prefixes(&self) -> [u32; 3] {
        let checkpoints = self.checkpoints();
        let hit_blocks = self.hit.tokens() / self.block_tokens;
        [checkpoints.prompt_end, checkpoints.branch_point, hit_blocks]
    }

    /// Offers the newly completed blocks among the first `tokens` tokens to the prefix cache.
    fn cache(&mut self, pool: &mut BlockPool, tokens: u32) {
        let end = self.full_blocks(tokens) as usize;
        for group in 0..self.tables.len() {
            let completed = self.tables[group].cached..end;
            if completed.is_empty() {
                continue;
            }

            let blocks = completed.map(|index| {
                let retained = self.retained_block(TableEntry { group, index });
                (retained, self.chain.content(index))
            });
            pool.cache(group as u32, blocks);
            self.tables[group].cached = end;
        }
    }

    /// Generates the rest of the response immediately, one block at a time. No other request may hold blocks.
    pub(crate) fn decode_remaining(&mut self, pool: &mut BlockPool, host: &mut HostPool) {
        while self.emitted < self.job.output_tokens() {
            let left_in_block = self.block_tokens - self.computed % self.block_tokens;
            let tokens = left_in_block.min(self.job.output_tokens() - self.emitted);

            // Treat these tokens as a single step: its inputs must exist beforehand, and it generates one more token.
            self.emitted += tokens - 1;
            let fits = self.grow(pool, tokens);
            assert!(fits, "a single request should always fit in the cache");
            self.fill(pool, host, tokens);
            self.computed += tokens;
            self.emitted += 1;
        }
    }

    /// Returns the table entries for a block range, ordered by block and then by group.
    fn entries(&self, blocks: Range<u32>) -> impl DoubleEndedIterator<Item = TableEntry> + use<> {
        let groups = self.groups.len();
        let indexes = blocks.start as usize..blocks.end as usize;
        indexes.flat_map(move |index| (0..groups).map(move |group| TableEntry { group, index }))
    }

    /// Releases all blocks, back to front, so that both memory tiers evict the request's tail before its prefix.
    pub(crate) fn release(&mut self, pool: &mut BlockPool, host: &mut HostPool) {
        // Mark the host blocks that this request stored or reused as recently used.
        let prefixes = self.used_prefixes();
        for entry in self.entries(0..self.offloaded_blocks).rev() {
            if self.is_retained_for(entry, &prefixes) {
                host.touch(entry.group as u32, self.chain.key(entry.index));
            }
        }

        for table in self.tables.drain(..) {
            let blocks: Vec<_> = table.blocks.into_iter().flatten().collect();
            pool.release(&blocks);
        }

        self.offloaded_blocks = 0;
        self.computed = 0;
        self.next_block_change = 0;
    }
}
