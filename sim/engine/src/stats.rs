//! An engine's metrics ([`Stats`]) and outstanding work ([`Backlog`]).

/// Counters and gauges that mirror vLLM's metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Number of running requests.
    pub running: usize,
    /// Number of waiting requests.
    pub waiting: usize,
    /// Cache size in blocks.
    pub blocks: u32,
    /// Number of referenced blocks.
    pub blocks_used: u32,
    /// Prompt tokens of all requests that finished their prefill.
    pub prompt_tokens: u64,
    /// Number of generated tokens.
    pub generated_tokens: u64,
    /// Prompt tokens that were looked up in the cache. Counts only the first admission of a request.
    pub queried_tokens: u64,
    /// Queried tokens that were cached on the device.
    pub hit_tokens: u64,
    /// Prompt tokens that were looked up in host memory or the external store, because they were not on the device.
    pub external_queried_tokens: u64,
    /// Queried tokens that were loaded from host memory or the external store.
    pub external_hit_tokens: u64,
    /// Computed prompt tokens, including those of preempted requests.
    pub prefilled_tokens: u64,
    /// Time spent on prefill, on decoding requests and on reading experts. Excludes the fixed step time, which does not
    /// grow with load.
    pub work_us: u64,
    /// Number of preemptions.
    pub preempted: u64,
    /// Number of completed requests.
    pub finished: u64,
    /// Number of cancelled requests.
    pub cancelled: u64,
}

impl Stats {
    /// Returns the fraction of the device cache that running requests occupy, like `vllm:kv_cache_usage_perc`. Blocks
    /// that are cached but unreferenced count as free.
    #[must_use]
    pub fn kv_usage(&self) -> f64 {
        f64::from(self.blocks_used) / f64::from(self.blocks.max(1))
    }
}

/// The work that an engine has accepted and not completed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Backlog {
    /// Uncached prompt tokens that still await prefill. A waiting request contributes the estimate made on its arrival.
    pub queued_tokens: u64,
    /// Prompt tokens and generated tokens of all requests.
    pub context_tokens: u64,
    /// Number of running and waiting requests.
    pub requests: u32,
}

impl Backlog {
    /// Sets one request's `contribution` to `tokens`, and adjusts the queued total to match.
    pub(crate) fn set_queued(&mut self, contribution: &mut u32, tokens: u32) {
        self.queued_tokens -= u64::from(*contribution);
        self.queued_tokens += u64::from(tokens);
        *contribution = tokens;
    }
}
