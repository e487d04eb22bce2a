//! [`PrefillPlan`] decides whether a request uses a separate prefill worker (prefill/decode disaggregation).
//!
//! With [vLLM], a decode worker can prefill the prompt itself, so a failed prefill worker only costs time. With
//! [SGLang] it cannot, so the request needs another prefill worker. The router's caller performs the KV transfer
//! handshake.
//!
//! [vLLM]: https://docs.vllm.ai/en/latest/features/disagg_prefill/
//! [SGLang]: https://docs.sglang.io/advanced_features/pd_disaggregation.html

use covey_prompt::Request;

use crate::config::{Config, Transfer};
use crate::workers::WorkerNo;

/// The most vLLM prefill workers that a request tries before its decode worker prefills the prompt itself.
const VLLM_ATTEMPTS_MAX: usize = 2;

/// The prefill workers that one request has tried.
#[derive(Clone, Debug, Default)]
pub(crate) struct PrefillPlan {
    current: Option<WorkerNo>,
    failed: Vec<WorkerNo>,
    has_failed_transfer: bool,
}

impl PrefillPlan {
    /// Returns whether the decode worker cannot serve the request without a prefill worker.
    pub(crate) fn is_required(request: &Request, config: &Config) -> bool {
        request.api.is_some() && config.transfer == Transfer::Sglang
    }

    /// Returns whether a prefill worker should compute the prompt.
    pub(crate) fn is_wanted(&self, request: &Request, config: &Config) -> bool {
        if Self::is_required(request, config) {
            return true;
        }

        // A short prompt is faster to compute than to transfer. A prompt that cannot be parsed may be of any length.
        let prompt = &request.prompt;
        let tokens = prompt.token_count().unwrap_or(prompt.tokens());
        let is_short = prompt.is_scorable && tokens < config.prefill_tokens_min;

        request.api.is_some()
            && !is_short
            && !self.has_failed_transfer
            && self.failed.len() < VLLM_ATTEMPTS_MAX
    }

    /// Returns the prefill workers that have failed the request.
    pub(crate) fn failed(&self) -> &[WorkerNo] {
        &self.failed
    }

    /// Returns the failed prefill workers and the current one.
    pub(crate) fn used(&self) -> Vec<WorkerNo> {
        self.failed.iter().copied().chain(self.current).collect()
    }

    /// Records the prefill worker of the current attempt.
    pub(crate) const fn start(&mut self, worker: WorkerNo) {
        self.current = Some(worker);
    }

    /// Marks the current prefill worker as failed, so that it is not selected again.
    pub(crate) fn exclude_current(&mut self) {
        self.failed.extend(self.current.take());
    }

    /// Records that the KV transfer failed. Later attempts use a prefill worker only if the engine requires one.
    pub(crate) const fn record_failed_transfer(&mut self) {
        self.has_failed_transfer = true;
    }
}
