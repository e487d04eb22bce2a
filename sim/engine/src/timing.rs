//! [`StepTimer`]: the token budget and the duration of an engine step (one forward pass).
//!
//! Durations follow the roofline model. A step reads the model weights while it computes, so the slower of the two
//! determines its duration. The other costs add to that time:
//!
//! ```text
//! step_overhead
//!   + max(decode_step, Σ (1 + position / attention_tokens) / prefill_tokens_per_s)   over prompt tokens
//!   + Σ (decode_per_request + context / decode_read_tokens_per_s)                    over decoding requests
//!   + expert_read × (1 − (1 − active_experts) ^ tokens in the step)
//! ```
//!
//! Prefill work is counted in *micro-tokens*, millionths of the cost of a prompt's first token. Dividing micro-tokens
//! by tokens per second gives microseconds.

use super::config::{EngineConfig, MICRO};

/// How many times faster loading cached blocks is than prefill, unless a rate is configured.
const LOAD_SPEEDUP_DEFAULT: u64 = 4;
const MICROSECONDS_PER_SECOND: u64 = 1_000_000;

/// Adds up the work of the step being scheduled, and carries rounding remainders from one step to the next.
#[derive(Clone, Debug, Default)]
pub(crate) struct StepTimer {
    /// Prompt tokens that the step can still compute.
    budget: u32,
    /// The step's prefill work, in micro-tokens.
    work: u64,
    /// Total context length of the step's decoding requests.
    context_tokens: u64,
    /// Number of requests that decode in the step.
    decoding_requests: u64,
    /// Number of prompt tokens that the step computes.
    prefill_tokens: u64,
    /// The fractional token budget that carries over to the next step, in micro-tokens.
    budget_remainder: u64,
    /// The budget remainder that this step inherited. Earlier steps already accounted for its time.
    prepaid_work: u64,
    /// Extra time added to every step, in percent, to simulate a degraded worker.
    pub(crate) slowdown_percent: u64,
    /// See [`Stats::work_us`](crate::Stats::work_us).
    pub(crate) work_us: u64,
}

impl StepTimer {
    /// Begins a step with a fresh token budget.
    pub(crate) fn start(&mut self, config: &EngineConfig) {
        self.prepaid_work = self.budget_remainder;

        let micro_tokens = self.budget_remainder + config.step_budget();
        self.budget = u32::try_from(micro_tokens / MICRO).unwrap_or(u32::MAX);
        self.budget_remainder = micro_tokens % MICRO;
    }

    /// Returns how many more prompt tokens the step can compute.
    pub(crate) const fn budget(&self) -> u32 {
        self.budget
    }

    /// Adds a prefill chunk of `tokens` tokens that starts at `position` in its prompt.
    pub(crate) fn add_prefill(&mut self, config: &EngineConfig, position: u32, tokens: u32) {
        self.budget -= tokens;
        self.prefill_tokens += u64::from(tokens);
        self.work += u64::from(tokens) * MICRO;

        if config.attention_tokens > 0 {
            // Each token attends to everything before the chunk, and to the earlier tokens within the chunk.
            let tokens = u128::from(tokens);
            let token_pairs = tokens * u128::from(position) + tokens * tokens.saturating_sub(1) / 2;
            let attention_work =
                token_pairs * u128::from(MICRO) / u128::from(config.attention_tokens);
            self.work += attention_work as u64;
        }
    }

    /// Adds the time to load `tokens` cached tokens onto the device, expressed as equivalent prefill work.
    pub(crate) fn add_load(
        &mut self,
        config: &EngineConfig,
        tokens: u32,
        tokens_per_s: Option<u64>,
    ) {
        let prefill_rate = u64::from(config.prefill_tokens_per_s);
        let load_rate = tokens_per_s.unwrap_or(LOAD_SPEEDUP_DEFAULT * prefill_rate);
        self.work += u64::from(tokens) * (MICRO * prefill_rate / load_rate.max(1));
    }

    /// Adds a decoding request with the given context length.
    pub(crate) fn add_decode(&mut self, context_tokens: u32) {
        self.decoding_requests += 1;
        self.context_tokens += u64::from(context_tokens);
    }

    /// Finishes scheduling the step, and returns its duration in microseconds.
    pub(crate) fn finish(&mut self, config: &EngineConfig) -> u64 {
        let prefill_rate = u64::from(config.prefill_tokens_per_s.max(1));
        let work = self.work.saturating_sub(self.prepaid_work);
        let prefill_us = work / prefill_rate;

        // Carry the sub-microsecond remainder over, so that a prompt's total time does not depend on the chunk size.
        let is_compute_bound = prefill_us >= config.decode_step_us;
        self.work = if is_compute_bound {
            work % prefill_rate
        } else {
            0
        };

        // A read rate of zero means that reading the context is free.
        let context_tokens = std::mem::take(&mut self.context_tokens);
        let read_us = (context_tokens * MICROSECONDS_PER_SECOND)
            .checked_div(config.decode_read_tokens_per_s)
            .unwrap_or(0);

        let costs = &config.costs;
        let decoding_requests = std::mem::take(&mut self.decoding_requests);
        let step_tokens = std::mem::take(&mut self.prefill_tokens) + decoding_requests;
        let batch_us = read_us
            + decoding_requests * costs.decode_per_request_us
            + costs.expert_time_us(step_tokens);

        self.work_us += self.with_slowdown(prefill_us + batch_us);
        self.with_slowdown(
            costs.step_overhead_us + prefill_us.max(config.decode_step_us) + batch_us,
        )
    }

    const fn with_slowdown(&self, duration_us: u64) -> u64 {
        duration_us + duration_us * self.slowdown_percent / 100
    }
}
