//! Estimates the autoscaling signals for a pool: its compute and KV cache utilization, and how many workers it needs.
//!
//! ```text
//! needed workers = workers for the traffic that is served × offered traffic / served traffic
//! ```
//!
//! An autoscaler acts on the highest recent value, so the formula is continuous: its inputs are moving averages, and its
//! terms fade in gradually instead of switching at a threshold.
//!
//! The engine model is that a decode step has a fixed cost. Prefilling prompts and reading contexts take a fraction *u* of
//! an engine's time (its *utilization*), which stretches the time per output token (TPOT) by 1 / (1 − *u*). The SLO's TPOT
//! limit therefore caps *u*. Any error in *u* cancels out as the measured TPOT approaches that limit, so an autoscaler
//! converges even if the hardware differs from the constants assumed here.

mod samples;

use std::ops::{Range, RangeInclusive};
use std::time::Duration;

use covey_router::Slo;
use serde::{Deserialize, Serialize};

pub(crate) use self::samples::Sample;
use self::samples::{HISTORY_MS, Samples};
use crate::results::MINUTE_MS;
use crate::results::counts::{Counts, fraction};
use crate::results::view::rounded;

/// The highest compute utilization that still absorbs the peaks of random traffic.
const COMPUTE_MAX: f64 = 0.85;
/// The lowest compute utilization to aim for, even if the SLO would call for less.
const COMPUTE_MIN: f64 = 0.25;
/// The highest KV cache utilization that still absorbs the peaks of random traffic.
const CACHE_MAX: f64 = 0.875;
/// The TPOT of the slower requests, relative to the mean.
const TPOT_SPREAD: f64 = 1.2;
/// How many context tokens a GPU reads in the fixed time of one step. Typical for dense models (see
/// `sim/scenarios/engine-speeds.toml`).
const STEP_CONTEXT_TOKENS: f64 = 250_000.0;
/// How many prompt tokens a GPU prefills in the fixed time of one step.
const STEP_PROMPT_TOKENS: f64 = 300.0;
/// A batch of this size is assumed to at most double the fixed time of a step.
const STEP_BATCH: f64 = 128.0;
/// The error budget is at least this many SLO misses per minute, because fewer are noise.
const SLO_MISSES_MIN: f64 = 10.0;
/// Needlessly recomputing at least this fraction of the prompt tokens counts as a problem.
pub(crate) const WASTED_FRACTION_MIN: f64 = 0.3;
/// The averaging period for the current numbers of queued and running requests.
const RECENT_MS: u64 = 10_000;
/// The capacity that is added for a queue, as a fraction of the offered traffic. Without a cap, the signal would rise
/// for as long as new workers are starting.
const BACKLOG_SHARE_MAX: f64 = 0.5;
/// The bounds for the ratio of offered to served traffic. At the lower one, a saturated pool keeps its size while its
/// queue drains. Without the upper one, client retries could inflate the ratio indefinitely.
const DEMANDS: RangeInclusive<f64> = 0.7..=4.0;
/// The fractions of workers with a queue over which a pool becomes saturated. Short waits for a prefill are normal.
const SATURATED: Range<f64> = 0.25..1.0;
/// SLO misses raise the estimate to at most this multiple of the models'. Beyond that, load is not their cause.
const SLO_FACTOR_MAX: f64 = 2.0;
/// The batch size that an engine is assumed to handle until it has shown more.
const PROVEN_BATCH_MIN: f64 = 8.0;
/// The durations over which requests come to hold their slots for too long to undo a wrong scale-in quickly.
const LONG_REQUEST_S: Range<f64> = 20.0..40.0;
/// The ratios of running requests to those that the finished ones explain, over which their cost becomes unknown.
const UNFINISHED_RATIO: Range<f64> = 1.5..2.5;
/// Over this range, the SLO becomes unreachable. It is the fraction of a limit that an idle pool would already use.
const UNREACHABLE: Range<f64> = 0.8..1.0;
/// The factor by which the recording rule `covey:desired_workers:max` multiplies the needed workers.
pub const SCALING_MARGIN: f64 = 1.2;

/// A pool's utilization over the last minute, and the size that it should be scaled to.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub struct Headroom {
    /// The fraction of worker time spent on prompts and contexts, or the fraction of slots in use if that is higher.
    pub compute_utilization: f64,
    /// The fraction of the KV caches that live conversations occupy. `None` if the cache sizes are unknown.
    pub cache_utilization: Option<f64>,
    /// How many workers the offered traffic needs to just meet the SLO, with no margin for failures.
    pub needed_workers: f64,
    /// The bottleneck that determines `needed_workers`: `compute` or `cache`.
    pub limit: String,
    /// The best worker to remove when scaling in: a slow or failing one, or else the one with the fewest cached tokens
    /// reused. `None` if the pool has only one worker.
    pub cheapest_worker: Option<String>,
    /// Whether `needed_workers` is held at its value from before an outage.
    #[serde(default)]
    pub is_held: bool,
    /// Whether the engines would miss the SLO even without load, so that more workers cannot help.
    #[serde(default)]
    pub is_slo_unreachable: bool,
}

impl Headroom {
    pub(crate) fn idle() -> Self {
        Self {
            limit: "compute".to_owned(),
            ..Self::default()
        }
    }
}

/// What the local router currently knows about a pool's resources.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Usage {
    pub(crate) cache_utilization: Option<f64>,
    pub(crate) prefill_tokens_per_s: Option<f64>,
    /// How many requests one engine can run concurrently.
    pub(crate) slots: Option<u32>,
    /// The `autoscaling_hold` setting, or `None` if the local router does not know the pool.
    pub(crate) hold: Option<Duration>,
}

/// A pool's traffic in the last minute.
#[derive(Clone, Copy)]
pub(crate) struct Minute<'a> {
    /// The requests that have finished.
    pub(crate) counts: &'a Counts,
    /// The time that `counts` covers, which is shorter than a minute at first.
    pub(crate) seconds: f64,
    pub(crate) usage: Usage,
    pub(crate) slo: &'a Slo,
}

impl Minute<'_> {
    /// Returns the mean number of running requests that the finished ones account for, by Little's law.
    fn finished_running(self) -> f64 {
        (self.counts.prefill_us + self.counts.decode_us) as f64 / 1e6 / self.seconds
    }

    /// Returns the fraction of the SLO's error budget that a number of misses uses.
    fn error_budget_share(self, misses: u64) -> f64 {
        let budget = (1.0 - self.slo.target) * self.counts.slo_requests() as f64;
        misses as f64 / budget.max(SLO_MISSES_MIN)
    }
}

/// The compute that the served traffic takes, in workers.
struct Compute {
    /// The number of workers whose time or request slots it would use completely.
    load: f64,
    needed_workers: f64,
    /// From 0 if the engines can clearly meet the TPOT limit, to 1 if they would miss it without load.
    tpot_unreachable: f64,
}

/// Estimates the [`Headroom`] of one pool.
#[derive(Debug, Default)]
pub(crate) struct Estimator {
    samples: Samples,
    /// The largest mean batch size that the pool's workers have sustained with long requests.
    proven_batch: f64,
}

impl Estimator {
    /// Records a sample, and returns the new estimate. Returns `None` if the pool has no workers.
    pub(crate) fn update(&mut self, sample: Sample, minute: Minute<'_>) -> Option<Headroom> {
        self.samples.push(sample);
        if sample.workers == 0.0 {
            return None;
        }

        let workers = self.samples.mean(MINUTE_MS, |sample| sample.workers);
        let compute = self.compute(minute, workers);
        let for_compute = compute
            .needed_workers
            .max(self.needed_for_long_requests(minute));

        let full_caches = self.samples.mean(MINUTE_MS, |sample| sample.full_caches);
        let for_cache = needed_for_cache(minute.counts, full_caches, workers);
        let modelled = for_compute.max(for_cache);

        let unavoidable_share = minute.error_budget_share(minute.counts.unavoidable_misses);
        let unreachable = ramp(unavoidable_share, UNREACHABLE).max(compute.tpot_unreachable);
        let for_slo = (1.0 - unreachable) * self.needed_for_slo(minute, modelled);

        // A saturated pool is fully used, whatever the models say.
        let saturation = self.saturation();
        let for_served = interpolate(modelled.max(for_slo), workers / COMPUTE_MAX, saturation);
        let needed_workers = rounded(for_served * self.demand(minute.counts, saturation));

        let bottleneck = if for_cache > for_compute {
            "cache"
        } else {
            "compute"
        };
        let are_caches_known = minute.usage.cache_utilization.is_some();
        Some(Headroom {
            compute_utilization: rounded(compute.load / workers),
            cache_utilization: are_caches_known.then(|| rounded(full_caches / workers)),
            needed_workers,
            limit: bottleneck.to_owned(),
            cheapest_worker: None,
            is_held: false,
            is_slo_unreachable: unreachable >= 1.0 && needed_workers <= sample.workers,
        })
    }

    /// Returns the mean number of requests that were running in the last seconds.
    pub(crate) fn running_now(&self) -> f64 {
        self.samples.mean(RECENT_MS, |sample| sample.running)
    }

    fn mean_running(&self) -> f64 {
        self.samples.mean(MINUTE_MS, |sample| sample.running)
    }

    fn compute(&self, minute: Minute<'_>, workers: f64) -> Compute {
        let running = self.mean_running();
        let active_workers = minute.finished_running().min(workers);
        let utilization =
            compute_utilization(minute.counts, minute.seconds * active_workers, minute.usage);

        let load_by_time = utilization * active_workers;
        let load_by_slots = match minute.usage.slots {
            Some(slots) => workers.min(running / f64::from(slots.max(1))),
            None => 0.0,
        };

        // Solve TPOT = step / (1 − u) for the utilization at which the slower requests just meet the SLO.
        let tpot_ms = minute.counts.tpot_ms().unwrap_or(0.0);
        let step_share = (1.0 - utilization) * tpot_ms / minute.slo.tpot_ms;
        let utilization_at_slo = (1.0 - TPOT_SPREAD * step_share).clamp(COMPUTE_MIN, COMPUTE_MAX);

        let idle_step_share = step_share / (1.0 + running / workers / STEP_BATCH);
        let tpot_unreachable = ramp(idle_step_share, UNREACHABLE);
        let target_utilization = interpolate(utilization_at_slo, COMPUTE_MAX, tpot_unreachable);

        Compute {
            load: load_by_time.max(load_by_slots),
            needed_workers: (load_by_time / target_utilization).max(load_by_slots / COMPUTE_MAX),
            tpot_unreachable,
        }
    }

    /// Returns the workers for running requests whose cost is unknown, because they have not finished or because the
    /// engines' slots are unknown. This relies only on the batch size that the workers have already handled.
    fn needed_for_long_requests(&mut self, minute: Minute<'_>) -> f64 {
        let running = self.running_now();
        let mut doubt = ramp(
            running / minute.finished_running().max(1.0),
            UNFINISHED_RATIO,
        );
        if minute.usage.slots.is_none() {
            let duration_s = running * minute.seconds / minute.counts.offered().max(1) as f64;
            doubt = doubt.max(ramp(duration_s, LONG_REQUEST_S));
        }

        let busy_workers = self.samples.last(MINUTE_MS, |sample| sample.busy_workers);
        let batch = doubt * running / busy_workers.fold(1.0, f64::max);
        self.proven_batch = self.proven_batch.max(batch);

        doubt * running / self.proven_batch.max(PROVEN_BATCH_MIN)
    }

    /// Returns the workers that the SLO misses call for: all of them once the load uses up the error budget.
    fn needed_for_slo(&self, minute: Minute<'_>, modelled: f64) -> f64 {
        let counts = minute.counts;
        let avoidable = (counts.slow + counts.unserved()).saturating_sub(counts.unavoidable_misses);

        // A miss is reported long after its request began to wait, so it says nothing about workers that were just added.
        let workers = self.samples.last(HISTORY_MS, |sample| sample.workers);
        let running = self.mean_running().max(minute.finished_running());
        let used_workers = workers
            .filter(|workers| *workers > 0.0)
            .fold(running, f64::min);

        // Requests that time out report no token usage, so the models miss their share of the load.
        let unserved_share = fraction(counts.unserved(), counts.slo_requests()).unwrap_or(0.0);
        let needed_max = SLO_FACTOR_MAX * modelled + unserved_share * used_workers;

        let needed = used_workers * minute.error_budget_share(avoidable).min(1.0);
        needed.min(needed_max)
    }

    /// Returns how saturated the pool is, from 0 to 1. Each queued request shows that one busy worker is full.
    /// If requests wait for particular workers while the others are idle, new workers would be idle too.
    fn saturation(&self) -> f64 {
        let full_share = self.samples.mean(RECENT_MS, |sample| {
            let used_workers = sample.busy_workers.max(sample.full_caches);
            (used_workers.min(sample.waiting) / sample.workers.max(1.0)).min(1.0)
        });
        ramp(full_share, SATURATED)
    }

    /// Estimates the ratio of offered to served traffic. It is 1 without a queue, and less while a queue drains.
    fn demand(&self, counts: &Counts, saturation: f64) -> f64 {
        let waiting = self.samples.mean(RECENT_MS, |sample| sample.waiting);
        let waiting_per_running = waiting / self.mean_running().max(1.0);

        // With open-loop arrivals, the excess either grows the queue or is dropped. Each such request stands for a whole
        // conversation, because its later turns are not sent yet. A moving average lags by half of its period.
        let earlier_waiting = self.samples.mean(HISTORY_MS, |sample| sample.waiting);
        let lag_minutes = (HISTORY_MS - RECENT_MS) as f64 / 2.0 / MINUTE_MS as f64;
        let unserved = (waiting - earlier_waiting) / lag_minutes + counts.unserved() as f64;
        let conversations = self.samples.mean(HISTORY_MS, |sample| sample.conversations);
        let excess = (unserved / conversations.max(1.0)).min(waiting_per_running);

        // The queue itself needs capacity too. With a fixed number of clients, it is the only sign of unmet demand.
        let backlog = waiting_per_running.min(BACKLOG_SHARE_MAX);

        let demand = (1.0 + saturation * excess) * (1.0 + saturation * backlog);
        demand.clamp(*DEMANDS.start(), *DEMANDS.end())
    }
}

/// Returns 0 below `range`, 1 above it, and rises linearly in between.
fn ramp(value: f64, range: Range<f64>) -> f64 {
    ((value - range.start) / (range.end - range.start)).clamp(0.0, 1.0)
}

fn interpolate(from: f64, to: f64, weight: f64) -> f64 {
    from + weight * (to - from)
}

/// Returns how many workers' caches the traffic needs, given that it currently fills `full_caches` of them.
fn needed_for_cache(counts: &Counts, full_caches: f64, workers: f64) -> f64 {
    // If the caches are thrashing, the evicted conversations need space as well.
    let thrashed = fraction(counts.thrashed_tokens, counts.looked_up_tokens).unwrap_or(0.0);
    let severity = ramp(thrashed, WASTED_FRACTION_MIN / 2.0..WASTED_FRACTION_MIN);

    (full_caches / CACHE_MAX).max(severity * workers * (1.0 + thrashed))
}

/// Estimates *u*, the fraction of active time spent on prefill and on reading contexts. `active_s` is the time during
/// which workers had requests, summed over all workers.
fn compute_utilization(counts: &Counts, active_s: f64, usage: Usage) -> f64 {
    let Some(context_tokens) = counts.context_tokens() else {
        return 0.0;
    };
    if active_s <= 0.0 {
        return 0.0;
    }

    // The length of a decode step, as a multiple of its fixed cost.
    let batch_size = counts.decode_us as f64 / 1e6 / active_s;
    let step_length = 1.0 + batch_size * context_tokens / STEP_CONTEXT_TOKENS;
    let prefilled_per_s = counts.computed_tokens as f64 / active_s;

    // Prefer the measured prefill rate, which is only meaningful if first tokens were observed.
    if counts.prefill_us > 0
        && let Some(prefill_rate) = usage.prefill_tokens_per_s
    {
        let decode_fraction = (1.0 - prefilled_per_s / prefill_rate).max(0.0);
        return 1.0 - decode_fraction / step_length;
    }

    // Otherwise, assume typical hardware and add the prefill work to each step.
    if let Some(tpot_ms) = counts.tpot_ms() {
        let prefill_per_step = prefilled_per_s * tpot_ms / 1e3 / STEP_PROMPT_TOKENS;
        return 1.0 - (step_length + prefill_per_step).recip();
    }

    // Without output tokens, as with embeddings, all work is prefill. An M/M/1 queue that holds n requests on average
    // has a utilization of n / (1 + n).
    let mean_requests = counts.prefill_us as f64 / 1e6 / active_s;
    1.0 - (1.0 + mean_requests).recip()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a minute of 6,000 streams with a context of 15,000 tokens, of which 1,000 start a conversation.
    fn streams(token_ms: u64) -> Counts {
        Counts {
            requests: 6_000,
            good: 6_000,
            conversations: 1_000,
            prompt_tokens: 6_000 * 14_950,
            output_tokens: 600_000,
            decode_us: 600_000_000 * token_ms,
            ..Counts::default()
        }
    }

    /// Returns the workers that a pool of 8 needs after five minutes. `waiting` gives the queue length in each second.
    fn needed(counts: &Counts, waiting: impl Fn(u64) -> u64) -> f64 {
        let slo = Slo {
            tpot_ms: 48.0,
            ..Slo::default()
        };
        let minute = Minute {
            counts,
            seconds: 60.0,
            usage: Usage::default(),
            slo: &slo,
        };

        let mut estimator = Estimator::default();
        let mut headroom = None;
        for second in 0..=300 {
            let sample = Sample {
                at_ms: second * 1_000,
                workers: 8.0,
                waiting: waiting(second) as f64,
                running: minute.finished_running(),
                busy_workers: 8.0,
                full_caches: 0.0,
                conversations: counts.conversations as f64,
            };
            headroom = estimator.update(sample, minute);
        }
        headroom.expect("the pool has workers").needed_workers
    }

    #[test]
    fn the_needed_workers_follow_the_time_per_token_and_the_queue() {
        assert_eq!([16, 40].map(|ms| needed(&streams(ms), |_| 0)), [5.333, 8.0]);

        let with_steady_queue = needed(&streams(40), |_| 400);
        assert_eq!(with_steady_queue, 14.118);

        // In each minute, 1,000 conversations start and 600 more have to wait.
        let with_growing_queue = needed(&streams(40), |second| 10 * second);
        assert_eq!(rounded(with_growing_queue / with_steady_queue), 1.6);
    }

    #[test]
    fn no_single_sample_moves_the_estimate_far() {
        let steady = needed(&streams(40), |_| 400);

        for outlier in [0, 370, 430, 800] {
            let disturbed = needed(
                &streams(40),
                |second| if second == 300 { outlier } else { 400 },
            );
            assert!(
                (disturbed / steady - 1.0).abs() < 0.1,
                "{outlier}: {disturbed}"
            );
        }
    }

    #[test]
    fn only_the_misses_that_workers_could_prevent_call_for_workers() {
        let with_misses = |unavoidable_misses| {
            let minute = Counts {
                good: 4_000,
                slow: 2_000,
                unavoidable_misses,
                ..streams(16)
            };
            needed(&minute, |_| 0)
        };

        assert_eq!([0, 1_000].map(with_misses), [8.0, 5.333]);
    }

    #[test]
    fn misses_in_an_almost_idle_pool_do_not_make_it_grow() {
        let minute = Counts {
            good: 4_000,
            slow: 2_000,
            ..streams(2)
        };
        assert!(SCALING_MARGIN * needed(&minute, |_| 0) < 8.0);
    }

    #[test]
    fn a_saturated_pool_keeps_its_size_while_a_backlog_drains() {
        let needed = needed(&streams(40), |second| 100_000 - 17 * second);
        assert_eq!((SCALING_MARGIN * needed).ceil(), 8.0);
    }

    #[test]
    fn a_pool_whose_clients_time_out_needs_all_its_workers() {
        let minute = Counts {
            requests: 600,
            abandoned: 600,
            prefill_us: 6_000_000_000,
            ..Counts::default()
        };
        assert_eq!(needed(&minute, |_| 0), 8.0);
    }
}
