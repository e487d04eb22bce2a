//! Runs one plan of a comparison, and divides its requests into the calm time and the faults.
//!
//! A request belongs to the period in which it arrives. A failed request belongs to the period in which it fails,
//! because a fault also ends requests that arrived before it. The [`CALM_MS`] after a fault are not calm time, and
//! their failures count for the fault. Of several faults at one time, a failure counts for the one that caused it.

use std::ops::Range;
use std::slice;

use covey_mesh::node::Node;

use super::convergence::Convergence;
use super::history::{History, is_open};
use super::results::{
    FaultResults, GatewayCost, GroupResults, Period, Results, Sample, Unsettled, WorkloadResults,
};
use crate::scenario::Plan;
use crate::scenario::file::{CALM_MS, FaultWindow, Scenario, seconds};
use crate::workload::{Arrivals, Traffic};
use crate::world::{Served, World};

/// Virtual time between two observations of the gateways, in microseconds. It is the resolution of the time to
/// converge.
const TICK_US: u64 = 10_000;
/// Most parts into which the measured time is divided for charts, and the requests that a part should have.
const PARTS_MAX: usize = 120;
const PART_REQUESTS: usize = 200;
/// Shortest time after the last fault that shows whether the fleet has recovered, in microseconds.
const TAIL_US_MIN: u64 = 20_000_000;
/// In a steady state, requests arrive for up to this time after the measured ones, in milliseconds. Otherwise, the last
/// responses would have the engines to themselves.
const COOLDOWN_MS: u64 = 60_000;
/// Resident memory of a busy gateway without coverage, in bytes.
///
/// This and [`BYTES_PER_LOG_BYTE`] are fitted to two real gateways. With 70,000 to 200,000 blocks and 0.7 to 2.5 MB of
/// retained ops, they had 40 to 53 MiB, and the estimate was within 2 MiB of that.
const BASE_BYTES: u64 = 35 << 20;
/// Bytes of the replica and the index for each block of each worker (the rows `fleet_rss*` in `docs/index-cost.md`).
const BYTES_PER_BLOCK: u64 = 12;
/// Memory of retained ops for each of their encoded bytes.
const BYTES_PER_LOG_BYTE: u64 = 6;

/// A run with the values that cannot be read from the world at its end.
pub(super) struct Run<'a> {
    scenario: &'a Scenario,
    world: World,
    history: History,
    /// Length of the automatic warm-up. The following times include it.
    shift_ms: u64,
    measured_us: Range<u64>,
    faults: Vec<FaultWindow>,
    /// The state of each workload at the end of the warm-up.
    unsettled: Vec<Option<Unsettled>>,
}

impl<'a> Run<'a> {
    /// Runs the warm-up of a plan. `on_tick` sees the world every 10 virtual milliseconds. Returns `None` if
    /// `gives_up` says so. It learns for each workload whether that is far from meeting the SLO.
    pub(super) fn warm_up(
        scenario: &'a Scenario,
        plan: Plan,
        on_tick: &mut dyn FnMut(&World),
        gives_up: &dyn Fn(&[bool]) -> bool,
    ) -> Option<Self> {
        let (mut history, mut world) = (
            History::new(&plan),
            World::measuring(plan, scenario.settles),
        );
        let mut shift_ms = 0;
        while tick(&mut world) {
            on_tick(&world);
            if history.observe(&world) && scenario.settles && history.is_test_due(world.served()) {
                if gives_up(&history.hopeless(world.served(), &scenario.limits)) {
                    return None;
                }
                if history.is_warm(world.served()) {
                    shift_ms = world.end_warmup(COOLDOWN_MS);
                    break;
                }
            }
            if !scenario.settles && world.now_us() >= scenario.measured_ms.start * 1_000 {
                break;
            }
        }
        let shifted = |ms: &Range<u64>| ms.start + shift_ms..ms.end + shift_ms;
        let fault = |it: &FaultWindow| FaultWindow {
            during_ms: shifted(&it.during_ms),
            ..it.clone()
        };
        Some(Self {
            scenario,
            shift_ms,
            measured_us: to_us(&shifted(&scenario.measured_ms)),
            faults: scenario.faults.iter().map(fault).collect(),
            unsettled: history.unsettled(world.served()),
            history,
            world,
        })
    }

    /// Runs the measured time. The error is a bug in Covey or in the simulator.
    pub(super) fn finish(mut self, on_tick: &mut dyn FnMut(&World)) -> Result<Results, String> {
        let mut convergences: Vec<_> = self
            .faults
            .iter()
            .map(|it| Convergence::new(it.during_ms.end * 1_000))
            .collect();
        let serving = self
            .world
            .plan()
            .serving
            .clone()
            .expect("a comparison has requests");
        let (mut bytes, mut memory) = (
            self.world.outcome().bytes..self.world.outcome().bytes,
            BASE_BYTES,
        );
        while tick(&mut self.world) {
            let world = &self.world;
            on_tick(world);
            convergences.iter_mut().for_each(|it| it.observe(world));
            if serving.runs_to_end {
                self.measured_us.end = self.measured_us.end.max(world.now_us() + TICK_US);
            }
            if world.now_us() <= self.measured_us.end {
                bytes.end = world.outcome().bytes;
            }
            if self.history.observe(world) {
                memory = world
                    .running()
                    .map(|(_, node, _)| memory_bytes(node))
                    .fold(memory, u64::max);
                if self.scenario.settles && self.has_all_results() {
                    break;
                }
            }
        }
        if let Some(violation) = self.world.outcome().violations.first() {
            return Err(format!(
                "{} is violated: {}",
                violation.invariant, violation.what
            ));
        }
        let mut results = self.results();
        if serving.method.has_mesh() {
            for (fault, convergence) in results.faults.iter_mut().zip(&convergences) {
                fault.converge_s = convergence.took_s();
            }
            results.gateway = Some(GatewayCost {
                sent_bytes_per_s: (bytes.end - bytes.start) as f64
                    / self.world.plan().nodes as f64
                    / results.measured_s,
                memory_estimate_bytes: memory as f64,
            });
        }
        Ok(results)
    }

    /// Returns whether all measured requests have ended.
    fn has_all_results(&self) -> bool {
        let is_open = |it: &Served| {
            it.arrived_us < self.measured_us.end && it.completed_us.is_none() && !it.has_failed()
        };
        self.world.now_us() >= self.measured_us.end
            && !self.world.served().iter().rev().any(is_open)
    }

    /// Returns the calm time at the end, unless it is too short to tell anything.
    fn tail_us(&self) -> Option<Range<u64>> {
        self.calm_us()
            .pop()
            .filter(|it| it.end == u64::MAX && it.start + TAIL_US_MIN <= self.measured_us.end)
    }

    fn results(&self) -> Results {
        let plan = self.world.plan();
        let groups = plan
            .groups()
            .into_iter()
            .enumerate()
            .map(|(nth, group)| GroupResults {
                name: group.name,
                workers: group.workers,
                utilization: self
                    .history
                    .utilization(slice::from_ref(&self.measured_us), Some(nth)),
            });
        let faults = self
            .faults
            .iter()
            .enumerate()
            .map(|(nth, fault)| FaultResults {
                name: fault.name.clone(),
                converge_s: None,
                during: self.fault(nth),
            });
        let whole = self.period(&calm_us(&self.measured_us, &[]), None);
        let starts_us = self.faults.iter().map(|it| it.during_ms.start * 1_000);
        let before_us = self.measured_us.start..starts_us.min().unwrap_or(u64::MAX);
        Results {
            whole,
            calm: self.period(&self.calm_us(), None),
            before_faults: self.period(&[before_us], None),
            after_faults: self
                .tail_us()
                .filter(|_| !self.faults.is_empty())
                .map(|it| self.period(&[it], None)),
            faults: faults.collect(),
            workloads: plan
                .traffic()
                .iter()
                .enumerate()
                .map(|(nth, it)| self.workload(nth, it))
                .collect(),
            groups: groups.collect(),
            warmup_s: seconds(self.measured_us.start / 1_000),
            measured_s: (self.measured_us.end - self.measured_us.start) as f64 / 1e6,
            over_time: self.over_time(whole.requests as usize),
            gateway: None,
        }
    }

    fn workload(&self, nth: usize, traffic: &Traffic) -> WorkloadResults {
        let (calm_us, whole) = (
            self.calm_us(),
            self.period(&calm_us(&self.measured_us, &[]), Some(nth)),
        );
        // For the SLO, a time has all its failures, whichever fault has caused them.
        let during = |(fault, aftermath_us): (&FaultWindow, Range<u64>)| {
            self.period_with(&[to_us(&fault.during_ms)], Some(nth), &|_, at_us| {
                aftermath_us.contains(&at_us)
            })
        };
        let mut periods: Vec<_> = self
            .faults
            .iter()
            .zip(aftermaths_us(&self.faults))
            .map(during)
            .collect();
        let calm = self.period(&calm_us, Some(nth));
        periods.extend([calm, whole]);
        periods.extend(self.tail_us().map(|it| self.period(&[it], Some(nth))));
        let second = |us: u64| (us / 1_000_000) as usize;
        let from = match self.unsettled[nth] {
            Some(Unsettled::Overload) => Some(second(self.measured_us.start) / 2),
            // A fault lets the queue grow, too. Without a calm end, only a fleet that already failed before is overloaded.
            _ if self.tail_us().is_none()
                && calm.goodput_share < Some(self.scenario.limits.share.0) =>
            {
                Some(second(self.measured_us.start))
            }
            _ => self.tail_us().map(|it| second(it.start)),
        };
        // The queue of a trace shrinks after its last arrival.
        let to = second((self.scenario.measured_ms.end + self.shift_ms) * 1_000);
        // If the load rises, the requests in flight do so, too. That is a queue only if they suffer.
        let varies = matches!(traffic.arrivals, Arrivals::Recorded { .. })
            || self
                .world
                .plan()
                .traffic()
                .iter()
                .any(|it| !it.load.is_empty());
        let is_served = whole.goodput_share
            >= Some(if varies {
                self.scenario.limits.share.0
            } else {
                0.995
            });
        let from = from.filter(|_| {
            is_open(traffic) && (!is_served || self.unsettled[nth] == Some(Unsettled::Overload))
        });
        WorkloadResults {
            name: traffic.name.clone(),
            model: traffic.client.model.clone(),
            unsettled: self.unsettled[nth],
            queue_growth_per_s: from.and_then(|from| {
                self.history
                    .trend_per_s(nth, from..to, self.world.served())
                    .filter(|per_s| *per_s > 0.0)
            }),
            goodput_share_min: periods
                .iter()
                .filter_map(|it| it.goodput_share)
                .min_by(f64::total_cmp),
            whole,
        }
    }

    /// Returns equal parts of the measured time, each with its middle in the seconds of the file.
    fn over_time(&self, requests: usize) -> Vec<(f64, Period)> {
        let Range { start, end } = self.measured_us;
        let parts = (requests / PART_REQUESTS).clamp(10, PARTS_MAX) as u64;
        let at_us = |part: u64| start + (end - start) * part / parts;
        let part = |part| {
            let time_us = at_us(part)..at_us(part + 1);
            (
                seconds(time_us.start.midpoint(time_us.end) / 1_000 - self.shift_ms),
                self.period(&[time_us], None),
            )
        };
        (0..parts).map(part).collect()
    }

    fn calm_us(&self) -> Vec<Range<u64>> {
        calm_us(&self.measured_us, &aftermaths_us(&self.faults))
    }

    fn fault(&self, nth: usize) -> Period {
        let aftermaths_us = aftermaths_us(&self.faults);
        let has_failure = |request: &Served, at_us| {
            let is_cause = |nth: usize| {
                aftermaths_us[nth].contains(&at_us)
                    && request
                        .broken_by
                        .is_some_and(|it| self.faults[nth].stops.contains(&it))
            };
            is_cause(nth)
                || (aftermaths_us[nth].contains(&at_us) && !(0..self.faults.len()).any(is_cause))
        };
        self.period_with(&[to_us(&self.faults[nth].during_ms)], None, &has_failure)
    }

    fn period(&self, times_us: &[Range<u64>], workload: Option<usize>) -> Period {
        self.period_with(times_us, workload, &|_, at_us| contains(times_us, at_us))
    }

    /// Returns the results of one workload or of all. `has_failure` tells whether a failure at some time counts.
    fn period_with(
        &self,
        times_us: &[Range<u64>],
        workload: Option<usize>,
        has_failure: &dyn Fn(&Served, u64) -> bool,
    ) -> Period {
        let times_us: Vec<_> = times_us
            .iter()
            .map(|it| it.start..it.end.min(self.measured_us.end))
            .collect();
        let all = || {
            self.world
                .served()
                .iter()
                .filter(|it| workload.is_none_or(|nth| it.workload == nth))
        };
        let belongs = |request: &&Served| match request.failed_at_us {
            // Otherwise, the failures would be those of a longer time than the other requests.
            Some(at_us) => {
                (request.arrived_us >= self.measured_us.start || request.broken_by.is_some())
                    && request.arrived_us <= self.measured_us.end
                    && has_failure(request, at_us)
            }
            None => contains(&times_us, request.arrived_us),
        };
        let sample = Sample {
            requests: all().filter(belongs).collect(),
            completed: all()
                .filter(|it| {
                    it.completed_us
                        .is_some_and(|us| contains(&times_us, it.arrived_us + us))
                })
                .collect(),
            utilization: self
                .history
                .utilization(&times_us, None)
                .filter(|_| workload.is_none()),
            waiting: self.history.waiting(&times_us, workload),
            seconds: times_us.iter().map(|it| it.end - it.start).sum::<u64>() as f64 / 1e6,
            end_us: self.world.now_us(),
        };
        Period::new(&sample, &self.scenario.limits, self.world.plan().workers)
    }
}

/// Runs a plan of a scenario. `on_tick` sees the world every 10 virtual milliseconds.
///
/// # Errors
/// If the run has ended early because of a bug in Covey or in the simulator.
pub fn measure(
    scenario: &Scenario,
    plan: Plan,
    mut on_tick: impl FnMut(&World),
) -> Result<Results, String> {
    Run::warm_up(scenario, plan, &mut on_tick, &|_| false)
        .expect("it never gives up")
        .finish(&mut on_tick)
}

/// Runs a world until its next tick. Returns `false` if it has ended.
fn tick(world: &mut World) -> bool {
    let due_us = (world.now_us() / TICK_US + 1) * TICK_US;
    while world.now_us() < due_us {
        if !world.step() {
            return false;
        }
    }
    true
}

/// Returns the time of each fault together with the time in which the fleet recovers from it.
fn aftermaths_us(faults: &[FaultWindow]) -> Vec<Range<u64>> {
    let aftermath = |fault: &FaultWindow| {
        let Range { start, end } = fault.during_ms;
        let starts = faults.iter().map(|other| other.during_ms.start);
        let next = starts.filter(|next| *next >= end);
        to_us(&(start..next.fold(end + CALM_MS, u64::min)))
    };
    faults.iter().map(aftermath).collect()
}

/// Returns the measured time without the disturbed times. The last part has no end, because requests can end after the
/// last arrival.
fn calm_us(measured_us: &Range<u64>, disturbed_us: &[Range<u64>]) -> Vec<Range<u64>> {
    let mut disturbed_us = disturbed_us.to_vec();
    disturbed_us.sort_by_key(|range| range.start);
    let (mut calm, mut from_us) = (Vec::new(), measured_us.start);
    for range in disturbed_us {
        calm.extend((from_us < range.start).then_some(from_us..range.start));
        from_us = from_us.max(range.end);
    }
    calm.extend((from_us < measured_us.end).then_some(from_us..u64::MAX));
    calm
}

fn contains(ranges_us: &[Range<u64>], at_us: u64) -> bool {
    ranges_us.iter().any(|range| range.contains(&at_us))
}

const fn to_us(range_ms: &Range<u64>) -> Range<u64> {
    range_ms.start * 1_000..range_ms.end * 1_000
}

/// Estimates the resident memory of a gateway from counts, so that it does not depend on the machine.
fn memory_bytes(node: &Node) -> u64 {
    let counts = node.replica().counts();
    BASE_BYTES
        + BYTES_PER_BLOCK * (counts.blocks + counts.stored_blocks)
        + BYTES_PER_LOG_BYTE * node.retained_bytes() as u64
}
