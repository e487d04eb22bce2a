//! [`ResultsView`] turns raw request counters into the rates, latencies and cache statistics that operators see.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::counts::{Counts, fraction, ratio};
use super::errors::FailureClass;

/// The ways in which a request can end, as named in [`ResultsView::outcomes_per_s`].
pub const OUTCOMES: [&str; 8] = [
    "completed",
    "empty",
    "client_error",
    "server_error",
    "overloaded",
    "timed_out",
    "cancelled",
    "rate_limited",
];

/// Statistics for the requests of a model, tenant or worker that finished in the last minute, across all gateways.
///
/// Ratios range from 0 to 1. A value is `None` if there were no requests to measure it from.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct ResultsView {
    /// The request rate. For models and the overall total, this, `outcomes_per_s`, `top_error` and `failed_ratio`
    /// cover only the last 10 s.
    pub requests_per_s: f64,
    /// Whether the gateway has only just begun to count, so that no rate is known yet.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(test, ts(as = "Option<bool>", optional))]
    pub is_rate_unknown: bool,
    /// The request rate for each of the [`OUTCOMES`] that occurred.
    pub outcomes_per_s: BTreeMap<String, f64>,
    /// The most common error among the failed requests, such as `401 invalid_api_key`.
    pub top_error: Option<String>,
    /// The fraction of requests that failed or were abandoned. A 4xx status or an empty answer counts only if its
    /// client was recently served.
    pub failed_ratio: Option<f64>,
    /// The fraction of requests whose client disconnected after waiting at least 2 s for the first token.
    pub abandoned_ratio: Option<f64>,
    /// The fraction of requests rejected by a tenant's rate limit or quota. These do not count as failures.
    pub rate_limited_ratio: Option<f64>,
    /// The fraction of completed or failed requests that met the SLO.
    pub goodput_ratio: Option<f64>,
    /// The median time to first token of streaming requests, accurate to 5 %.
    pub ttft_p50_ms: Option<f64>,
    /// The 99th percentile of the time to first token.
    pub ttft_p99_ms: Option<f64>,
    /// The mean time per output token. For requests that are not streamed, this includes the prefill.
    pub tpot_ms: Option<f64>,
    /// The cache hit rate: the fraction of prompt tokens that workers reported as cached.
    pub cache_hit_ratio: Option<f64>,
    /// Whether `cache_hit_ratio` comes from the engines' counters, because most responses report no cached tokens.
    pub cache_hits_from_engines: bool,
    /// The mean number of requests that were queued or running.
    pub concurrency: f64,
    /// Prefill throughput, counting only the prompt tokens that missed the cache.
    pub computed_tokens_per_s: f64,
    /// Output throughput. If a response has several sequences, only one is counted.
    pub output_tokens_per_s: f64,
    /// Cache misses by cause.
    pub miss_causes: Option<MissCauses>,
    /// The latency breakdown of an average request.
    pub time_ms: Option<PhasesView>,
    /// Set if prompts miss the cache because of an unstable prefix.
    pub unstable_prefix: Option<UnstablePrefix>,
    /// In shadow mode, the predicted cache hit rate on the workers that were actually selected.
    pub shadow_selected_hit_ratio: Option<f64>,
    /// In shadow mode, the predicted cache hit rate on the workers that Covey would have selected.
    pub shadow_covey_hit_ratio: Option<f64>,
}

/// Why prompt tokens missed the cache, as fractions that add up to 1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub struct MissCauses {
    /// No earlier request contained the tokens (a compulsory miss).
    pub new: f64,
    /// The tokens had been evicted (a capacity miss).
    pub evicted: f64,
    /// The tokens were cached on a different worker.
    pub elsewhere: f64,
    /// The worker that cached the tokens had stopped, restarted or left.
    pub lost: f64,
    /// The tokens were predicted to be cached, and the cache had room for them.
    pub unexpected: f64,
}

/// A request's latency breakdown, in milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub struct PhasesView {
    /// Time in the gateway's queue.
    pub queue: f64,
    /// Time from leaving the queue to the first token. `None` if most requests are not streamed.
    pub first_token: Option<f64>,
    /// The remaining time until the response was complete.
    pub decoding: f64,
}

/// Describes prompts that repeat earlier text, but miss the cache because something before that text keeps changing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub struct UnstablePrefix {
    /// The fraction of prompt tokens that a stable prefix would have turned into cache hits.
    pub ratio: f64,
    /// The mean position of the first difference, rounded down to a block boundary.
    pub position_tokens: u64,
}

impl ResultsView {
    /// Computes the statistics from counters that cover a period of `seconds`.
    pub(crate) fn new(counts: &Counts, seconds: f64) -> Self {
        use FailureClass::{Broken, ContextOverflow, Refused, Shed, Unfamiliar};
        let top_error = counts
            .errors
            .most_common(&[Broken, Shed, Refused, Unfamiliar])
            .or_else(|| counts.errors.most_common(&[ContextOverflow]));

        Self {
            outcomes_per_s: outcome_rates(counts, seconds),
            top_error: top_error.map(str::to_owned),
            cache_hits_from_engines: false,
            is_rate_unknown: false,
            requests_per_s: rounded(counts.requests as f64 / seconds),
            failed_ratio: rounded_fraction(counts.failed(), counts.requests),
            abandoned_ratio: rounded_fraction(counts.abandoned, counts.requests),
            rate_limited_ratio: rounded_fraction(counts.rate_limited, counts.requests),
            goodput_ratio: rounded_fraction(counts.good, counts.completed() + counts.failed()),
            ttft_p50_ms: counts.ttft.quantile_ms(0.5).map(rounded),
            ttft_p99_ms: counts.ttft.quantile_ms(0.99).map(rounded),
            tpot_ms: counts.tpot_ms().map(rounded),
            cache_hit_ratio: rounded_fraction(counts.cached_tokens, counts.prompt_tokens),
            // By Little's law, the mean concurrency is the total request time divided by the elapsed time.
            concurrency: rounded(counts.duration_us() as f64 / 1e6 / seconds),
            computed_tokens_per_s: rounded(counts.computed_tokens as f64 / seconds),
            output_tokens_per_s: rounded(counts.generated_tokens() as f64 / seconds),
            miss_causes: MissCauses::from_counts(counts),
            time_ms: PhasesView::from_counts(counts),
            unstable_prefix: UnstablePrefix::detect(counts),
            shadow_selected_hit_ratio: rounded_fraction(
                counts.shadow_selected_tokens,
                counts.shadow_prompt_tokens,
            ),
            shadow_covey_hit_ratio: rounded_fraction(
                counts.shadow_covey_tokens,
                counts.shadow_prompt_tokens,
            ),
        }
    }
}

impl MissCauses {
    /// Returns `None` if no miss has a known cause.
    fn from_counts(counts: &Counts) -> Option<Self> {
        let total = counts.new_tokens
            + counts.evicted_tokens
            + counts.elsewhere_tokens
            + counts.lost_tokens
            + counts.unexpected_tokens;
        let unexplained_tokens = counts.unexplained_tokens();
        let evicted_tokens = counts.evicted_tokens + counts.unexpected_tokens - unexplained_tokens;

        Some(Self {
            new: rounded_fraction(counts.new_tokens, total)?,
            evicted: rounded_fraction(evicted_tokens, total)?,
            elsewhere: rounded_fraction(counts.elsewhere_tokens, total)?,
            lost: rounded_fraction(counts.lost_tokens, total)?,
            unexpected: rounded_fraction(unexplained_tokens, total)?,
        })
    }
}

impl PhasesView {
    /// Averages over the valid requests that passed the rate limits. Returns `None` if there were none, or if many have
    /// failed: those often take no time, and would make an outage look like a speed-up.
    fn from_counts(counts: &Counts) -> Option<Self> {
        const FAILED_RATIO_MAX: f64 = 0.05;

        let requests = counts.offered();
        if fraction(counts.broken, requests)? > FAILED_RATIO_MAX {
            return None;
        }
        let engine_us = ratio(counts.prefill_us + counts.decode_us, requests)?;

        // Requests that hide their first token are assumed to have reached it as fast as the others.
        let first_token_us = if counts.is_mostly_streamed() {
            Some(ratio(counts.prefill_us, requests - counts.unstreamed)?.min(engine_us))
        } else {
            None
        };

        Some(Self {
            queue: rounded(ratio(counts.queue_us, requests)? / 1e3),
            first_token: first_token_us.map(|us| rounded(us / 1e3)),
            decoding: rounded((engine_us - first_token_us.unwrap_or(0.0)) / 1e3),
        })
    }
}

impl UnstablePrefix {
    /// Fewer affected prompts than this could be a coincidence.
    const PROMPTS_MIN: u64 = 5;

    /// Returns `None` unless enough of the sampled prompts had an unstable prefix.
    pub(crate) fn detect(counts: &Counts) -> Option<Self> {
        if counts.unstable_prompts < Self::PROMPTS_MIN {
            return None;
        }
        Some(Self {
            ratio: rounded_fraction(counts.repeated_tokens, counts.sampled_tokens)?,
            position_tokens: counts.unstable_position_sum / counts.unstable_prompts,
        })
    }
}

fn outcome_rates(counts: &Counts, seconds: f64) -> BTreeMap<String, f64> {
    let by_outcome: [u64; OUTCOMES.len()] = [
        counts.completed(),
        counts.empty,
        counts.client_errors,
        counts.broken,
        counts.shed,
        counts.abandoned,
        counts.cancelled,
        counts.rate_limited,
    ];

    OUTCOMES
        .into_iter()
        .zip(by_outcome)
        .filter(|(_, count)| *count > 0)
        .map(|(outcome, count)| (outcome.to_owned(), rounded(count as f64 / seconds)))
        .collect()
}

fn rounded_fraction(part: u64, whole: u64) -> Option<f64> {
    fraction(part, whole).map(rounded)
}

/// Rounds to three decimal places. Full precision would triple the size of a snapshot.
pub(crate) fn rounded(value: f64) -> f64 {
    (value * 1e3).round() / 1e3
}
