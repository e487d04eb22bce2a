//! The counters and the load of an engine.

/// Counters and gauges, with the meaning of vLLM's metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Number of running requests.
    pub running: usize,
    /// Number of waiting requests.
    pub waiting: usize,
    /// Number of blocks.
    pub blocks: u32,
    /// Number of referenced blocks.
    pub blocks_used: u32,
    /// Prompt tokens of requests with a complete prefill.
    pub prompt_tokens: u64,
    /// Number of generated tokens.
    pub generated_tokens: u64,
    /// Prompt tokens that were looked up in the cache. Counts only the first admission of a request.
    pub queried_tokens: u64,
    /// Looked up tokens that were cached on the device.
    pub hit_tokens: u64,
    /// Prompt tokens that were looked up in host memory, because they were not on the device.
    pub host_queried_tokens: u64,
    /// Looked up tokens that were loaded from host memory.
    pub host_hit_tokens: u64,
    /// Computed prompt tokens, including those of preempted requests.
    pub prefilled_tokens: u64,
    /// Microseconds spent on prompts and on reading contexts. The rest of a step does not grow with the load.
    pub work_us: u64,
    /// Number of preemptions.
    pub preempted: u64,
    /// Number of completed requests.
    pub finished: u64,
    /// Number of cancelled requests.
    pub cancelled: u64,
}

/// The work that an engine has accepted and not completed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Backlog {
    /// Uncached prompt tokens that no complete step has computed. For a waiting request, this is the estimate at its
    /// arrival.
    pub queued_tokens: u64,
    /// Prompt tokens and generated tokens of all requests.
    pub context_tokens: u64,
    /// Number of running and waiting requests.
    pub requests: u32,
}

impl Backlog {
    /// Changes one request's part of the queued tokens.
    pub(crate) fn requeue(&mut self, part: &mut u32, tokens: u32) {
        self.queued_tokens = self.queued_tokens - u64::from(*part) + u64::from(tokens);
        *part = tokens;
    }
}
