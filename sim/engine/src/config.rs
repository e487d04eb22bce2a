//! The configuration of an engine, and the sizes that follow from it.

use super::content::BLOCK_TOKENS;
use super::group::Group;

/// Micro-tokens per token. The unit of the prefill budget, so that fractions of tokens are not lost between steps.
pub(crate) const MICRO: u64 = 1_000_000;

/// Configuration of an engine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EngineConfig {
    /// Size of the KV cache in tokens. It has at least one block. All groups share it, and a block belongs to one
    /// group.
    pub cache_tokens: u64,
    /// Tokens per block, at least 1.
    pub block_tokens: u32,
    /// Attention groups in the order of their numbers, at least one.
    pub groups: Vec<Group>,
    /// Size of the host tier in tokens, which all groups share; 0 if the engine does not offload.
    pub host_tokens: u64,
    /// Whether events of the host tier contain the tokens of blocks, as with vLLM's `self_describing_kv_events`.
    pub has_self_describing_events: bool,
    /// Tokens that the engine loads from host memory per second; `None` for four times `prefill_tokens_per_s`.
    pub host_tokens_per_s: Option<u64>,
    /// Prompt tokens that the engine computes per second at the start of a prompt, at least 1.
    pub prefill_tokens_per_s: u32,
    /// Length of the context at which a prompt token takes twice as long, in tokens; 0 for a constant rate.
    pub attention_tokens: u32,
    /// Most prompt tokens in one step; 0 for as many as the rate allows in the shortest step.
    pub chunk_tokens: u32,
    /// Shortest step in microseconds. If it is 0, the engine computes one prompt at a time, and decoding takes no time.
    pub decode_step_us: u64,
    /// Tokens of context that decoding requests read per second; 0 if that takes no time.
    pub decode_read_tokens_per_s: u64,
    /// Maximum number of running requests, at least 1.
    pub running_max: usize,
    /// Maximum number of waiting requests. Further ones are rejected.
    pub waiting_max: usize,
    /// Seed of the hashes of blocks.
    pub hash_seed: u64,
    /// Whether a request that is longer than the cache is rejected. Otherwise only its start gets blocks, and the rest
    /// only takes time.
    pub rejects_long_requests: bool,
    /// Whether the engine publishes KV events.
    pub has_events: bool,
    /// Whether each token has an event. Otherwise only the first one of a response has.
    pub reports_each_token: bool,
}

impl Default for EngineConfig {
    fn default() -> Self {
        Self {
            cache_tokens: 120_000,
            block_tokens: BLOCK_TOKENS,
            groups: vec![Group::Full],
            host_tokens: 0,
            has_self_describing_events: false,
            host_tokens_per_s: None,
            prefill_tokens_per_s: 8_000,
            attention_tokens: 0,
            chunk_tokens: 0,
            decode_step_us: 12_000,
            decode_read_tokens_per_s: 0,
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
    /// Returns the number of blocks.
    #[must_use]
    pub fn blocks(&self) -> u32 {
        u32::try_from(self.cache_tokens / u64::from(self.block_tokens.max(1)))
            .unwrap_or(u32::MAX - 1)
            .max(1)
    }

    /// Returns whether the model has other groups than one with full attention.
    #[must_use]
    pub fn is_hybrid(&self) -> bool {
        self.groups != [Group::Full]
    }

    /// Returns the most blocks that a request with this number of computed tokens holds at one time, in all groups.
    #[must_use]
    pub fn request_blocks_max(&self, tokens: u64) -> u64 {
        let block_tokens = self.block_tokens.max(1);
        let blocks = tokens.div_ceil(u64::from(block_tokens));
        let chunk_tokens = self.step_credit().div_ceil(MICRO);
        self.groups
            .iter()
            .map(|group| group.blocks_max(blocks, chunk_tokens, block_tokens))
            .sum()
    }

    /// Returns the most computed tokens of a request that fits into the cache.
    #[must_use]
    pub fn request_tokens_max(&self) -> u64 {
        let (size, block_tokens) = (u64::from(self.blocks()), self.block_tokens.max(1));
        let tokens = |blocks: u64| blocks * u64::from(block_tokens);
        let (mut fits, mut too_long) = (0, size + 1);
        while too_long - fits > 1 {
            let middle = fits.midpoint(too_long);
            if self.request_blocks_max(tokens(middle)) <= size {
                fits = middle;
            } else {
                too_long = middle;
            }
        }
        tokens(fits)
    }

    /// Returns whether a response is complete at the time of its first token.
    pub(crate) const fn decodes_instantly(&self) -> bool {
        self.decode_step_us == 0
    }

    /// Returns the prefill budget of a step in micro-tokens.
    pub(crate) fn step_credit(&self) -> u64 {
        match (self.chunk_tokens, self.decode_step_us) {
            (0, 0) => u64::from(u32::MAX) * MICRO,
            (0, step_us) => u64::from(self.prefill_tokens_per_s.max(1)) * step_us,
            (chunk_tokens, _) => u64::from(chunk_tokens) * MICRO,
        }
    }
}
