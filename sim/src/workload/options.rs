//! Client settings that exercise the scheduler: a tenant's rate limits, and requests other than plain completions.

use std::num::NonZeroU64;

use covey_router::RateLimits;
use serde::{Deserialize, Serialize};

/// A tenant's rate limits, for all gateways together. `None` is no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct TenantLimits {
    /// Requests in flight, including queued ones.
    #[serde(rename = "requests_max")]
    pub requests_max: Option<NonZeroU64>,
    /// Requests per minute.
    #[serde(rename = "requests_per_minute")]
    pub requests_per_minute: Option<NonZeroU64>,
    /// Prompt and output tokens per minute.
    #[serde(rename = "tokens_per_minute")]
    pub tokens_per_minute: Option<NonZeroU64>,
}

impl From<TenantLimits> for RateLimits {
    fn from(limits: TenantLimits) -> Self {
        Self {
            requests_max: limits.requests_max,
            requests_per_minute: limits.requests_per_minute,
            tokens_per_minute: limits.tokens_per_minute,
        }
    }
}

/// What a request asks for, and how much of that the engine really does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum RequestForm {
    /// One completion.
    #[serde(rename = "plain")]
    #[default]
    Plain,
    /// This many completions (`n`), each of which occupies a slot.
    #[serde(rename = "sequences")]
    Sequences(u8),
    /// Asks for this many completions, but the engine generates one. vLLM treats `best_of` like this.
    #[serde(rename = "ignored-sequences")]
    IgnoredSequences(u16),
    /// A text prompt with this many extra bytes that never reach the model, like a field that the chat template omits.
    #[serde(rename = "ignored-text")]
    IgnoredText(u16),
    /// Runs the model without generating, like an embedding or scoring request.
    #[serde(rename = "computation")]
    Computation,
    /// Crashes the engine that computes it.
    #[serde(rename = "crashing")]
    Crashing,
    /// Gets status 500 from every engine, like a request with a dead image link.
    #[serde(rename = "failing")]
    Failing,
    /// Gets this status if a gateway repeats it after an engine has accepted it, like behind an idempotency check.
    #[serde(rename = "failing-repeats")]
    FailingRepeats(u16),
}

impl RequestForm {
    /// Returns the number of sequences according to the request body.
    #[must_use]
    pub fn claimed_sequences(self) -> u32 {
        if let Self::IgnoredSequences(count) = self {
            return count.max(1).into();
        }
        self.actual_sequences()
    }

    /// Returns the number of sequences that the engine runs.
    #[must_use]
    pub fn actual_sequences(self) -> u32 {
        if let Self::Sequences(count) = self {
            return count.max(1).into();
        }
        1
    }
}
