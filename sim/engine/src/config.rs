//! [`EngineConfig`]: an engine's settings, and the cache sizes and token budgets derived from them.
//!
//! A *step* is one forward pass. An *attention group* is a set of model layers with the same kind of KV cache.

use super::content::BLOCK_TOKENS;
use super::costs::StepCosts;
use super::external_store::ExternalStore;
use super::group::Group;

/// Micro-tokens per token. The prefill budget uses this unit so that fractional tokens carry over between steps.
pub(crate) const MICRO: u64 = 1_000_000;

/// The cache layout, speed and limits of an engine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EngineConfig {
    /// KV cache size in tokens, shared by all attention groups. Each block belongs to a single group. The cache always
    /// has at least one block.
    pub cache_tokens: u64,
    /// Tokens per block, at least 1.
    pub block_tokens: u32,
    /// The model's attention groups, by group index. Must not be empty.
    pub groups: Vec<Group>,
    /// Host memory for offloaded blocks, in tokens, shared by all groups. Zero disables offloading.
    pub host_tokens: u64,
    /// Whether KV events for offloaded blocks include token IDs, like vLLM's `self_describing_kv_events`.
    pub has_self_describing_events: bool,
    /// Load rate from host memory. Defaults to four times `prefill_tokens_per_s`.
    pub host_tokens_per_s: Option<u64>,
    /// The external KV store. Engines that are created from clones of this configuration share its contents.
    pub external_store: Option<ExternalStore>,
    /// Load rate from the external store. Defaults to four times `prefill_tokens_per_s`.
    pub external_store_tokens_per_s: Option<u64>,
    /// Prefill rate at the start of a prompt. Must be at least 1.
    pub prefill_tokens_per_s: u32,
    /// The context length at which attention doubles the cost of a prompt token. Zero keeps the rate constant.
    pub attention_tokens: u32,
    /// Maximum prompt tokens per step. Zero allows as many as can be prefilled within `decode_step_us`.
    pub chunk_tokens: u32,
    /// Minimum step duration. With zero, the engine runs one request at a time and decoding takes no time.
    pub decode_step_us: u64,
    /// The rate at which decoding requests read their context. Zero makes these reads free.
    pub decode_read_tokens_per_s: u64,
    /// Overheads, and the costs that grow with the batch size.
    pub costs: StepCosts,
    /// Maximum number of running requests, at least 1.
    pub running_max: usize,
    /// Maximum number of waiting requests. Additional requests are rejected.
    pub waiting_max: usize,
    /// Seed for the block hashes in KV events.
    pub hash_seed: u64,
    /// Whether to reject requests that exceed the cache. If unset, the excess tokens take time but get no blocks.
    pub rejects_long_requests: bool,
    /// Whether the engine publishes KV events.
    pub has_events: bool,
    /// Whether to emit an event for every output token, rather than only for the first.
    pub reports_each_token: bool,
}

impl Default for EngineConfig {
    /// Returns a small full-attention engine that publishes KV events and does not offload.
    fn default() -> Self {
        Self {
            cache_tokens: 120_000,
            block_tokens: BLOCK_TOKENS,
            groups: vec![Group::Full],
            host_tokens: 0,
            has_self_describing_events: false,
            host_tokens_per_s: None,
            external_store: None,
            external_store_tokens_per_s: None,
            prefill_tokens_per_s: 8_000,
            attention_tokens: 0,
            chunk_tokens: 0,
            decode_step_us: 12_000,
            decode_read_tokens_per_s: 0,
            costs: StepCosts::default(),
            running_max: 256,
            waiting_max: 1_024,
            hash_seed: 0,
            rejects_long_requests: true,
            has_events: true,
            reports_each_token: true,
        }
    }
}

impl EngineConfig {
    /// Returns the cache size in blocks.
    #[must_use]
    pub fn blocks(&self) -> u32 {
        u32::try_from(self.cache_tokens / u64::from(self.block_tokens.max(1)))
            .unwrap_or(u32::MAX - 1)
            .max(1)
    }

    /// Returns whether the model has anything other than a single full-attention group.
    #[must_use]
    pub fn is_hybrid(&self) -> bool {
        self.groups != [Group::Full]
    }

    /// Returns the peak number of blocks, across all groups, that a request holds while computing `tokens` tokens.
    #[must_use]
    pub fn request_blocks_max(&self, tokens: u64) -> u64 {
        let block_tokens = self.block_tokens.max(1);
        let blocks = tokens.div_ceil(u64::from(block_tokens));
        let chunk_tokens = self.step_budget().div_ceil(MICRO);

        self.groups
            .iter()
            .map(|group| group.blocks_max(blocks, chunk_tokens, block_tokens))
            .sum()
    }

    /// Returns the length, in computed tokens, of the longest request that fits into the cache.
    #[must_use]
    pub fn request_tokens_max(&self) -> u64 {
        let cache_blocks = u64::from(self.blocks());
        let block_tokens = u64::from(self.block_tokens.max(1));

        // Binary search over the request length in blocks.
        let mut fits = 0;
        let mut too_long = cache_blocks + 1;
        while too_long - fits > 1 {
            let middle = u64::midpoint(fits, too_long);
            if self.request_blocks_max(middle * block_tokens) <= cache_blocks {
                fits = middle;
            } else {
                too_long = middle;
            }
        }

        fits * block_tokens
    }

    /// Returns whether decoding takes no time, so that a response completes together with its first token.
    pub(crate) const fn decodes_instantly(&self) -> bool {
        self.decode_step_us == 0
    }

    /// Returns the prefill budget of a step in micro-tokens.
    pub(crate) fn step_budget(&self) -> u64 {
        match (self.chunk_tokens, self.decode_step_us) {
            (0, 0) => u64::from(u32::MAX) * MICRO,
            (0, step_us) => u64::from(self.prefill_tokens_per_s.max(1)) * step_us,
            (chunk_tokens, _) => u64::from(chunk_tokens) * MICRO,
        }
    }
}
