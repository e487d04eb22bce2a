//! [`Capacity`]: the tokens that a worker can have cached, from its reports and the settings.
//!
//! The result is rather too large. A capacity that is too small cuts placements that the engine still has, which costs
//! cache hits, and it cannot grow within an incarnation (I4). One that is too large only makes estimates too high, and
//! each gateway [corrects](crate::fleet::Correction) these.

/// Size of an offloading tier that the engine does not report, in caches of its device. A host with eight GPUs has up
/// to 2 or 3 TB of memory, and their weights leave 300 to 800 GB for the cache.
const UNKNOWN_OFFLOAD_FACTOR: u64 = 8;

/// Returns the tokens of prompts that a device can keep, from the tokens of all its blocks and vLLM's
/// [`kv_cache_size_tokens`](https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/v1/core/kv_cache_utils.py).
///
/// Both are equal for a plain model. The groups of a hybrid model share the blocks, so the first number is too large.
/// The second one reserves a whole batch for each sliding window, although a cached prompt keeps only the window. It is
/// too small for long conversations, so the result stays near the first one.
pub(super) const fn usable_tokens(all_tokens: u64, reported_tokens: u64) -> u64 {
    all_tokens - all_tokens.saturating_sub(reported_tokens) / 4
}

/// The cache of a worker outside of its device: in host memory or on disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Offload {
    /// Nothing shows that it has one.
    #[default]
    Absent,
    /// It has one. vLLM reports its size in bytes at most, and not the size of a token.
    UnknownSize,
    /// It has one of this size.
    Tokens(u64),
}

impl Offload {
    /// Returns the tier of two ranks together.
    pub(super) fn plus(self, other: Self) -> Self {
        match (self, other) {
            (Self::Tokens(one), Self::Tokens(other)) => Self::Tokens(one.saturating_add(other)),
            _ => self.max(other),
        }
    }
}

/// The sizes of a worker's caches.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Capacity {
    /// Tokens in the memory of its GPUs.
    pub device_tokens: Option<u64>,
    /// Its further tier.
    pub offload: Offload,
}

impl Capacity {
    /// Applies the settings. `capacity_tokens` replaces everything that the worker reports.
    pub fn with_settings(self, capacity_tokens: Option<u64>, offload_tokens: Option<u64>) -> Self {
        let base = capacity_tokens.map_or(self, |tokens| Self {
            device_tokens: Some(tokens),
            offload: Offload::Absent,
        });
        Self {
            offload: offload_tokens.map_or(base.offload, Offload::Tokens),
            ..base
        }
    }

    /// Returns the number of different tokens in all caches; `None` if the size of the device's cache is unknown.
    pub fn tokens(self) -> Option<u64> {
        let device_tokens = self.device_tokens?;
        Some(match self.offload {
            Offload::Absent => device_tokens,
            Offload::UnknownSize => device_tokens.saturating_mul(UNKNOWN_OFFLOAD_FACTOR),
            // By default, engines copy blocks when they compute them, so the larger tier contains the smaller one.
            Offload::Tokens(tokens) => device_tokens.max(tokens),
        })
    }
}
