//! [`ResultsView`]: what the clients of a pool, a key or a worker have experienced.

use serde::{Deserialize, Serialize};

use super::counts::{self, Counts, ratio};

/// Results of the requests that have ended in the last minute, at all gateways. Shares are 0 to 1. A value is `None` if
/// there were no requests to measure it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ResultsView {
    /// For pools and their sum, this and `failed_ratio` cover only the last 10 s.
    pub requests_per_s: f64,
    /// Requests that have failed without a fault of their client, or were abandoned.
    pub failed_ratio: Option<f64>,
    /// Requests whose client has left after waiting 2 s or more for the first token.
    pub abandoned_ratio: Option<f64>,
    /// Requests that the limits of their key have rejected. They are no failures.
    pub rate_limited_ratio: Option<f64>,
    /// Requests within the SLO, of those that have completed or failed.
    pub goodput_ratio: Option<f64>,
    /// Median time to first token of the streams, within 5 %.
    pub ttft_p50_ms: Option<f64>,
    /// Its 99th percentile.
    pub ttft_p99_ms: Option<f64>,
    /// Mean time per output token.
    pub tpot_ms: Option<f64>,
    /// Prompt tokens that workers have reported as cached.
    pub cache_hit_ratio: Option<f64>,
    /// Mean number of requests that wait or run.
    pub concurrency: f64,
    /// Prompt tokens that were not cached.
    pub computed_tokens_per_s: f64,
    /// Tokens of responses. Of several sequences, one counts.
    pub output_tokens_per_s: f64,
    /// Why prompt tokens were computed.
    pub miss_causes: Option<MissCauses>,
    /// Where the time of a mean request goes.
    pub time_ms: Option<PhasesView>,
    /// Prompts that differ early, and then repeat earlier ones.
    pub unstable_prefix: Option<UnstablePrefix>,
    /// In the mode `shadow`: predicted cached share at the workers that were selected.
    pub shadow_selected_hit_ratio: Option<f64>,
    /// In the mode `shadow`: predicted cached share at the workers that the mesh would have selected.
    pub shadow_covey_hit_ratio: Option<f64>,
}

/// Shares of the computed prompt tokens. Their sum is 1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct MissCauses {
    /// No earlier request had them.
    pub new: f64,
    /// A cache has dropped them.
    pub evicted: f64,
    /// Another worker had them.
    pub elsewhere: f64,
    /// Their worker has stopped, restarted or left.
    pub lost: f64,
}

/// The parts of a request's duration, in milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct PhasesView {
    /// In the queue of the gateway.
    pub queue: f64,
    /// From then until the engine's first token. Only streams show it.
    pub first_token: f64,
    /// The rest.
    pub decoding: f64,
}

/// Text that would be cached if the prompts did not differ before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct UnstablePrefix {
    /// Its share of the prompt tokens.
    pub ratio: f64,
    /// Mean position of the difference, rounded down to blocks.
    pub position_tokens: u64,
}

impl ResultsView {
    pub(crate) fn of(it: &Counts, seconds: f64) -> Self {
        let per_s = |count: u64| rounded(count as f64 / seconds);
        let mean_ms = |us| {
            Some(rounded(
                ratio(us, it.requests.saturating_sub(it.limited))? / 1e3,
            ))
        };
        let explained = it.new_tokens + it.evicted_tokens + it.elsewhere_tokens + it.lost_tokens;
        let cause = |tokens| share(tokens, explained).unwrap_or(0.0);
        Self {
            requests_per_s: per_s(it.requests),
            failed_ratio: share(it.failed(), it.requests),
            abandoned_ratio: share(it.abandoned, it.requests),
            rate_limited_ratio: share(it.limited, it.requests),
            goodput_ratio: share(it.good, it.judged()),
            ttft_p50_ms: it.first_token.quantile_ms(0.5).map(rounded),
            ttft_p99_ms: it.first_token.quantile_ms(0.99).map(rounded),
            tpot_ms: it.tpot_ms().map(rounded),
            cache_hit_ratio: share(it.cached_tokens, it.prompt_tokens),
            // Little's law.
            concurrency: rounded(it.duration_us() as f64 / 1e6 / seconds),
            computed_tokens_per_s: per_s(it.computed_tokens),
            output_tokens_per_s: per_s(it.output_tokens),
            miss_causes: (explained > 0).then(|| MissCauses {
                new: cause(it.new_tokens),
                evicted: cause(it.evicted_tokens),
                elsewhere: cause(it.elsewhere_tokens),
                lost: cause(it.lost_tokens),
            }),
            time_ms: mean_ms(it.queue_us).map(|queue| PhasesView {
                queue,
                first_token: mean_ms(it.engine_us).unwrap_or(0.0),
                decoding: mean_ms(it.decoding_us).unwrap_or(0.0),
            }),
            unstable_prefix: UnstablePrefix::of(it),
            shadow_selected_hit_ratio: share(it.shadow_selected_tokens, it.shadow_prompt_tokens),
            shadow_covey_hit_ratio: share(it.shadow_mesh_tokens, it.shadow_prompt_tokens),
        }
    }
}

impl UnstablePrefix {
    /// Number of such prompts that is no longer chance.
    const PROMPTS_MIN: u64 = 5;

    pub(crate) fn of(it: &Counts) -> Option<Self> {
        let share = share(it.repeated_tokens, it.sampled_tokens)?;
        (it.changed >= Self::PROMPTS_MIN).then(|| Self {
            ratio: share,
            position_tokens: it.changed_at_tokens / it.changed,
        })
    }
}

fn share(part: u64, whole: u64) -> Option<f64> {
    counts::share(part, whole).map(rounded)
}

/// Rounds to three decimals. All digits would triple the size of a snapshot.
pub(crate) fn rounded(value: f64) -> f64 {
    (value * 1e3).round() / 1e3
}
