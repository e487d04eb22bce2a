//! Estimates the autoscaling signals for a pool: its compute and KV cache utilization, and how many workers it needs.
//!
//! The model is that a decode step has a fixed cost. Prefilling prompts and reading contexts take a fraction *u* of an
//! engine's time (its *utilization*), which stretches the time per output token (TPOT) by 1 / (1 − *u*). The SLO's TPOT
//! limit therefore caps *u*. Any error in *u* cancels out as the measured TPOT approaches that limit, so an autoscaler
//! converges even if the hardware differs from the constants assumed here.

use std::collections::VecDeque;
use std::time::Duration;

use covey_router::Slo;
use serde::{Deserialize, Serialize};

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
/// Fewer SLO misses per minute than this are treated as noise.
const SLO_MISSES_MIN: u64 = 10;
/// Needlessly recomputing at least this fraction of the prompt tokens counts as a problem.
pub(crate) const WASTED_FRACTION_MIN: f64 = 0.3;
/// How long at least one request per worker must be queued before the pool counts as saturated.
const BACKLOG_MS: u64 = 10_000;
/// A queue is steady if it changes by less than this fraction of its length in a minute.
const STEADY_QUEUE_TOLERANCE: f64 = 0.05;
/// The lowest ratio of offered to served traffic for a saturated pool, so that such a pool always asks to grow.
const DEMAND_MIN: f64 = 1.01;
/// The highest ratio of offered to served traffic. Without a cap, client retries could inflate it indefinitely.
const DEMAND_MAX: f64 = 4.0;
/// A queue shows a lack of workers only if this fraction of them is busy, or this fraction of the caches is in use.
const SATURATED_FRACTION_MIN: f64 = 0.5;
/// Batches up to this size add little to a decode step, so spreading them over more workers cannot speed them up.
const SMALL_BATCH_MAX: f64 = 16.0;
/// The batch size that an engine is assumed to handle until it has shown more.
const PROVEN_BATCH_MIN: f64 = 8.0;
/// Requests that run longer than this hold their slots for too long to undo a wrong scale-in quickly.
const LONG_REQUEST_S: f64 = 30.0;
/// The fraction of the current workers that keeps a pool's size, once the recording rule has added its 20 % margin.
pub(crate) const STEADY_FRACTION: f64 = 0.83;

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
    /// Whether the engines would miss the SLO's TPOT limit even without load, so that more workers cannot help.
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

/// A pool's state at one moment.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Sample {
    pub(crate) at_ms: u64,
    /// The number of workers that can take requests.
    pub(crate) workers: f64,
    /// The number of requests queued in gateways and engines.
    pub(crate) waiting: f64,
    /// The number of requests that engines are running.
    pub(crate) running: f64,
    /// The number of workers that have any requests.
    pub(crate) busy_workers: f64,
    pub(crate) usage: Usage,
}

/// Estimates the [`Headroom`] of one pool.
#[derive(Debug, Default)]
pub(crate) struct Estimator {
    /// The samples from the last minute, oldest first.
    samples: VecDeque<Sample>,
    /// The largest mean batch size that the pool's workers have sustained with long requests.
    proven_batch: f64,
}

impl Estimator {
    pub(crate) fn record(&mut self, sample: Sample) {
        self.samples
            .retain(|old| sample.at_ms - old.at_ms <= MINUTE_MS);
        self.samples.push_back(sample);
    }

    /// Returns the mean number of requests that were running in the last seconds.
    pub(crate) fn running_now(&self) -> f64 {
        let latest_ms = self.samples.back().map_or(0, |sample| sample.at_ms);
        self.mean(|sample| (latest_ms - sample.at_ms <= BACKLOG_MS).then_some(sample.running))
            .unwrap_or(0.0)
    }

    /// Estimates the headroom from `counts`, which covers the last `seconds`. Returns `None` if the pool has no
    /// workers.
    pub(crate) fn headroom(
        &mut self,
        counts: &Counts,
        seconds: f64,
        slo: &Slo,
    ) -> Option<Headroom> {
        let latest = *self.samples.back().filter(|sample| sample.workers > 0.0)?;
        let workers = self.mean(|sample| Some(sample.workers))?;

        // Little's law gives the mean number of running requests, but only from those that have finished. It misses long
        // requests at first, and then counts their whole duration in one minute. The samples bound both errors.
        let finished_running = (counts.prefill_us + counts.decode_us) as f64 / 1e6 / seconds;
        let peak_running = self
            .samples
            .iter()
            .map(|sample| sample.running)
            .fold(0.0, f64::max);
        let sampled_running = self.mean(|sample| Some(sample.running))?;
        let is_mostly_unfinished = self.running_now() > 2.0 * finished_running.max(1.0);
        let running = if is_mostly_unfinished {
            self.running_now()
        } else {
            finished_running
                .min(peak_running + 1.0)
                .max(sampled_running)
        };
        let active_workers = finished_running.min(workers);

        // Express the load as a number of fully used workers, once by time and once by request slots.
        let utilization = compute_utilization(counts, seconds * active_workers, latest.usage);
        let load_by_time = utilization * active_workers;
        let load_by_slots = match latest.usage.slots {
            Some(slots) => workers.min(running / f64::from(slots.max(1))),
            None => 0.0,
        };

        // Solve TPOT = step / (1 − u) for the utilization at which the slower requests just meet the SLO.
        let step_ms = (1.0 - utilization) * counts.tpot_ms().unwrap_or(0.0);
        let is_slo_unreachable = step_ms > slo.tpot_ms && running <= SMALL_BATCH_MAX * workers;
        let target_utilization = if is_slo_unreachable {
            COMPUTE_MAX
        } else {
            (1.0 - TPOT_SPREAD * step_ms / slo.tpot_ms).clamp(COMPUTE_MIN, COMPUTE_MAX)
        };

        // If the cost of the running requests or the engines' slots are unknown, rely only on what workers have done.
        let has_long_requests = running * seconds > LONG_REQUEST_S * counts.offered() as f64;
        let needed_for_running =
            if is_mostly_unfinished || (has_long_requests && latest.usage.slots.is_none()) {
                let busy_workers = self
                    .samples
                    .iter()
                    .map(|sample| sample.busy_workers)
                    .fold(1.0, f64::max);
                self.proven_batch = self.proven_batch.max(running / busy_workers);
                running / self.proven_batch.max(PROVEN_BATCH_MIN)
            } else {
                0.0
            };
        let needed_for_compute = (load_by_time / target_utilization)
            .max(load_by_slots / COMPUTE_MAX)
            .max(needed_for_running);

        let full_caches =
            self.mean(|sample| Some(sample.usage.cache_utilization? * sample.workers));
        let needed_for_cache = needed_for_cache(counts, full_caches.unwrap_or(0.0), workers);

        let needed_min =
            self.needed_under_overload(counts, slo, workers, running, is_slo_unreachable);
        let bottleneck = if needed_for_cache > needed_for_compute {
            "cache"
        } else {
            "compute"
        };
        Some(Headroom {
            compute_utilization: rounded(load_by_time.max(load_by_slots) / workers),
            cache_utilization: full_caches.map(|caches| rounded(caches / workers)),
            needed_workers: rounded(needed_for_compute.max(needed_for_cache).max(needed_min)),
            limit: bottleneck.to_owned(),
            cheapest_worker: None,
            is_held: false,
            is_slo_unreachable,
        })
    }

    /// Returns a lower bound on the workers needed if the pool is saturated or missing its SLO, and 0 otherwise.
    /// `running` is the mean number of running requests.
    fn needed_under_overload(
        &self,
        counts: &Counts,
        slo: &Slo,
        workers: f64,
        running: f64,
        is_slo_unreachable: bool,
    ) -> f64 {
        // A pool with a persistent queue is full, whatever the bottleneck is.
        let demand = self.demand(counts, running);
        if demand > 1.0 {
            return workers * demand;
        }

        // Requests that time out report no token usage. That must not trick an autoscaler into removing busy workers.
        let misses = counts.slow + counts.unserved();
        let error_budget = (1.0 - slo.target) * counts.slo_requests() as f64;
        if misses >= SLO_MISSES_MIN && misses as f64 > error_budget {
            let fraction = if is_slo_unreachable {
                STEADY_FRACTION
            } else {
                1.0
            };
            return fraction * workers.min(running);
        }
        0.0
    }

    /// Estimates the ratio of offered to served traffic, which is 1 unless the pool is saturated. There must be at
    /// least one sample.
    fn demand(&self, counts: &Counts, running: f64) -> f64 {
        let oldest = self.samples[0];
        let latest = self.samples[self.samples.len() - 1];

        let is_saturated = self
            .samples
            .iter()
            .filter(|sample| latest.at_ms - sample.at_ms <= BACKLOG_MS)
            .all(|sample| sample.waiting >= sample.workers.max(1.0));

        // If requests wait for particular workers while the others are idle, new workers would be idle too.
        let busy_fraction = latest.busy_workers / latest.workers;
        let used_fraction = busy_fraction.max(latest.usage.cache_utilization.unwrap_or(0.0));
        if !is_saturated || used_fraction < SATURATED_FRACTION_MIN {
            return 1.0;
        }

        // With open-loop arrivals, the excess either grows the queue or is dropped. Each such request stands for a
        // whole conversation, because its later turns are never sent.
        let unserved = latest.waiting - oldest.waiting + counts.unserved() as f64;
        let open_loop_excess = unserved / counts.conversations.max(1) as f64;

        // With a fixed number of clients (closed loop), the queue is steady. Each waiting client would add as much load
        // as a running one.
        let closed_loop_excess = latest.waiting / running.max(1.0);

        let is_queue_steady = unserved.abs() < STEADY_QUEUE_TOLERANCE * latest.waiting;
        let excess = if is_queue_steady {
            closed_loop_excess
        } else {
            open_loop_excess.min(closed_loop_excess)
        };
        (1.0 + excess).clamp(DEMAND_MIN, DEMAND_MAX)
    }

    /// Averages a value over the samples that have it.
    fn mean(&self, read: impl Fn(&Sample) -> Option<f64>) -> Option<f64> {
        let mut sum = 0.0;
        let mut count = 0.0;
        for value in self.samples.iter().filter_map(read) {
            sum += value;
            count += 1.0;
        }
        (count > 0.0).then(|| sum / count)
    }
}

/// Returns how many workers' caches the traffic needs, given that it currently fills `full_caches` of them.
fn needed_for_cache(counts: &Counts, full_caches: f64, workers: f64) -> f64 {
    // If the caches are thrashing, the evicted conversations need space as well.
    let needed_to_stop_thrashing = match fraction(counts.thrashed_tokens, counts.looked_up_tokens) {
        Some(thrashed) if thrashed >= WASTED_FRACTION_MIN => workers * (1.0 + thrashed),
        _ => 0.0,
    };
    (full_caches / CACHE_MAX).max(needed_to_stop_thrashing)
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

    /// Returns the workers that a pool of 8 needs.
    fn needed(minute: &Counts, waiting: fn(u64) -> u64) -> f64 {
        let mut estimator = Estimator::default();
        for second in 0..100 {
            let sample = Sample {
                at_ms: second * 1_000,
                workers: 8.0,
                waiting: waiting(second) as f64,
                running: minute.duration_us() as f64 / 60e6,
                busy_workers: 8.0,
                usage: Usage::default(),
            };
            estimator.record(sample);
        }
        let slo = Slo {
            tpot_ms: 48.0,
            ..Slo::default()
        };
        estimator
            .headroom(minute, 60.0, &slo)
            .expect("it has workers")
            .needed_workers
    }

    #[test]
    fn the_needed_workers_follow_the_time_per_token_and_the_queue() {
        assert_eq!([16, 40].map(|ms| needed(&streams(ms), |_| 0)), [5.333, 8.0]);
        assert_eq!(
            needed(&streams(40), |second| 25 * second),
            20.0,
            "1,500 more conversations wait"
        );
        assert_eq!(
            needed(&streams(40), |_| 400),
            16.0,
            "as many clients wait as run"
        );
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
