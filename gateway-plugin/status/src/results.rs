//! [`Results`]: recent requests, errors, times to first token and cache hits of the whole mesh, by model.
//!
//! Gateways report counters. Their increases are summed over a window, so a restart or a late report of one gateway
//! causes no jump.

use std::collections::{BTreeMap, VecDeque};

use covey_mesh::input::{FIRST_TOKEN_BOUNDS_MS, ModelStats};
use serde::{Deserialize, Serialize};

use super::reports::Reporter;

/// Window for the rate of requests and errors in milliseconds. It is short, so that an outage shows at once.
const RATE_MS: u64 = 10_000;
/// Window for latencies and cache hits in milliseconds. It is long enough for light traffic.
pub(super) const SHARE_MS: u64 = 60_000;
/// Share of failed requests that starts an incident. It ends below half of this, so that a steady share does not flap.
const FAILED_SHARE_MIN: f64 = 0.05;
/// Milliseconds over which failures must be spread. The streams that break with one worker are no lasting problem.
const FAILING_MS_MIN: u64 = 3_000;
/// Milliseconds with successes and without failures after which requests no longer count as failing.
const RECOVERED_MS: u64 = 5_000;
/// Failures that the successes must have avoided, at the earlier share. By chance, this happens with a probability of
/// e⁻⁵, below 1 %.
const AVOIDED_FAILURES_MIN: f64 = 5.0;
/// Number of models with their own results. Peers supply the names.
const MODELS_MAX: usize = 256;
/// Name of the sum of the models beyond a limit.
pub(super) const OTHER_MODELS: &str = "(other)";

/// Recent results of requests. A value is `None` if there were no requests to measure it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ResultsView {
    /// Requests that ended per second, over the last 10 s.
    pub requests_per_s: f64,
    /// Share of them that failed without a fault of their client, 0 to 1.
    pub failed_share: Option<f64>,
    /// Median time to first token of the streams of the last minute, in milliseconds.
    pub first_token_p50_ms: Option<f64>,
    /// Its 99th percentile.
    pub first_token_p99_ms: Option<f64>,
    /// Share of the prompt tokens of the last minute that workers reported as cached, 0 to 1.
    pub cached_share: Option<f64>,
    /// The part of `cached_share` that the routing gateway knew of only through other gateways.
    pub through_mesh_share: Option<f64>,
    /// The same as tokens per second.
    pub through_mesh_tokens_per_s: Option<f64>,
    /// In the mode `shadow`: predicted cached share at the workers that were selected.
    pub shadow_selected_share: Option<f64>,
    /// In the mode `shadow`: predicted cached share at the workers that the mesh would have selected.
    pub shadow_mesh_share: Option<f64>,
}

/// Requests for a model that keep failing.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Failing {
    pub(super) model: String,
    pub(super) share: f64,
    pub(super) last_error: String,
    pub(super) for_ms: u64,
}

/// The recent increases of the counters of all gateways. Times are those of a clock that never goes back.
#[derive(Debug, Default)]
pub(super) struct Results {
    /// Last counters of each gateway that reports.
    last: BTreeMap<String, Vec<ModelStats>>,
    /// Increases by model, oldest first.
    increases: BTreeMap<String, VecDeque<(u64, ModelStats)>>,
    /// Time of the first report.
    started_ms: Option<u64>,
}

impl Results {
    /// Adds the increases since the previous reports. The first report after a pause has none: its requests are not
    /// recent.
    pub(super) fn update(&mut self, now_ms: u64, reporters: &[Reporter<'_>]) {
        let last = std::mem::take(&mut self.last);
        for reporter in reporters {
            self.started_ms.get_or_insert(now_ms);
            let models = &reporter.stats.models;
            self.last.insert(reporter.name.to_owned(), models.clone());
            let Some(before) = last.get(reporter.name) else {
                continue;
            };
            for stats in models {
                let before = before.iter().find(|known| known.model == stats.model);
                self.add(now_ms, increase(before, stats));
            }
        }
        self.increases.retain(|_, increases| {
            increases.retain(|(at_ms, _)| now_ms - at_ms < SHARE_MS);
            !increases.is_empty()
        });
    }

    fn add(&mut self, now_ms: u64, increase: ModelStats) {
        if increase.requests == 0 {
            return;
        }
        let has_room =
            self.increases.len() < MODELS_MAX || self.increases.contains_key(&*increase.model);
        let name = if has_room {
            &*increase.model
        } else {
            OTHER_MODELS
        };
        let increases = self.increases.entry(name.to_owned()).or_default();
        match increases.back_mut().filter(|(at_ms, _)| *at_ms == now_ms) {
            Some((_, sum)) => sum.add(&increase),
            None => increases.push_back((now_ms, increase)),
        }
    }

    /// Returns the models that had requests in the last minute.
    pub(super) fn models(&self) -> impl Iterator<Item = &str> {
        self.increases.keys().map(String::as_str)
    }

    /// Returns the results of one model, or of all.
    pub(super) fn view(&self, now_ms: u64, model: Option<&str>) -> ResultsView {
        let observed_ms = now_ms - self.started_ms.unwrap_or(now_ms);
        let seconds = |window_ms: u64| observed_ms.clamp(1_000, window_ms) as f64 / 1e3;
        let short = self.sum(now_ms, model, RATE_MS);
        let long = self.sum(now_ms, model, SHARE_MS);
        let through_mesh_share = share(long.through_mesh_tokens, long.prompt_tokens);
        ResultsView {
            requests_per_s: short.requests as f64 / seconds(RATE_MS),
            failed_share: share(short.failed, short.requests),
            first_token_p50_ms: quantile_ms(&long.first_token, 0.5),
            first_token_p99_ms: quantile_ms(&long.first_token, 0.99),
            cached_share: share(long.cached_tokens, long.prompt_tokens),
            through_mesh_share,
            through_mesh_tokens_per_s: through_mesh_share
                .map(|_| long.through_mesh_tokens as f64 / seconds(SHARE_MS)),
            shadow_selected_share: share(long.shadow_selected_tokens, long.shadow_prompt_tokens),
            shadow_mesh_share: share(long.shadow_mesh_tokens, long.shadow_prompt_tokens),
        }
    }

    /// Returns the sum of the increases of one model, or of all, in a window.
    pub(super) fn sum(&self, now_ms: u64, model: Option<&str>, window_ms: u64) -> ModelStats {
        let selected = (self.increases.iter())
            .filter(|(name, _)| model.is_none_or(|model| model == name.as_str()));
        let mut sum = ModelStats::default();
        for (at_ms, increase) in selected.flat_map(|(_, increases)| increases) {
            if now_ms - at_ms < window_ms {
                sum.add(increase);
            }
        }
        sum
    }

    /// Returns the models whose requests keep failing. Failures before `explained_ms` of a model belong to another
    /// incident. `is_incident` tells whether the failures of a model are an incident already.
    pub(super) fn failing(
        &self,
        now_ms: u64,
        explained_ms: impl Fn(&str) -> u64,
        is_incident: impl Fn(&str) -> bool,
    ) -> Vec<Failing> {
        let of = |(model, increases): (&String, &VecDeque<(u64, ModelStats)>)| {
            let from_ms = explained_ms(model);
            let failures = increases.iter().filter(|(_, it)| it.failed > 0);
            let mut times = failures.map(|(ms, _)| *ms).filter(|ms| *ms >= from_ms);
            let (first_ms, last_ms) = (times.next()?, times.next_back()?);
            let later = self.sum(now_ms, Some(model), now_ms - last_ms);
            // Under light traffic, the short window can be empty.
            let window_ms = (now_ms - first_ms + 1).min(RATE_MS + now_ms - last_ms);
            let sum = self.sum(now_ms, Some(model), window_ms);
            // Under light traffic, a few successes in a row are chance.
            let earlier = share(sum.failed, sum.requests.saturating_sub(later.requests))?;
            let has_recovered = now_ms - last_ms >= RECOVERED_MS
                && later.requests as f64 * earlier >= AVOIDED_FAILURES_MIN;
            let share = share(sum.failed, sum.requests)?;
            let share_min = FAILED_SHARE_MIN / if is_incident(model) { 2.0 } else { 1.0 };
            let is_lasting = last_ms - first_ms >= FAILING_MS_MIN && !has_recovered;
            (is_lasting && share >= share_min).then(|| Failing {
                model: model.clone(),
                share,
                last_error: sum.last_error.to_string(),
                for_ms: now_ms - first_ms,
            })
        };
        self.increases.iter().filter_map(of).collect()
    }
}

fn increase(before: Option<&ModelStats>, now: &ModelStats) -> ModelStats {
    let mut increase = now.clone();
    // Fewer requests than before mean that the gateway has restarted, and counts from 0.
    if let Some(before) = before.filter(|before| before.requests <= now.requests) {
        for (count, earlier) in increase.counters_mut().zip(before.counters()) {
            *count = count.saturating_sub(earlier);
        }
    }
    increase
}

fn share(part: u64, whole: u64) -> Option<f64> {
    (whole > 0).then(|| (part as f64 / whole as f64).min(1.0))
}

/// Interpolates within a bucket, as Prometheus' `histogram_quantile` does.
fn quantile_ms(buckets: &[u64], quantile: f64) -> Option<f64> {
    let mut rank = quantile * buckets.iter().map(|count| *count as f64).sum::<f64>();
    let mut lower = 0.0;
    for (nth, count) in buckets.iter().map(|count| *count as f64).enumerate() {
        let upper = FIRST_TOKEN_BOUNDS_MS
            .get(nth)
            .map_or(lower, |ms| *ms as f64);
        if count > 0.0 && rank <= count {
            return Some(lower + (upper - lower) * rank / count);
        }
        (rank, lower) = (rank - count, upper);
    }
    None
}
