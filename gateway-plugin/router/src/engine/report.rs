//! [`Report`]: the state of an engine, as its metrics show it.

use serde::{Deserialize, Serialize};

use super::capacity::is_understated;

/// The metrics of one worker at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// Identifies the engine's process, such as its start time.
    pub boot_id: String,
    /// Cache size in tokens.
    pub capacity_tokens: Option<u64>,
    /// Tokens in a block.
    pub block_tokens: Option<u32>,
    /// Its requests.
    pub requests: Option<Requests>,
    /// Whether it sleeps: it accepts requests, but computes nothing until it is woken.
    pub is_asleep: bool,
    /// A value that changes whenever the engine computes, such as a hash of its token counters.
    pub progress: Option<u64>,
    /// Its cache hits since its start; 0 if it does not count them.
    pub hits: Hits,
    /// Output tokens since its start; 0 if it does not count them while it generates.
    pub generated_tokens: u64,
    /// Prompt tokens since the engine started, including cached ones; 0 if it does not count them.
    pub prompt_tokens: u64,
    /// The fraction of the KV cache that running requests occupy, in parts per million. Blocks that are merely cached
    /// count as free.
    pub kv_usage_ppm: Option<u32>,
    /// The prompt tokens that were looked up in the prefix cache since the engine started.
    pub queried_tokens: Option<u64>,
    /// How often the engine has interrupted a running request for lack of KV cache; 0 if it does not count that.
    pub preemptions: u64,
    /// Whether the engine says that it does not cache prefixes.
    #[serde(default)]
    pub is_prefix_caching_off: bool,
    /// The number of data-parallel ranks behind the worker's URL, if the engine shows more than one.
    #[serde(default)]
    pub engine_ranks: Option<u16>,
}

impl Report {
    /// Treats the cache size as unknown if [`context_cache_tokens`](super::Metrics::context_cache_tokens) is far below the
    /// context length.
    pub(crate) const fn discard_understated_size(
        &mut self,
        context_cache_tokens: Option<u64>,
        context_tokens: Option<u64>,
    ) {
        if let (Some(cache_tokens), Some(context_tokens)) = (context_cache_tokens, context_tokens)
            && is_understated(cache_tokens, context_tokens)
        {
            self.capacity_tokens = None;
        }
    }

    /// Returns whether admission control can check its KV budget against these metrics. If not, it relies on its
    /// prediction.
    #[must_use]
    pub const fn supports_feedback(&self) -> bool {
        self.requests.is_some() && self.kv_usage_ppm.is_some() && self.queried_tokens.is_some()
    }
}

/// Cached prompt tokens by the memory that had them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hits {
    /// Tokens that were on the device.
    pub device_tokens: u64,
    /// Tokens that it had to load from host memory or storage.
    pub loaded_tokens: u64,
}

impl Hits {
    pub(crate) const fn plus(self, other: Self) -> Self {
        Self {
            device_tokens: self.device_tokens.saturating_add(other.device_tokens),
            loaded_tokens: self.loaded_tokens.saturating_add(other.loaded_tokens),
        }
    }

    pub(crate) const fn since(self, before: Self) -> Self {
        Self {
            device_tokens: self.device_tokens.saturating_sub(before.device_tokens),
            loaded_tokens: self.loaded_tokens.saturating_sub(before.loaded_tokens),
        }
    }
}

/// Requests that an engine reports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Requests {
    /// Requests in the engine's batch.
    pub running: u32,
    /// Requests in the engine's queue.
    pub waiting: u32,
    /// The waiting requests that the engine skips even if it has a free slot, usually because their LoRA adapter does
    /// not fit into the batch.
    #[serde(default)]
    pub deferred: Deferred,
}

impl Requests {
    /// Returns the number of running and waiting requests.
    #[must_use]
    pub const fn all(self) -> u32 {
        self.running.saturating_add(self.waiting)
    }
}

/// What an engine's metrics say about deferred requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Deferred {
    /// The engine has no such metrics.
    #[default]
    Unknown,
    /// This many of the waiting requests are deferred.
    Exactly(u32),
    /// The batch has no room for another adapter, so any number of the waiting requests may be deferred.
    AtAdapterLimit,
}

impl Deferred {
    /// Combines the reports of two ranks.
    pub(crate) const fn plus(self, other: Self) -> Self {
        match (self, other) {
            (Self::Exactly(one), Self::Exactly(other)) => Self::Exactly(one.saturating_add(other)),
            (Self::AtAdapterLimit, _) | (_, Self::AtAdapterLimit) => Self::AtAdapterLimit,
            (Self::Unknown, known) | (known, Self::Unknown) => known,
        }
    }
}
