//! [`Headroom`]: how full the compute and the caches of a pool are, and how many workers its traffic needs.
//!
//! A step of decoding has a fixed cost. Prompts and contexts take a share *u* of an engine's time, which stretches the
//! time per output token by 1 / (1 − *u*). The SLO therefore limits *u*. An error in *u* cancels out as the measured time
//! approaches that of the SLO, so an autoscaler converges also for other hardware than assumed.

use std::collections::VecDeque;

use covey_router::Slo;
use serde::{Deserialize, Serialize};

use crate::results::MINUTE_MS;
use crate::results::counts::{Counts, ratio, share};
use crate::results::view::rounded;

/// Highest share of the compute, and of the caches, at which the peaks of random traffic still fit.
const COMPUTE_MAX: f64 = 0.85;
const CACHE_MAX: f64 = 0.875;
/// The time per output token of slow requests, relative to the mean.
const SPREAD: f64 = 1.2;
/// Tokens of context that a GPU reads, and prompt tokens that it computes, in the fixed time of a step. These are typical
/// for dense models (`sim/scenarios/engines.toml`).
const STEP_CONTEXT_TOKENS: f64 = 250_000.0;
const STEP_PROMPT_TOKENS: f64 = 300.0;
/// Requests outside the SLO in a minute that are no chance.
const MISSED_MIN: u64 = 10;
/// Share of the prompt tokens that are computed needlessly, from which this is a problem.
pub(crate) const WASTED_SHARE_MIN: f64 = 0.3;
/// Largest factor between the offered and the served traffic. Retries can inflate it without limit.
const DEMAND_MAX: f64 = 4.0;

/// The load of a pool in the last minute.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Headroom {
    /// Share of the workers' time that prompts and contexts take, or of their slots if that is higher: 0 to 1.
    pub compute_utilization: f64,
    /// Share of the caches that live conversations occupy; `None` if their sizes are unknown.
    pub cache_utilization: Option<f64>,
    /// Workers with which the offered traffic would just meet the SLO. It includes no margin for failures.
    pub needed_workers: f64,
    /// The resource that decides this number: `compute` or `cache`.
    pub limit: String,
    /// A slow or failing worker, or else the one whose cache has saved the fewest tokens; `None` if it is the only one.
    pub cheapest_worker: Option<String>,
}

/// What a router knows about the load of a pool now.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Usage {
    pub(crate) cache_utilization: Option<f64>,
    pub(crate) prefill_tokens_per_s: Option<f64>,
    /// Requests that one of its engines can run at once.
    pub(crate) slots: Option<u32>,
}

/// The state of a pool at one time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sample {
    pub(crate) at_ms: u64,
    pub(crate) workers: f64,
    pub(crate) waiting: f64,
    pub(crate) usage: Usage,
}

/// The estimator of one pool.
#[derive(Debug, Default)]
pub(crate) struct Estimator {
    /// Those of the last minute.
    samples: VecDeque<Sample>,
}

impl Estimator {
    pub(crate) fn record(&mut self, sample: Sample) {
        self.samples
            .retain(|it| sample.at_ms - it.at_ms <= MINUTE_MS);
        self.samples.push_back(sample);
    }

    /// Returns the headroom from the requests of the last `seconds`; `None` without workers.
    pub(crate) fn headroom(&self, it: &Counts, seconds: f64, slo: &Slo) -> Option<Headroom> {
        let now = self.samples.back().filter(|it| it.workers > 0.0)?;
        let workers = self.mean(|it| Some(it.workers))?;
        let running = (it.engine_us + it.decoding_us) as f64 / 1e6 / seconds;
        let active = running.min(workers);
        let used = used_share(it, seconds * active, now.usage);
        let (busy, step_ms) = (used * active, (1.0 - used) * it.tpot_ms().unwrap_or(0.0));
        let slots = now
            .usage
            .slots
            .map_or(0.0, |slots| workers.min(running / f64::from(slots.max(1))));
        let allowed =
            (1.0 - SPREAD * step_ms / slo.time_per_output_token_ms).clamp(0.25, COMPUTE_MAX);
        let caches = self.mean(|it| Some(it.usage.cache_utilization? * it.workers));
        // Conversations that were evicted would need room, too.
        let thrashed =
            share(it.thrashed_tokens, it.explained_tokens).filter(|it| *it >= WASTED_SHARE_MIN);
        let evicting = thrashed.map_or(0.0, |it| workers * (1.0 + it));
        let (for_compute, for_caches) = (
            (busy / allowed).max(slots / COMPUTE_MAX),
            (caches.unwrap_or(0.0) / CACHE_MAX).max(evicting),
        );
        let least = self.least_workers(it, slo, workers, running);
        Some(Headroom {
            compute_utilization: rounded(busy.max(slots) / workers),
            cache_utilization: caches.map(|it| rounded(it / workers)),
            needed_workers: rounded(for_compute.max(for_caches).max(least)),
            limit: if for_caches > for_compute {
                "cache"
            } else {
                "compute"
            }
            .to_owned(),
            cheapest_worker: None,
        })
    }

    /// Returns the workers that a pool needs because it does not serve all requests well.
    fn least_workers(&self, it: &Counts, slo: &Slo, workers: f64, running: f64) -> f64 {
        let demand = self.demand(it, running);
        let missed = it.slow + it.unserved();
        if demand > 1.0 {
            // A pool with a lasting queue is full, whatever limits it.
            workers * demand
        } else if missed >= MISSED_MIN && missed as f64 > (1.0 - slo.share) * it.judged() as f64 {
            // Requests that time out report no work. That must not make an autoscaler remove workers.
            workers.min(running)
        } else {
            0.0
        }
    }

    /// Returns the offered traffic divided by the served one.
    fn demand(&self, it: &Counts, running: f64) -> f64 {
        let (first, last) = (self.samples[0], self.samples[self.samples.len() - 1]);
        let recent = self
            .samples
            .iter()
            .filter(|it| last.at_ms - it.at_ms <= MINUTE_MS / 6);
        if recent
            .map(|it| it.waiting / it.workers.max(1.0))
            .any(|waiting| waiting < 1.0)
        {
            return 1.0;
        }
        // A request that is not served stands for a whole conversation, whose later turns are not even sent.
        let unserved = last.waiting - first.waiting + it.unserved() as f64;
        let of_arrivals = unserved / it.started.max(1) as f64;
        // A fixed number of clients has a steady queue. Those in it would cause as much load as those that run.
        let of_clients = last.waiting / running.max(1.0);
        let is_steady = unserved.abs() < 0.05 * last.waiting;
        (1.0 + if is_steady {
            of_clients
        } else {
            of_arrivals.min(of_clients)
        })
        .clamp(1.01, DEMAND_MAX)
    }

    fn mean(&self, value: impl Fn(&Sample) -> Option<f64>) -> Option<f64> {
        let (sum, count) = self
            .samples
            .iter()
            .filter_map(value)
            .fold((0.0, 0.0), |(sum, count), it| (sum + it, count + 1.0));
        (count > 0.0).then(|| sum / count)
    }
}

/// Returns the share that prompts and contexts take of the time in which workers had requests.
fn used_share(it: &Counts, active_s: f64, usage: Usage) -> f64 {
    let prompts = it
        .explained_tokens
        .max(it.prompt_tokens)
        .max(it.computed_tokens);
    let Some(context_tokens) =
        ratio(prompts + it.output_tokens / 2, it.good + it.slow).filter(|_| active_s > 0.0)
    else {
        return 0.0;
    };
    let (batch, computed_per_s) = (
        it.decoding_us as f64 / 1e6 / active_s,
        it.computed_tokens as f64 / active_s,
    );
    let stretch = 1.0 + batch * context_tokens / STEP_CONTEXT_TOKENS;
    // Only first tokens show how long prompts take.
    match (
        usage.prefill_tokens_per_s.filter(|_| it.engine_us > 0),
        it.tpot_ms(),
    ) {
        (Some(rate), _) => 1.0 - (1.0 - computed_per_s / rate).max(0.0) / stretch,
        (None, Some(ms)) => {
            1.0 - (stretch + computed_per_s * ms / 1e3 / STEP_PROMPT_TOKENS).recip()
        }
        // Without output, as for embeddings, all time is that of prompts. A queue with n requests is busy for n / (1 + n).
        (None, None) => 1.0 - (1.0 + it.engine_us as f64 / 1e6 / active_s).recip(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a minute of 6,000 streams with a context of 15,000 tokens, of which 1,000 start a conversation.
    fn streams(token_ms: u64) -> Counts {
        Counts {
            requests: 6_000,
            good: 6_000,
            started: 1_000,
            prompt_tokens: 6_000 * 14_950,
            output_tokens: 600_000,
            decoding_us: 600_000_000 * token_ms,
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
                usage: Usage::default(),
            };
            estimator.record(sample);
        }
        let slo = Slo {
            time_per_output_token_ms: 48.0,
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
            engine_us: 6_000_000_000,
            ..Counts::default()
        };
        assert_eq!(needed(&minute, |_| 0), 8.0);
    }
}
