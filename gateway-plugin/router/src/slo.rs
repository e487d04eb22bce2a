//! [`Slo`]: the latencies within which a request counts as goodput. It affects only what operators see.

use serde::{Deserialize, Serialize};

/// The service level objective of a model.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Slo {
    /// Longest time to first token of an empty prompt.
    pub ttft_ms: f64,
    /// Additional time for each 1,000 prompt tokens.
    pub ttft_per_1000_tokens_ms: f64,
    /// Longest mean time between the tokens of a response.
    #[serde(rename = "tpot_ms", alias = "time_per_output_token_ms")]
    pub time_per_output_token_ms: f64,
    /// Share of the requests that must be within these limits, 0 to 1.
    #[serde(rename = "target", alias = "share")]
    pub share: f64,
}

impl Slo {
    /// Returns the longest time to first token of a prompt, in milliseconds.
    #[must_use]
    pub fn first_token_ms(&self, prompt_tokens: u64) -> f64 {
        self.ttft_ms + self.ttft_per_1000_tokens_ms * prompt_tokens as f64 / 1e3
    }
}

impl Default for Slo {
    /// About ten times the usual limits, so that only a real problem misses it.
    fn default() -> Self {
        Self {
            ttft_ms: 10_000.0,
            ttft_per_1000_tokens_ms: 500.0,
            time_per_output_token_ms: 500.0,
            share: 0.9,
        }
    }
}
