//! [`History`]: the gauges of a run for each second. They tell whether it has reached a steady state.
//!
//! A test for trends alone ends a warm-up too early, because a large cache gains hits more slowly than they vary. So
//! the causes of a drift are tested, too: sessions that are still young, and caches that can still gain hits.

use std::ops::Range;

use super::results::{Unsettled, is_good};
use super::statistics::ratio;
use crate::scenario::file::GoodputLimits;
use crate::scenario::{Plan, WorkerGroup, WorkerRole};
use crate::workload::{Arrivals, Traffic};
use crate::world::{GroupGauges, Served, WorkloadGauges, World};

/// Bounds of an automatic warm-up in seconds. Its second half is tested, and must have the full load.
const WARMUP_S: Range<usize> = 60..4 * 3_600;
/// Most requests of an automatic warm-up for each worker. It bounds the real time.
const WARMUP_REQUESTS_MAX: usize = 20_000;
/// A cache is full when its engine has computed this multiple of its size. Workers do not fill at the same speed.
const FILLS: f64 = 1.25;
/// Caches that are not full have settled if they can gain at most this share of the prompt tokens.
const GAIN_MAX: f64 = 0.005;
/// Evictions also change what a router knows. So the warm-up waits this long for them, in seconds.
const EVICTIONS_WAIT_S: usize = 600;
/// The ages of sessions have settled when this multiple of the live ones has ended.
const GENERATIONS: usize = 2;
/// A growing queue is an overload if it holds the arrivals of this many seconds, and the caches are full.
const OVERLOAD_S: f64 = 5.0;
/// The same while caches still fill. They could end the overload, but no client would have waited.
const COLD_OVERLOAD_S: f64 = 120.0;

/// The gauges of each workload and group. The index of a reading is its virtual time in seconds.
pub(super) struct History {
    traffic: Vec<Traffic>,
    groups: Vec<WorkerGroup>,
    /// The second of the first request.
    start: usize,
    readings: Vec<(Vec<WorkloadGauges>, Vec<GroupGauges>)>,
}

impl History {
    pub(super) fn new(plan: &Plan) -> Self {
        Self {
            traffic: plan.traffic(),
            groups: plan.groups(),
            start: plan
                .serving
                .as_ref()
                .map_or(0, |it| it.from_ms as usize / 1_000),
            readings: Vec::new(),
        }
    }

    /// Takes a reading if one is due, and returns whether it has.
    pub(super) fn observe(&mut self, world: &World) -> bool {
        let is_due = world.now_us() >= self.readings.len() as u64 * 1_000_000;
        if is_due {
            self.readings
                .push((world.workload_gauges(), world.group_gauges()));
        }
        is_due
    }

    /// Returns the second of the last reading.
    pub(super) const fn now(&self) -> usize {
        self.readings.len() - 1
    }

    /// Returns whether it is time to test an automatic warm-up.
    pub(super) fn is_test_due(&self, served: &[Served]) -> bool {
        if self.is_at_limit(served) {
            return true;
        }
        let seconds = self.now().saturating_sub(self.start);
        // A test reads the recent requests, so it gets rarer while they get more.
        seconds >= WARMUP_S.start
            && seconds.is_multiple_of(5 << (seconds / 100).checked_ilog2().unwrap_or(0))
    }

    /// Returns for each workload whether it misses the SLO by far, and does not improve.
    pub(super) fn hopeless(&self, served: &[Served], limits: &GoodputLimits) -> Vec<bool> {
        let of_workload = |(workload, traffic): (usize, &Traffic)| {
            let recent = arrived(served, &self.recent(), workload);
            let ended = || {
                recent
                    .iter()
                    .filter(|it| it.completed_us.is_some() || it.has_failed())
            };
            let good = ended().filter(|it| is_good(it, limits)).count() as f64;
            // A trace can have a bad minute.
            traffic.trace().is_none()
                && good + (ended().count() as f64).sqrt() * 3.0
                    < limits.share.0 / 2.0 * ended().count() as f64
                && self.are_caches_full(traffic, &recent)
                && self
                    .trend_per_s(workload, self.recent(), served)
                    .is_none_or(|per_s| per_s > 0.0)
        };
        self.traffic.iter().enumerate().map(of_workload).collect()
    }

    fn is_at_limit(&self, served: &[Served]) -> bool {
        let workers: usize = self.groups.iter().map(|group| group.workers).sum();
        self.now() >= self.start + WARMUP_S.end || served.len() >= WARMUP_REQUESTS_MAX * workers
    }

    /// Returns the second half of the time since the first request.
    fn recent(&self) -> Range<usize> {
        self.start.min(self.now()).midpoint(self.now())..self.now()
    }

    /// Returns whether an automatic warm-up ends now.
    pub(super) fn is_warm(&self, served: &[Served]) -> bool {
        self.is_at_limit(served)
            || self
                .unsettled(served)
                .iter()
                .all(|it| matches!(it, None | Some(Unsettled::Overload)))
    }

    /// Returns for each workload what has not settled so far.
    pub(super) fn unsettled(&self, served: &[Served]) -> Vec<Option<Unsettled>> {
        let seconds = self.recent();
        let of_workload = |(workload, traffic): (usize, &Traffic)| {
            let (recent, gauges) = (
                arrived(served, &seconds, workload),
                self.readings[self.now()].0[workload],
            );
            if traffic.factor_at(0) == 0.0 {
                return None;
            }
            let are_caches_full = self.are_caches_full(traffic, &recent);
            if let Some(per_s) = self.trend_per_s(workload, seconds.clone(), served) {
                let waited_s = (gauges.waiting * seconds.len()) as f64 / recent.len() as f64;
                let is_overload = per_s > 0.0
                    && is_open(traffic)
                    && waited_s
                        > if are_caches_full {
                            OVERLOAD_S
                        } else {
                            COLD_OVERLOAD_S
                        };
                Some(if is_overload {
                    Unsettled::Overload
                } else {
                    Unsettled::Queue
                })
            } else if !are_caches_full || has_drift(&recent) {
                Some(Unsettled::Caches)
            } else {
                (gauges.sessions_ended < GENERATIONS * gauges.sessions_live)
                    .then_some(Unsettled::Sessions)
            }
        };
        self.traffic.iter().enumerate().map(of_workload).collect()
    }

    /// Returns whether the caches of a workload are full, or would gain nothing from being full.
    fn are_caches_full(&self, traffic: &Traffic, recent: &[&Served]) -> bool {
        let (mut computed, mut device, mut largest) = (0.0, 0.0, 0.0);
        for (group, gauges) in self.groups.iter().zip(&self.readings[self.now()].1) {
            if group.model == traffic.client.model {
                computed += gauges.computed_tokens as f64;
                // A decode worker that receives its prompts has no hits to gain.
                let holders = if group.role == WorkerRole::Decode {
                    0.0
                } else {
                    gauges.running as f64
                };
                device += holders * group.cache_tokens as f64;
                largest += holders
                    * group.largest_tier_tokens(Traffic::block_tokens(&self.traffic)) as f64;
            }
        }
        // Until a cache evicts, time can add only hits of prefixes that several sessions share.
        let gain = share(recent, |it| {
            it.shared_tokens.saturating_sub(it.cached_tokens)
        });
        let has_waited = computed >= FILLS * device || self.now() >= self.start + EVICTIONS_WAIT_S;
        computed >= FILLS * largest || (has_waited && gain.is_none_or(|gain| gain <= GAIN_MAX))
    }

    /// Returns by how many requests per second those in flight change in a time, if that is more than chance.
    pub(super) fn trend_per_s(
        &self,
        workload: usize,
        seconds: Range<usize>,
        served: &[Served],
    ) -> Option<f64> {
        let readings = self.readings.get(seconds.clone())?;
        let third = Some(readings.len() / 3).filter(|third| *third >= 3)?;
        let mean = |part: usize| {
            let part = readings[readings.len() - (3 - part) * third..]
                .iter()
                .take(third);
            part.map(|(it, _)| it[workload].in_flight as f64)
                .sum::<f64>()
                / third as f64
        };
        let [first, second, last] = [0, 1, 2].map(mean);
        let per_s = (last - first) / (2 * third) as f64;
        // A steady number of independent requests varies by its square root. A queue near its limit varies more, but
        // not by a noticeable part of the arrivals.
        let is_significant = (last - first).abs() > 4.0 * (first.min(last) + 1.0).sqrt()
            && per_s.abs() * seconds.len() as f64
                > 0.01 * arrived(served, &seconds, workload).len() as f64;
        (is_significant && (last - second) * per_s > 0.0).then_some(per_s)
    }

    /// Returns the share of its time that a running worker spent on work, in one group or in all.
    pub(super) fn utilization(&self, times_us: &[Range<u64>], group: Option<usize>) -> Option<f64> {
        let (mut work_us, mut running_s) = (0, 0);
        for [(_, before), (_, after)] in times_us
            .iter()
            .flat_map(|it| self.during(it).array_windows())
        {
            for nth in group.map_or(0..self.groups.len(), |nth| nth..nth + 1) {
                work_us += after[nth].work_us - before[nth].work_us;
                running_s += after[nth].running;
            }
        }
        // A step counts when it starts.
        ratio(work_us as f64 / 1e6, running_s as f64).map(|share| share.min(1.0))
    }

    /// Returns the mean number of requests without a first token, in one workload or in all.
    pub(super) fn waiting(&self, times_us: &[Range<u64>], workload: Option<usize>) -> Option<f64> {
        let readings = || times_us.iter().flat_map(|it| self.during(it));
        let workloads = workload.map_or(0..self.traffic.len(), |nth| nth..nth + 1);
        let waiting = readings()
            .flat_map(|(all, _)| &all[workloads.clone()])
            .map(|it| it.waiting);
        ratio(waiting.sum::<usize>() as f64, readings().count() as f64)
    }

    fn during(&self, time_us: &Range<u64>) -> &[(Vec<WorkloadGauges>, Vec<GroupGauges>)] {
        let second = |us: u64| ((us / 1_000_000) as usize).min(self.now());
        &self.readings[second(time_us.start)..=second(time_us.end)]
    }
}

/// Returns whether sessions start however slow the fleet is. In a closed loop, the queue has a bound.
pub(super) const fn is_open(traffic: &Traffic) -> bool {
    !matches!(traffic.arrivals, Arrivals::Clients { .. })
}

fn arrived<'a>(served: &'a [Served], seconds: &Range<usize>, workload: usize) -> Vec<&'a Served> {
    let index =
        |second: usize| served.partition_point(|it| it.arrived_us < second as u64 * 1_000_000);
    served[index(seconds.start)..index(seconds.end)]
        .iter()
        .filter(|it| it.workload == workload)
        .collect()
}

/// Returns some tokens of the answered requests as a share of their prompts.
fn share(requests: &[&Served], tokens: impl Fn(&Served) -> u32) -> Option<f64> {
    let answered = || requests.iter().filter(|it| it.first_token_us.is_some());
    ratio(
        answered().map(|it| f64::from(tokens(it))).sum(),
        answered().map(|it| f64::from(it.prompt_tokens)).sum(),
    )
}

/// Returns whether the cached shares of the two halves differ by more than chance.
fn has_drift(requests: &[&Served]) -> bool {
    let (early, late) = requests.split_at(requests.len() / 2);
    let [early_share, late_share] = [early, late].map(|half| share(half, |it| it.cached_tokens));
    // That is about three standard errors, if each request hits completely or not at all.
    let chance = 2.0 / (late.len() as f64).sqrt();
    early_share
        .zip(late_share)
        .is_some_and(|(early, late)| (early - late).abs() > chance)
}
