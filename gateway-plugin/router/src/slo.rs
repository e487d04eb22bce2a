//! [`Slo`] defines the latency limits that a request must meet to count as goodput. It is used for reporting, and
//! affects routing only between zones. The gateway and the simulator both resolve their `[slo]` tables through [`PartialSlo`].

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// A model's service level objective (SLO).
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Slo {
    /// The base limit for the time to first token (TTFT), in milliseconds.
    #[serde(rename = "ttft_ms")]
    pub ttft_ms: f64,
    /// The additional TTFT allowed per 1,000 prompt tokens, in milliseconds.
    #[serde(rename = "ttft_per_1000_tokens_ms")]
    pub ttft_per_1000_tokens_ms: f64,
    /// The limit for a response's mean time per output token (TPOT), in milliseconds.
    #[serde(rename = "tpot_ms")]
    pub tpot_ms: f64,
    /// The fraction of requests that must meet both limits, from 0 to 1.
    #[serde(rename = "target")]
    pub target: f64,
}

impl Slo {
    /// Returns the TTFT limit for a prompt of `prompt_tokens` tokens, in milliseconds.
    #[must_use]
    pub fn ttft_limit_ms(&self, prompt_tokens: u64) -> f64 {
        self.ttft_ms + self.ttft_per_1000_tokens_ms * prompt_tokens as f64 / 1e3
    }
}

impl Default for Slo {
    /// Returns limits about ten times looser than typical SLOs, so that only a real problem violates them.
    fn default() -> Self {
        Self {
            ttft_ms: 10_000.0,
            ttft_per_1000_tokens_ms: 500.0,
            tpot_ms: 500.0,
            target: 0.9,
        }
    }
}

/// The values that an `[slo]` table sets explicitly.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct PartialSlo {
    /// The TTFT limit.
    pub ttft: Option<Duration>,
    /// The additional TTFT allowed per 1,000 prompt tokens.
    pub ttft_per_1000_tokens: Option<Duration>,
    /// The limit for a response's mean TPOT.
    pub tpot: Option<Duration>,
    /// The fraction of requests that must meet both limits, from 0 to 1.
    pub target: Option<f64>,
}

impl PartialSlo {
    /// Fills in the defaults. The default allowance for long prompts belongs to the default TTFT limit, so an explicit
    /// `ttft` does not get it.
    #[must_use]
    pub fn resolve(self) -> Slo {
        let mut defaults = Slo::default();
        if self.ttft.is_some() {
            defaults.ttft_per_1000_tokens_ms = 0.0;
        }

        let to_ms = |duration: Duration| duration.as_nanos() as f64 / 1e6;
        Slo {
            ttft_ms: self.ttft.map_or(defaults.ttft_ms, to_ms),
            ttft_per_1000_tokens_ms: self
                .ttft_per_1000_tokens
                .map_or(defaults.ttft_per_1000_tokens_ms, to_ms),
            tpot_ms: self.tpot.map_or(defaults.tpot_ms, to_ms),
            target: self.target.unwrap_or(defaults.target),
        }
    }
}
