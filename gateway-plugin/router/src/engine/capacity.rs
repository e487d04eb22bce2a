//! [`Capacity`] estimates how many tokens a worker can cache, from its reports and the settings.
//!
//! The estimate errs on the high side. If it is too low, the mesh forgets prompts that the engine still has, which
//! costs cache hits, and the capacity cannot be raised within an incarnation (I4). If it is too high, cache hit
//! predictions are merely optimistic, and each gateway [corrects](crate::prediction::Correction) those.

/// The assumed size of an offloading tier whose size is not reported, as a multiple of the GPU cache. A host with eight
/// GPUs has up to 2 or 3 TB of memory, and 300 to 800 GB of GPU memory left for the KV cache.
const UNKNOWN_OFFLOAD_FACTOR: u64 = 8;

/// Estimates how many prompt tokens fit in the GPU cache. `all_tokens` is the block count times the block size, and
/// `reported_tokens` is vLLM's
/// [`kv_cache_size_tokens`](https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/v1/core/kv_cache_utils.py).
///
/// The two are equal for a plain model. In a hybrid model, the attention groups compete for the same blocks, so
/// `all_tokens` is too high. `reported_tokens` reserves a whole batch per sliding window, although a cached prompt
/// keeps only the window. That is too low for long conversations, so the estimate stays closer to `all_tokens`.
///
/// The result is never below `reported_tokens`, because some versions state only the smallest group's block size.
pub(super) fn usable_tokens(all_tokens: u64, reported_tokens: u64) -> u64 {
    let estimate = all_tokens - all_tokens.saturating_sub(reported_tokens) / 4;
    estimate.max(reported_tokens)
}

/// Returns whether a cache size from vLLM must be wrong. vLLM does not start unless a request of the full context length
/// fits into its cache. The margin allows for sliding windows, which need less memory per token.
#[must_use]
pub const fn is_understated(cache_tokens: u64, context_tokens: u64) -> bool {
    cache_tokens < context_tokens / 2
}

/// A worker's offloading tier: a KV cache in host memory or on disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Offload {
    /// There is no sign of an offloading tier.
    #[default]
    Absent,
    /// A tier exists, but its size in tokens is unknown.
    UnknownSize,
    /// A tier exists and holds this many tokens.
    Tokens(u64),
    /// One tier holds this many tokens, and the size of another one is unknown.
    AtLeast(u64),
    /// If a tier exists, the engine will state its size after its first step. A guess would be final, because a size cannot be raised.
    SizePending,
}

impl Offload {
    /// Combines the tiers of two data-parallel ranks.
    pub(super) fn plus(self, other: Self) -> Self {
        match (self, other) {
            (Self::Tokens(one), Self::Tokens(other)) => Self::Tokens(one.saturating_add(other)),
            (Self::AtLeast(one), Self::AtLeast(other)) => Self::AtLeast(one.saturating_add(other)),
            _ => self.max(other),
        }
    }

    /// Combines two tiers of the same rank.
    pub(super) fn with_tier(self, tier: Self) -> Self {
        match (self.min(tier), self.max(tier)) {
            (Self::UnknownSize, Self::Tokens(tokens)) => Self::AtLeast(tokens),
            (_, larger) => larger,
        }
    }
}

/// The sizes of a worker's caches.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Capacity {
    /// The GPU cache size in tokens.
    pub device_tokens: Option<u64>,
    /// The offloading tier.
    pub offload: Offload,
}

impl Capacity {
    /// Applies the operator's overrides. `capacity_tokens` replaces everything that the worker reports, including its
    /// offloading tier.
    pub fn with_settings(
        mut self,
        capacity_tokens: Option<u64>,
        offload_tokens: Option<u64>,
    ) -> Self {
        if capacity_tokens.is_some() {
            self.device_tokens = capacity_tokens;
            self.offload = Offload::Absent;
        }
        if let Some(tokens) = offload_tokens {
            self.offload = Offload::Tokens(tokens);
        }
        self
    }

    /// Returns how many distinct tokens all tiers hold together, or `None` if that is not known yet.
    pub fn tokens(self) -> Option<u64> {
        let device_tokens = self.device_tokens?;
        let guess = device_tokens.saturating_mul(UNKNOWN_OFFLOAD_FACTOR);
        match self.offload {
            Offload::Absent => Some(device_tokens),
            Offload::UnknownSize => Some(guess),
            // By default, engines copy blocks when they compute them, so the larger tier contains the smaller one.
            Offload::Tokens(tokens) => Some(device_tokens.max(tokens)),
            Offload::AtLeast(tokens) => Some(guess.max(tokens)),
            Offload::SizePending => None,
        }
    }
}
