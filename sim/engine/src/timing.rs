//! [`StepTimer`]: the prompt tokens that a step may compute, and the time that it takes.
//!
//! The time follows the roofline model. A step reads the weights while it computes, so the slower of the two counts.
//! Then it reads the context of each decoding request:
//!
//! ```text
//! max(decode_step_us, Σ (1 + position / attention_tokens) / prefill_tokens_per_s) + context / decode_read_tokens_per_s
//! ```

use super::config::{EngineConfig, MICRO};

/// The work of the step that is being scheduled, and the fractions that earlier steps have left.
#[derive(Clone, Debug, Default)]
pub(crate) struct StepTimer {
    /// Prompt tokens that the step can still compute.
    budget: u32,
    /// Prefill of the step in micro-tokens at the start of a prompt. Divided by the rate, it is a time in microseconds.
    work: u64,
    /// Tokens that the decoding requests of the step read.
    context_tokens: u64,
    /// Budget below one token that the next step receives, in micro-tokens.
    credit: u64,
    /// The credit that this step has received. Its time has passed in earlier steps.
    prepaid: u64,
    /// Percent by which each step is longer than the model says.
    pub(crate) slowdown_percent: u64,
    /// See [`Stats::work_us`](crate::Stats::work_us).
    pub(crate) work_us: u64,
}

impl StepTimer {
    /// Starts to schedule a step.
    pub(crate) fn start(&mut self, config: &EngineConfig) {
        self.prepaid = self.credit;
        let credit = self.credit + config.step_credit();
        self.credit = credit % MICRO;
        self.budget = u32::try_from(credit / MICRO).unwrap_or(u32::MAX);
    }

    /// Returns the prompt tokens that the step can still compute.
    pub(crate) const fn budget(&self) -> u32 {
        self.budget
    }

    /// Adds the prefill of `tokens` after the first `position` tokens of a prompt.
    pub(crate) fn prefill(&mut self, config: &EngineConfig, position: u32, tokens: u32) {
        self.budget -= tokens;
        self.work += u64::from(tokens) * MICRO;
        // Each token attends to all tokens before it.
        let (first, count) = (u128::from(position), u128::from(tokens));
        let attended = count * first + count * count.saturating_sub(1) / 2;
        let attention = (attended * u128::from(MICRO)).checked_div(config.attention_tokens.into());
        self.work += attention.unwrap_or(0) as u64;
    }

    /// Adds a load from host memory.
    pub(crate) fn load(&mut self, config: &EngineConfig, tokens: u32) {
        let prefill_rate = u64::from(config.prefill_tokens_per_s);
        let rate = config.host_tokens_per_s.unwrap_or(4 * prefill_rate);
        self.work += u64::from(tokens) * (MICRO * prefill_rate / rate.max(1));
    }

    /// Adds a decoding request.
    pub(crate) fn decode(&mut self, context_tokens: u32) {
        self.context_tokens += u64::from(context_tokens);
    }

    /// Returns the length of the step in microseconds.
    pub(crate) fn finish(&mut self, config: &EngineConfig) -> u64 {
        let rate = u64::from(config.prefill_tokens_per_s.max(1));
        let work = self.work.saturating_sub(self.prepaid);
        let prefill_us = work / rate;
        // The next step takes the rest below a microsecond, so that the size of chunks does not change the time of a
        // prompt.
        let is_compute_bound = prefill_us >= config.decode_step_us;
        self.work = if is_compute_bound { work % rate } else { 0 };
        let context_tokens = std::mem::take(&mut self.context_tokens);
        let read_us = (context_tokens * 1_000_000).checked_div(config.decode_read_tokens_per_s);
        let read_us = read_us.unwrap_or(0);
        let slowed = |us: u64| us + us * self.slowdown_percent / 100;
        self.work_us += slowed(prefill_us + read_us);
        slowed(prefill_us.max(config.decode_step_us) + read_us)
    }
}
