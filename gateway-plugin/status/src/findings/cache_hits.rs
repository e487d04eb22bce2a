//! Compares the cache hits that engines count in their metrics with the router's uncorrected prediction.
//!
//! This works even if responses omit `cached_tokens`. Far fewer hits than predicted are a finding. Far more are only a
//! hint, because an external KV store has the same effect as an understated cache size.

use super::Finding;
use crate::engine_history::EngineHistory;
use crate::engine_reading::CacheCounters;
use crate::incident::Text;
use crate::incident_kind::IncidentKind;
use crate::models::{ENABLE_PREFIX_CACHING, ModelView};
use crate::own::clients::SERVED_RETENTION_MS;
use crate::results::counts::{fraction, ratio};
use crate::results::{MINUTE_MS, Results};
use crate::text::{list, model_phrase, plural};
use crate::worker::WorkerView;

/// The periods that are compared. The short one reacts sooner, and the long one suits light traffic.
const PERIODS_MS: [u64; 2] = [30_000, MINUTE_MS];
const REQUESTS_MIN: u64 = 16;
/// Hit rates that differ by less than this are never reported.
const DIFFERENCE_MIN: f64 = 0.2;
/// Hits are lost if the engines confirm less than this fraction of them. Hybrid models routinely fall short by less.
const CONFIRMED_FRACTION_MIN: f64 = 0.25;
/// An engine's counters describe the gateways' requests only if both saw the same prompt tokens, up to this factor.
const VOLUME_FACTOR_MAX: f64 = 1.5;

/// The remedy for misses that a lack of cache memory cannot explain.
pub(super) const UNEXPECTED_MISSES_REMEDY: &str = "Predicted hits keep missing although the caches have room. Look for a chat template or a proxy that inserts changing text such as the time, and for data-parallel ranks without `data_parallel`. Also check that prefix caching is on, and that the cache size in `covey workers list` is real.";

/// The sources of a pool's predicted and measured cache hits.
pub(crate) struct PoolHits<'a> {
    /// The pool's eligible workers.
    pub(crate) workers: &'a [&'a WorkerView],
    pub(crate) results: &'a Results,
    pub(crate) engines: &'a EngineHistory,
}

/// Remembers whether a pool can cache prefixes. Some models cannot, and an alert about them would never clear.
#[derive(Debug, Default)]
pub(crate) struct CacheHistory {
    last_hit_ms: Option<u64>,
}

/// The predicted and measured hits of one or more workers.
#[derive(Clone, Copy, Default)]
struct Comparison {
    requests: u64,
    prompt_tokens: u64,
    /// The prompt tokens of the requests whose responses had `cached_tokens`.
    reported_tokens: u64,
    predicted_tokens: u64,
    /// The `predicted_tokens` at workers whose requests in flight exceeded their cache.
    crowded_tokens: u64,
    /// The most hits that rounding to whole blocks can cost. Hybrid models have blocks of hundreds of tokens.
    rounding_tokens: u64,
    measured: CacheCounters,
    /// The part of `measured` that was counted while running requests filled the cache.
    measured_while_full: CacheCounters,
}

impl CacheHistory {
    /// Returns a finding if some or all of the pool's workers have lost their cache hits.
    pub(crate) fn update(&mut self, pool: &ModelView, hits: &PoolHits<'_>) -> Option<Finding> {
        let now_ms = hits.results.now_ms;
        self.last_hit_ms
            .take_if(|at_ms| now_ms - *at_ms > SERVED_RETENTION_MS);
        if pool.results.cache_hit_ratio > Some(0.0) {
            self.last_hit_ms = Some(now_ms);
        }

        let disabled: Vec<_> = hits
            .prefilling_workers()
            .filter(|worker| worker.engine.is_prefix_caching_off)
            .map(|worker| worker.id.as_str())
            .collect();
        if !disabled.is_empty() && self.last_hit_ms.is_some() {
            return Some(finding(
                &pool.name,
                &disabled,
                "prefix caching is off",
                ENABLE_PREFIX_CACHING,
            ));
        }

        PERIODS_MS
            .into_iter()
            .find_map(|period_ms| hits.shortfall(pool, period_ms))
    }
}

impl PoolHits<'_> {
    /// Returns a hint if the pool's engines have far more hits than predicted.
    pub(crate) fn surplus_hint(&self, pool: &str) -> Option<String> {
        let total = Comparison::sum(&self.compare(MINUTE_MS));
        total.has_surplus()?.then(|| {
format!(
"{} has more cache hits than expected: {}. This is normal with an external KV store, or just after the gateways have started. Otherwise, the cache size may be understated: check engines.capacity_tokens and engines.offload_tokens",
model_phrase(pool), total.describe())
})
    }

    /// Returns whether most of the pool's predicted hits miss although its caches have room, according to the responses
    /// or to the engines' counters.
    pub(crate) fn has_unexpected_misses(&self, pool: &str) -> bool {
        PERIODS_MS.into_iter().any(|period_ms| {
            let counts = self.results.sum(Some(pool), period_ms);
            let missed = fraction(counts.unexplained_tokens(), counts.looked_up_tokens);
            let in_responses = counts.requests >= REQUESTS_MIN
                && missed >= Some(DIFFERENCE_MIN)
                && 2 * counts.unexpected_tokens > counts.predicted_tokens;

            let total = Comparison::sum(&self.compare_unreported(period_ms));
            let in_counters = total.has_shortfall() == Some(true) && !total.is_crowded();
            in_responses || in_counters
        })
    }

    /// Like [`Self::compare`], but omits the workers whose responses report their cached tokens. For those, the router
    /// compares each request and finds a more specific cause.
    fn compare_unreported(&self, period_ms: u64) -> Vec<(&str, Comparison)> {
        let mut workers = self.compare(period_ms);
        workers.retain(|(_, hits)| 2 * hits.reported_tokens <= hits.prompt_tokens);
        workers
    }

    fn shortfall(&self, pool: &ModelView, period_ms: u64) -> Option<Finding> {
        let mut workers = self.compare_unreported(period_ms);
        if Comparison::sum(&workers).has_shortfall() != Some(true) {
            workers.retain(|(_, hits)| hits.has_shortfall() == Some(true));
        }
        if workers.is_empty() {
            return None;
        }

        let ids: Vec<_> = workers.iter().map(|(id, _)| *id).collect();
        let total = Comparison::sum(&workers);
        let action = if total.is_crowded() {
            let remedy = pool.thrashing_remedy();
            format!("The requests in flight do not fit into the KV caches. {remedy}")
        } else {
            UNEXPECTED_MISSES_REMEDY.to_owned()
        };
        Some(finding(&pool.name, &ids, &total.describe(), &action))
    }

    fn prefilling_workers(&self) -> impl Iterator<Item = &WorkerView> {
        self.workers
            .iter()
            .copied()
            .filter(|worker| matches!(worker.role.as_str(), "both" | "prefill"))
    }

    /// Returns the IDs and hits of the workers that can be compared over the last `period_ms`.
    fn compare(&self, period_ms: u64) -> Vec<(&str, Comparison)> {
        self.prefilling_workers()
            .filter(|worker| !worker.engine.is_prefix_caching_off)
            .filter_map(|worker| {
                Some((worker.id.as_str(), self.compare_worker(worker, period_ms)?))
            })
            .collect()
    }

    /// Returns `None` if the engine has counted other prompts than the gateways. It may have clients of its own, or long
    /// requests may have started in one period and finished in another.
    fn compare_worker(&self, worker: &WorkerView, period_ms: u64) -> Option<Comparison> {
        let window = self.results.workers.get(worker.id.as_str())?;
        let mut hits = Comparison {
            measured: self.engines.cache_counters(&worker.id, period_ms),
            measured_while_full: self.engines.full_cache_counters(&worker.id, period_ms),
            ..Comparison::default()
        };

        for (at_ms, counts) in &window.buckets {
            if self.results.now_ms - at_ms < period_ms {
                hits.requests += counts.offered();
                hits.prompt_tokens += counts.looked_up_tokens;
                hits.reported_tokens += counts.prompt_tokens;
                hits.predicted_tokens += counts.predicted_tokens;
                hits.crowded_tokens += counts.crowded_tokens;
            }
        }
        let block_tokens = worker.engine.block_tokens.unwrap_or(0);
        hits.rounding_tokens = hits.requests.saturating_mul(block_tokens.into());

        let volume = ratio(hits.measured.queried_tokens, hits.prompt_tokens)?;
        (1.0 / VOLUME_FACTOR_MAX..=VOLUME_FACTOR_MAX)
            .contains(&volume)
            .then_some(hits)
    }
}

impl Comparison {
    fn sum(workers: &[(&str, Self)]) -> Self {
        workers.iter().fold(Self::default(), |sum, (_, hits)| Self {
            requests: sum.requests.saturating_add(hits.requests),
            prompt_tokens: sum.prompt_tokens.saturating_add(hits.prompt_tokens),
            reported_tokens: sum.reported_tokens.saturating_add(hits.reported_tokens),
            predicted_tokens: sum.predicted_tokens.saturating_add(hits.predicted_tokens),
            crowded_tokens: sum.crowded_tokens.saturating_add(hits.crowded_tokens),
            rounding_tokens: sum.rounding_tokens.saturating_add(hits.rounding_tokens),
            measured: sum.measured.plus(hits.measured),
            measured_while_full: sum.measured_while_full.plus(hits.measured_while_full),
        })
    }

    /// Returns the engines' hit rate, or `None` if there were too few requests to judge it.
    fn measured_ratio(&self) -> Option<f64> {
        if self.requests < REQUESTS_MIN {
            return None;
        }
        self.measured.hit_ratio()
    }

    fn has_shortfall(&self) -> Option<bool> {
        let expected_tokens = self.predicted_tokens.saturating_sub(self.rounding_tokens);
        let expected = fraction(expected_tokens, self.prompt_tokens)?;
        let measured = self.measured_ratio()?;
        Some(measured < CONFIRMED_FRACTION_MIN * expected && expected - measured >= DIFFERENCE_MIN)
    }

    /// Returns whether many prompts went to full caches, which can evict a prompt while its request waits. The gateways
    /// count a request only when it finishes, so the engines show the onset sooner.
    const fn is_crowded(&self) -> bool {
        self.crowded_tokens > self.predicted_tokens / 4
            || self.measured_while_full.queried_tokens > self.measured.queried_tokens / 2
    }

    fn has_surplus(&self) -> Option<bool> {
        let predicted = fraction(self.predicted_tokens, self.prompt_tokens)?;
        Some(self.measured_ratio()? - predicted >= DIFFERENCE_MIN)
    }

    fn describe(&self) -> String {
        let measured = 100.0 * self.measured.hit_ratio().unwrap_or(0.0);
        let predicted = 100.0 * fraction(self.predicted_tokens, self.prompt_tokens).unwrap_or(0.0);
        format!("the measured hit rate is {measured:.0} %, where {predicted:.0} % was predicted")
    }
}

fn finding(pool: &str, workers: &[&str], evidence: &str, action: &str) -> Finding {
    let count = workers.len();
    let subject_and_verb = plural(count, "worker recomputes", "workers recompute");
    let text = Text::new(
        format!("{count} {subject_and_verb} repeated prompts: {evidence}"),
        "The time to first token rises, and the same traffic needs more workers.",
        action,
    );

    let location = format!("{} of {}", list(workers), model_phrase(pool));
    Finding::new(IncidentKind::CacheHitsLost, pool, location, text)
}
