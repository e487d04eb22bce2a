//! [`PrefillPlan`]: decides whether a prefill worker computes the prompt of a request for its decode worker.
//!
//! A decode worker of vLLM can compute the prompt itself, so a failed prefill worker costs only time ([disaggregated
//! prefilling](https://docs.vllm.ai/en/latest/features/disagg_prefill/)). One of SGLang cannot, and needs another
//! prefill worker ([PD disaggregation](https://docs.sglang.io/advanced_features/pd_disaggregation.html)). The
//! handshakes are the drivers' part.

use covey_prompt::Request;

use crate::config::{Config, Transfer};
use crate::workers::WorkerNo;

/// Prefill workers of vLLM that are tried for one request. After that, the decode worker computes the prompt.
const VLLM_ATTEMPTS_MAX: usize = 2;

/// The prefill workers of one request.
#[derive(Debug, Default)]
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
        // The length of a prompt that cannot be read is unknown. A short one is computed faster than transferred.
        let is_short = request.prompt.is_scorable
            && request
                .prompt
                .token_count()
                .unwrap_or(request.prompt.tokens())
                < config.prefill_tokens_min;
        request.api.is_some()
            && !is_short
            && !self.has_failed_transfer
            && self.failed.len() < VLLM_ATTEMPTS_MAX
    }

    /// Returns the prefill workers that have failed the request.
    pub(crate) fn failed(&self) -> &[WorkerNo] {
        &self.failed
    }

    /// Returns those that have failed it, and the current one.
    pub(crate) fn used(&self) -> Vec<WorkerNo> {
        self.failed.iter().copied().chain(self.current).collect()
    }

    pub(crate) const fn start(&mut self, worker: WorkerNo) {
        self.current = Some(worker);
    }

    /// Excludes the current prefill worker.
    pub(crate) fn exclude_current(&mut self) {
        self.failed.extend(self.current.take());
    }

    pub(crate) const fn record_failed_transfer(&mut self) {
        self.has_failed_transfer = true;
    }
}
