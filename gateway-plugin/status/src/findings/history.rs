//! The *history* rule: a pool has become much slower at a similar load, or a worker keeps restarting.
//!
//! Load is measured as throughput per worker, not as concurrency. Slower engines also raise the concurrency, which would
//! make every slowdown look like an overload.

use std::collections::{BTreeMap, VecDeque};

use super::Finding;
use crate::changes::{ChangeKind, ChangeLog};
use crate::engine_history::{CrashLoop, EngineHistory};
use crate::incident::Text;
use crate::incident_kind::IncidentKind;
use crate::models::ModelView;
use crate::own::clients::SERVED_RETENTION_MS;
use crate::results::counts::ratio;
use crate::results::{MINUTE_MS, Results};
use crate::text::{duration, list, model_phrase, plural};
use crate::worker::WorkerView;

/// How many times slower than expected a pool must be. An incident lasts down to [`LASTING_SLOWDOWN_MIN`].
const SLOWDOWN_MIN: f64 = 3.0;
const LASTING_SLOWDOWN_MIN: f64 = 2.0;
/// Traffic is similar to earlier traffic if it is at most this many times as heavy.
const SIMILAR_FACTOR: f64 = 2.0;
/// Above this compute utilization, a little more load can explain any latency.
const UTILIZATION_MAX: f64 = 0.9;
/// Shorter times are never reported, because a busy gateway or network could account for them.
const TPOT_MS_MIN: f64 = 15.0;
const TTFT_MS_MIN: f64 = 1_000.0;
/// The periods over which the speed may be measured, shortest first, and the requests that a period needs.
const PERIODS_MS: [u64; 2] = [20_000, MINUTE_MS];
const REQUESTS_MIN: u64 = 8;
const SAMPLE_INTERVAL_MS: u64 = 5_000;
/// How long samples are kept. A slowdown that lasts this long becomes the new normal.
const HISTORY_MS: u64 = 3_600_000;

/// One pool's earlier speeds.
#[derive(Debug, Default)]
pub(crate) struct SpeedHistory {
    samples: VecDeque<Speed>,
    /// When the current slowdown was first and last seen.
    slow_ms: Option<(u64, u64)>,
    /// When requests were last queued in a gateway or an engine.
    queued_ms: Option<u64>,
}

/// A pool's latency, with the load at which it was measured.
#[derive(Clone, Copy, Debug)]
struct Speed {
    at_ms: u64,
    tpot_ms: Option<f64>,
    /// The median time to first token. `None` if queueing or client timeouts may have contributed to it.
    ttft_ms: Option<f64>,
    is_streamed: bool,
    output_tokens_per_request: f64,
    computed_tokens_per_request: f64,
    /// The tokens per second that one worker generates, reads as context, and prefills.
    loads: [f64; 3],
    utilization: f64,
}

impl SpeedHistory {
    /// Returns a finding if the pool is much slower than it used to be. `running` is the mean number of requests that
    /// its engines have recently been running.
    pub(crate) fn update(
        &mut self,
        results: &Results,
        pool: &ModelView,
        running: f64,
        changes: &ChangeLog,
    ) -> Option<Finding> {
        let now_ms = results.now_ms;
        self.samples
            .retain(|sample| now_ms - sample.at_ms < HISTORY_MS);
        self.slow_ms
            .take_if(|(_, last_ms)| now_ms - *last_ms > MINUTE_MS);
        self.queued_ms.take_if(|at_ms| now_ms - *at_ms > MINUTE_MS);
        if pool.queue.total() > 0 {
            self.queued_ms = Some(now_ms);
        }

        let speed = Speed::measure(results, pool, running, self.queued_ms.is_some())?;
        let rise = self
            .describe_rise("TPOT", &speed, |speed| speed.tpot_ms, TPOT_MS_MIN)
            .or_else(|| {
                self.describe_rise(
                    "The median TTFT",
                    &speed,
                    |speed| speed.ttft_ms,
                    TTFT_MS_MIN,
                )
            });

        let Some(rise) = rise else {
            let is_due = self
                .samples
                .back()
                .is_none_or(|last| now_ms - last.at_ms >= SAMPLE_INTERVAL_MS);
            if is_due && self.slow_ms.is_none() {
                self.samples.push_back(speed);
            }
            return None;
        };

        let start_ms = self.slow_ms.map_or(now_ms, |(first_ms, _)| first_ms);
        self.slow_ms = Some((start_ms, now_ms));
        let follows_restart = changes.preceded(ChangeKind::WorkerRestarted, &pool.name, start_ms);
        Some(slowdown(&pool.name, &rise, follows_restart))
    }

    /// Compares one latency with its median at similar loads. Returns a description if it has risen sharply.
    fn describe_rise(
        &self,
        name: &str,
        current: &Speed,
        latency: fn(&Speed) -> Option<f64>,
        ms_min: f64,
    ) -> Option<String> {
        let current_ms = latency(current).filter(|ms| *ms >= ms_min)?;

        // Pairs of the latency that a sample predicts for the current load, and the latency that it measured.
        let mut predictions = Vec::new();
        for sample in &self.samples {
            if let (Some(ms), Some(stretch)) = (latency(sample), sample.stretch_at(current)) {
                predictions.push((ms * stretch, ms));
            }
        }
        if predictions.len() < 2 {
            return None;
        }
        let middle = (predictions.len() - 1) / 2;
        let (_, &mut (expected_ms, earlier_ms), _) =
            predictions.select_nth_unstable_by(middle, |one, other| one.0.total_cmp(&other.0));

        let slowdown_min = if self.slow_ms.is_some() {
            LASTING_SLOWDOWN_MIN
        } else {
            SLOWDOWN_MIN
        };
        (current_ms >= slowdown_min * expected_ms)
            .then(|| format!("{name} rose from {earlier_ms:.0} to {current_ms:.0} ms"))
    }
}

impl Speed {
    /// Measures a pool over the shortest period that has enough requests.
    fn measure(results: &Results, pool: &ModelView, running: f64, had_queue: bool) -> Option<Self> {
        let (counts, seconds) = PERIODS_MS
            .into_iter()
            .map(|period_ms| {
                (
                    results.sum(Some(&pool.name), period_ms),
                    results.observed_seconds(period_ms),
                )
            })
            .find(|(counts, _)| counts.completed() >= REQUESTS_MIN)?;
        let is_streamed = counts.is_mostly_streamed();

        // Finished requests reveal a burst of traffic only later, so the running ones are considered too.
        let finished_concurrency = (counts.prefill_us + counts.decode_us) as f64 / 1e6 / seconds;
        let growth = (running / finished_concurrency.max(1.0)).max(1.0);
        let per_worker_second = growth / seconds / pool.eligible_workers.max(1) as f64;
        let output_rate = counts.output_tokens as f64 * per_worker_second;

        // The TPOT of a response that is not streamed includes its wait in the engine's queue.
        let is_tpot_distorted = had_queue && counts.unstreamed > 0;
        Some(Self {
            at_ms: results.now_ms,
            tpot_ms: if is_tpot_distorted {
                None
            } else {
                counts.tpot_ms()
            },
            ttft_ms: if had_queue || !is_streamed || counts.abandoned > 0 {
                None
            } else {
                counts.ttft.quantile_ms(0.5)
            },
            is_streamed,
            output_tokens_per_request: ratio(counts.output_tokens, counts.completed())?,
            computed_tokens_per_request: ratio(counts.computed_tokens, counts.completed())?,
            loads: [
                output_rate,
                output_rate * counts.context_tokens()?,
                counts.computed_tokens as f64 * per_worker_second,
            ],
            utilization: pool.headroom.as_ref()?.compute_utilization,
        })
    }

    /// Returns by which factor the load of `later` would stretch this sample's latency, following the model in
    /// [`crate::headroom`]. Returns `None` if the traffic is too different to say.
    fn stretch_at(&self, later: &Self) -> Option<f64> {
        // Without streaming, shorter responses spread the prefill time over fewer tokens.
        let has_similar_outputs = self.is_streamed
            || SIMILAR_FACTOR * later.output_tokens_per_request >= self.output_tokens_per_request;
        let has_similar_prompts =
            later.computed_tokens_per_request <= SIMILAR_FACTOR * self.computed_tokens_per_request;
        if self.is_streamed != later.is_streamed || !has_similar_outputs || !has_similar_prompts {
            return None;
        }

        let growths = later
            .loads
            .iter()
            .zip(self.loads)
            .map(|(later, earlier)| later / earlier.max(1.0));
        let growth = growths.fold(0.0, f64::max);
        let utilization = self.utilization * growth;
        if growth > SIMILAR_FACTOR || utilization > UTILIZATION_MAX {
            return None;
        }
        Some(((1.0 - self.utilization) / (1.0 - utilization)).max(1.0))
    }
}

/// Remembers the longest context length that a pool has offered in the last day.
#[derive(Debug, Default)]
pub(crate) struct ContextHistory {
    longest_tokens: u64,
    offered_ms: u64,
    /// Whether the pool now rejects prompts that it used to accept.
    pub(crate) is_shorter: bool,
}

impl ContextHistory {
    /// Records the context lengths of the pool's eligible workers.
    pub(crate) fn update(&mut self, workers: &[&WorkerView], now_ms: u64) {
        let lengths = workers
            .iter()
            .filter_map(|worker| worker.engine.context_tokens);
        let Some(tokens) = lengths.max() else {
            return;
        };

        self.is_shorter =
            tokens < self.longest_tokens && now_ms - self.offered_ms < SERVED_RETENTION_MS;
        if !self.is_shorter {
            self.longest_tokens = tokens;
            self.offered_ms = now_ms;
        }
    }
}

fn slowdown(pool: &str, rise: &str, follows_restart: bool) -> Finding {
    let when = if follows_restart {
        " after the restart"
    } else {
        ""
    };
    let text = Text::new(
        format!("{rise}{when}, at a similar load"),
        "Responses take longer, and each worker can serve fewer requests.",
        "Compare the engines' version, flags and hardware with the earlier ones, and roll back what has changed.",
    );
    Finding::new(IncidentKind::Slowdown, pool, model_phrase(pool), text)
}

/// Returns one finding for each pool that has workers in a crash loop.
pub(crate) fn crash_loops(history: &EngineHistory) -> Vec<Finding> {
    let mut by_pool: BTreeMap<&str, Vec<CrashLoop<'_>>> = BTreeMap::new();
    for crash_loop in history.crash_loops() {
        by_pool.entry(crash_loop.pool).or_default().push(crash_loop);
    }

    let mut findings = Vec::new();
    for (pool, loops) in by_pool {
        let ids: Vec<String> = loops.iter().map(|worker| worker.id.to_owned()).collect();
        let verb = plural(ids.len(), "restarts", "restart");
        let text = Text::new(
            format!(
                "Crash loop: {} {verb} about every {}",
                list(&ids),
                duration(loops[0].interval_ms)
            ),
            "Each restart breaks the worker's running streams and empties its cache.",
            "Read the log of the engine's previous run, and look for out-of-memory errors and failed liveness probes. `covey workers disable` keeps the worker out until you enable it.",
        );

        let mut finding = Finding::new(IncidentKind::CrashLoop, pool, list(&ids), text);
        finding.workers = ids;
        findings.push(finding);
    }
    findings
}
