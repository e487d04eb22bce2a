//! Samples a run's gauges once per virtual second, and detects when the run reaches a steady state.
//!
//! A trend test alone would end the warm-up too early, because a large cache's hit rate rises more slowly than it
//! fluctuates. The causes of drift are therefore tested too: sessions that are still young, and caches that are still
//! filling. The tests look at the *recent window*, which is the second half of the time since the first request.
//!
//! Throughout this file, `served` is the record of all requests so far, in arrival order.

use std::ops::Range;

use covey_router::Slo;

use super::EngineMetrics;
use super::results::{Unsettled, cache_hit_rate, fraction_of_prompt_tokens, meets_slo};
use super::statistics::ratio;
use crate::scenario::{Plan, WorkerGroup, WorkerRole};
use crate::workload::{Arrivals, Traffic};
use crate::world::{GroupGauges, Served, WorkloadGauges, World};

/// Minimum and maximum length of an automatic warm-up. The minimum keeps the load ramp out of the recent window.
const WARMUP_S: Range<usize> = 60..4 * 3_600;
/// Maximum number of warm-up requests per worker, which bounds the wall-clock time of a run.
const WARMUP_REQUESTS_MAX: usize = 20_000;
/// Caches count as full once the engines have computed this multiple of their size. The margin allows for workers that
/// fill at different speeds.
const FILL_FACTOR: f64 = 1.25;
/// Caches that are not full count as warm if their hit rate can rise by at most this much.
const HIT_RATE_GAIN_MAX: f64 = 0.005;
/// How long the warm-up waits for evictions to begin, because evictions also change what a router knows.
const EVICTIONS_WAIT_S: usize = 600;
/// Session ages count as steady once the ended sessions outnumber the live ones by this factor.
const SESSION_TURNOVER: usize = 2;
/// With warm caches, a growing queue counts as overload once it holds this many seconds of arrivals.
const OVERLOAD_S: f64 = 5.0;
/// The overload threshold for cold caches. Warm caches might still drain such a queue, but no client waits this long.
const COLD_OVERLOAD_S: f64 = 120.0;

/// A time series of the gauges of each workload and worker group.
pub(super) struct History {
    traffic: Vec<Traffic>,
    groups: Vec<WorkerGroup>,
    block_tokens: u32,
    first_request_s: usize,
    /// Indexed by virtual time in seconds.
    samples: Vec<GaugeSample>,
}

/// All gauges at one instant.
struct GaugeSample {
    workloads: Vec<WorkloadGauges>,
    groups: Vec<GroupGauges>,
}

impl History {
    pub(super) fn new(plan: &Plan) -> Self {
        let first_request_ms = plan.serving.as_ref().map_or(0, |serving| serving.from_ms);
        Self {
            traffic: plan.traffic(),
            groups: plan.groups(),
            block_tokens: plan.block_tokens(),
            first_request_s: first_request_ms as usize / 1_000,
            samples: Vec::new(),
        }
    }

    /// Samples the gauges if a new second has begun. Returns whether a sample was taken.
    pub(super) fn observe(&mut self, world: &World) -> bool {
        let is_due = world.now_us() >= self.samples.len() as u64 * 1_000_000;
        if is_due && let Some(service) = &world.service {
            self.samples.push(GaugeSample {
                workloads: service.clients.gauges(),
                groups: service.engines.gauges(&world.fleet),
            });
        }
        is_due
    }

    /// Returns the time of the latest sample.
    const fn now_s(&self) -> usize {
        self.samples.len() - 1
    }

    /// Returns whether it is time to test for a steady state.
    pub(super) fn is_test_due(&self, served: &[Served]) -> bool {
        if self.is_at_warmup_limit(served) {
            return true;
        }

        // Each test scans the recent window, so the interval doubles whenever the window does.
        let elapsed_s = self.now_s().saturating_sub(self.first_request_s);
        let doublings = (elapsed_s / 100).checked_ilog2().unwrap_or(0);
        elapsed_s >= WARMUP_S.start && elapsed_s.is_multiple_of(5 << doublings)
    }

    /// Returns the workloads for which [`Self::is_slo_unreachable`] holds.
    pub(super) fn slo_unreachable(&self, served: &[Served], slo: &Slo) -> Vec<&Traffic> {
        (0..self.traffic.len())
            .filter(|workload| self.is_slo_unreachable(*workload, served, slo))
            .map(|workload| &self.traffic[workload])
            .collect()
    }

    /// Returns whether a workload reaches less than half of its SLO target and shows no sign of improving.
    fn is_slo_unreachable(&self, workload: usize, served: &[Served], slo: &Slo) -> bool {
        // A trace's load varies, so one bad minute proves nothing.
        let traffic = &self.traffic[workload];
        if traffic.trace().is_some() {
            return false;
        }

        let recent = arrivals_in(served, &self.recent_window_s(), workload);
        let ended = recent
            .iter()
            .filter(|request| request.completed_us.is_some() || request.has_failed());
        let ended_count = ended.clone().count() as f64;
        let within_slo = ended.filter(|request| meets_slo(request, slo)).count() as f64;
        let noise_margin = ended_count.sqrt() * 3.0;
        let is_far_below_target = within_slo + noise_margin < slo.target / 2.0 * ended_count;

        is_far_below_target
            && self.are_caches_warm(traffic, &recent)
            && self
                .in_flight_trend_per_s(workload, self.recent_window_s(), served)
                .is_none_or(|growth| growth > 0.0)
    }

    /// Returns whether the warm-up has used up its time or its request budget.
    fn is_at_warmup_limit(&self, served: &[Served]) -> bool {
        let workers: usize = self.groups.iter().map(|group| group.workers).sum();
        self.now_s() >= self.first_request_s + WARMUP_S.end
            || served.len() >= WARMUP_REQUESTS_MAX * workers
    }

    /// Returns the second half of the time since the first request.
    fn recent_window_s(&self) -> Range<usize> {
        let now_s = self.now_s();
        self.first_request_s.min(now_s).midpoint(now_s)..now_s
    }

    /// Returns whether an automatic warm-up should end. Overloaded workloads never settle, so they do not prolong it.
    pub(super) fn is_warm(&self, served: &[Served]) -> bool {
        if self.is_at_warmup_limit(served) {
            return true;
        }
        self.unsettled(served)
            .iter()
            .all(|reason| matches!(reason, None | Some(Unsettled::Overload)))
    }

    /// Returns [`Self::unsettled_reason`] for each workload.
    pub(super) fn unsettled(&self, served: &[Served]) -> Vec<Option<Unsettled>> {
        (0..self.traffic.len())
            .map(|workload| self.unsettled_reason(workload, served))
            .collect()
    }

    /// Returns why a workload has not reached a steady state, or `None` if it has.
    fn unsettled_reason(&self, workload: usize, served: &[Served]) -> Option<Unsettled> {
        // A workload that starts at zero load has nothing to warm up.
        let traffic = &self.traffic[workload];
        if traffic.factor_at(0) == 0.0 {
            return None;
        }

        let window_s = self.recent_window_s();
        let recent = arrivals_in(served, &window_s, workload);
        let gauges = self.samples[self.now_s()].workloads[workload];
        let are_caches_warm = self.are_caches_warm(traffic, &recent);

        if let Some(growth) = self.in_flight_trend_per_s(workload, window_s.clone(), served) {
            // Little's law: the queueing delay is the queue length divided by the arrival rate.
            let delay_s = (gauges.waiting * window_s.len()) as f64 / recent.len() as f64;
            let delay_s_max = if are_caches_warm {
                OVERLOAD_S
            } else {
                COLD_OVERLOAD_S
            };
            if growth > 0.0 && is_open_loop(traffic) && delay_s > delay_s_max {
                return Some(Unsettled::Overload);
            }
            return Some(Unsettled::Queue);
        }

        if !are_caches_warm || is_hit_rate_drifting(&recent) {
            return Some(Unsettled::Caches);
        }
        if gauges.sessions_ended < SESSION_TURNOVER * gauges.sessions_live {
            return Some(Unsettled::Sessions);
        }
        None
    }

    /// Returns whether the caches that serve a workload are full, or would gain almost no hits from filling further.
    fn are_caches_warm(&self, traffic: &Traffic, recent: &[&Served]) -> bool {
        let mut computed_tokens = 0.0;
        let mut gpu_capacity = 0.0;
        let mut largest_tier_capacity = 0.0;
        let mut store_tokens = 0;
        for (group, gauges) in self.groups.iter().zip(&self.samples[self.now_s()].groups) {
            if group.model != traffic.client.model {
                continue;
            }
            computed_tokens += gauges.computed_tokens as f64;
            store_tokens = store_tokens.max(group.engine.external_store_tokens.unwrap_or(0));

            // Decode workers receive their prompts from prefill workers, so their caches add no hits.
            if group.role != WorkerRole::Decode {
                let workers = gauges.running as f64;
                gpu_capacity += workers * group.cache_tokens as f64;
                largest_tier_capacity +=
                    workers * group.largest_tier_tokens(self.block_tokens) as f64;
            }
        }
        if computed_tokens >= FILL_FACTOR * f64::max(largest_tier_capacity, store_tokens as f64) {
            return true;
        }

        // Until a cache starts evicting, the only misses that time can remove are those on shared prefixes.
        let possible_gain = fraction_of_prompt_tokens(recent.iter().copied(), |request| {
            request.shared_tokens.saturating_sub(request.cached_tokens)
        });
        let waited_for_evictions = computed_tokens >= FILL_FACTOR * gpu_capacity
            || self.now_s() >= self.first_request_s + EVICTIONS_WAIT_S;
        waited_for_evictions && possible_gain.is_none_or(|gain| gain <= HIT_RATE_GAIN_MAX)
    }

    /// Returns how fast a workload's in-flight request count changes during a window, in requests per second.
    ///
    /// The trend is estimated from the mean of each third of the window. Returns `None` if the window is too short, the
    /// change could be noise, or the trend does not continue into the last third.
    pub(super) fn in_flight_trend_per_s(
        &self,
        workload: usize,
        window_s: Range<usize>,
        served: &[Served],
    ) -> Option<f64> {
        let samples = self.samples.get(window_s.clone())?;
        let third_s = samples.len() / 3;
        if third_s < 3 {
            return None;
        }

        let samples = &samples[samples.len() - 3 * third_s..];
        let [first, middle, last] = [0, 1, 2].map(|index| {
            let third = &samples[index * third_s..(index + 1) * third_s];
            let in_flight = third
                .iter()
                .map(|sample| sample.workloads[workload].in_flight as f64);
            in_flight.sum::<f64>() / third_s as f64
        });
        let slope_per_s = (last - first) / (2 * third_s) as f64;

        // A steady count of independent requests fluctuates by about its square root (Poisson noise).
        let noise = (first.min(last) + 1.0).sqrt();
        if (last - first).abs() <= 4.0 * noise {
            return None;
        }

        // A queue near saturation fluctuates more, so the change must also exceed 1 % of the arrivals.
        let arrivals = arrivals_in(served, &window_s, workload).len() as f64;
        let is_significant = slope_per_s.abs() * window_s.len() as f64 > 0.01 * arrivals;
        let is_ongoing = (last - middle) * slope_per_s > 0.0;
        (is_significant && is_ongoing).then_some(slope_per_s)
    }

    /// Returns the fraction of time that running workers were busy. A `group` of `None` selects all groups.
    pub(super) fn utilization(
        &self,
        windows_us: &[Range<u64>],
        group: Option<usize>,
    ) -> Option<f64> {
        let groups = group.map_or(0..self.groups.len(), |index| index..index + 1);
        let mut busy_us = 0;
        let mut worker_seconds = 0;
        for window_us in windows_us {
            for [before, after] in self.samples_in(window_us).array_windows() {
                for group in groups.clone() {
                    busy_us += after.groups[group].work_us - before.groups[group].work_us;
                    worker_seconds += after.groups[group].running;
                }
            }
        }

        // An engine step is counted in full when it starts, which can push the ratio above 1.
        ratio(busy_us as f64 / 1e6, worker_seconds as f64).map(|utilization| utilization.min(1.0))
    }

    /// Summarizes a worker group's KV cache metrics.
    pub(super) fn engine_metrics(&self, window_us: &Range<u64>, group: usize) -> EngineMetrics {
        let samples = self.samples_in(window_us).iter();
        let gauges: Vec<_> = samples.map(|sample| sample.groups[group]).collect();
        EngineMetrics::new(&gauges)
    }

    /// Returns the mean number of requests waiting for a first token. A `workload` of `None` selects all workloads.
    pub(super) fn waiting(
        &self,
        windows_us: &[Range<u64>],
        workload: Option<usize>,
    ) -> Option<f64> {
        let workloads = workload.map_or(0..self.traffic.len(), |index| index..index + 1);
        let samples = windows_us
            .iter()
            .flat_map(|window_us| self.samples_in(window_us));

        let waiting: usize = samples
            .clone()
            .flat_map(|sample| &sample.workloads[workloads.clone()])
            .map(|gauges| gauges.waiting)
            .sum();
        ratio(waiting as f64, samples.count() as f64)
    }

    /// Returns the samples in a window, including those at both ends.
    fn samples_in(&self, window_us: &Range<u64>) -> &[GaugeSample] {
        let index_at = |at_us: u64| ((at_us / 1_000_000) as usize).min(self.now_s());
        &self.samples[index_at(window_us.start)..=index_at(window_us.end)]
    }
}

/// Returns whether sessions keep arriving no matter how slow the fleet is. In a closed loop, the client count bounds
/// the queue.
pub(super) const fn is_open_loop(traffic: &Traffic) -> bool {
    !matches!(traffic.arrivals, Arrivals::Clients { .. })
}

/// Returns a workload's requests that arrived during a window.
fn arrivals_in<'a>(
    served: &'a [Served],
    window_s: &Range<usize>,
    workload: usize,
) -> Vec<&'a Served> {
    let index_at = |at_s: usize| {
        served.partition_point(|request| request.arrived_us < at_s as u64 * 1_000_000)
    };
    served[index_at(window_s.start)..index_at(window_s.end)]
        .iter()
        .filter(|request| request.workload == workload)
        .collect()
}

/// Returns whether the cache hit rate differs significantly between the first and second half of the requests.
fn is_hit_rate_drifting(requests: &[&Served]) -> bool {
    let (early, late) = requests.split_at(requests.len() / 2);
    let hit_rates = [early, late].map(|half| cache_hit_rate(half.iter().copied()));
    let [Some(early_rate), Some(late_rate)] = hit_rates else {
        return false;
    };

    // The margin is about three standard errors if each request is either a full hit or a full miss.
    let noise_margin = 2.0 / (late.len() as f64).sqrt();
    (early_rate - late_rate).abs() > noise_margin
}
