//! Runs one plan of a comparison, and divides its requests into the calm time and the faults.
//!
//! A request belongs to the period in which it arrives. A failed request belongs to the period in which it fails,
//! because a fault also ends requests that arrived before it. The [`CALM_MS`] after a fault are not calm time, and
//! their failures count for the fault.

use std::collections::BTreeMap;
use std::ops::Range;

use covey_mesh::node::Node;

use super::convergence::Convergence;
use super::results::{FaultResults, GatewayCost, Period, Results, Sample};
use crate::scenario::Plan;
use crate::scenario::file::{CALM_MS, FaultWindow, Scenario};
use crate::world::{Checks, Served, Watch, World};

/// Virtual time between two observations of the gateways, in microseconds. It is the resolution of the time to
/// converge.
const TICK_US: u64 = 10_000;
/// Virtual time between two searches for failed requests, in microseconds.
const FAILURE_TICK_US: u64 = 100_000;
/// Resident memory of a busy gateway without coverage, in bytes.
///
/// This and [`BYTES_PER_LOG_BYTE`] are fitted to two real gateways. With 70,000 to 200,000 blocks and 0.7 to 2.5 MB of
/// retained ops, they had 40 to 53 MiB, and the estimate was within 2 MiB of that.
const BASE_BYTES: u64 = 35 << 20;
/// Bytes of the replica and the index for each block of each worker (`bytes_per_pair_churned` in `docs/index.md`).
const BYTES_PER_BLOCK: u64 = 12;
/// Memory of retained ops for each of their encoded bytes.
const BYTES_PER_LOG_BYTE: u64 = 6;

/// Values that cannot be read from the world at its end.
struct Observer {
    measured_us: Range<u64>,
    /// Number of requests at the last search for failures, and the indexes of those that had not ended.
    seen: usize,
    open: Vec<usize>,
    next_search_us: u64,
    /// Time of each failure, by the index of its request.
    failures_us: BTreeMap<usize, u64>,
    convergences: Vec<Convergence>,
    /// Bytes of all frames at the end of the warm-up, and at the last arrival.
    bytes: Range<u64>,
    memory_bytes: u64,
}

impl Observer {
    fn new(scenario: &Scenario) -> Self {
        let convergence = |fault: &FaultWindow| Convergence::new(fault.during_ms.end * 1_000);
        Self {
            measured_us: to_us(&scenario.measured_ms),
            seen: 0,
            open: Vec::new(),
            next_search_us: 0,
            failures_us: BTreeMap::new(),
            convergences: scenario.faults.iter().map(convergence).collect(),
            bytes: 0..0,
            memory_bytes: 0,
        }
    }

    fn observe(&mut self, world: &World) {
        let now_us = world.now_us();
        if now_us <= self.measured_us.start {
            self.bytes.start = world.outcome().bytes;
        }
        if now_us <= self.measured_us.end {
            self.bytes.end = world.outcome().bytes;
        }
        self.convergences
            .iter_mut()
            .for_each(|it| it.observe(world));
        if now_us >= self.next_search_us {
            self.next_search_us = now_us + FAILURE_TICK_US;
            self.find_failures(world);
            let memory = world.running().map(|(_, node, _)| memory_bytes(node));
            self.memory_bytes = memory.fold(self.memory_bytes, u64::max);
        }
    }

    fn find_failures(&mut self, world: &World) {
        let served = world.served();
        self.open.extend(self.seen..served.len());
        self.seen = served.len();
        self.open.retain(|nth| {
            let request = &served[*nth];
            if request.has_failed {
                self.failures_us.insert(*nth, world.now_us());
            }
            !request.has_failed && request.completed_us.is_none()
        });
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
    let watch = Watch {
        checks: Checks::Off,
        ..Watch::default()
    };
    let (mut world, mut observer) = (World::new(plan, watch), Observer::new(scenario));
    let mut due_us = 0;
    while world.step() {
        if world.now_us() >= due_us {
            due_us = (world.now_us() / TICK_US + 1) * TICK_US;
            observer.observe(&world);
            on_tick(&world);
        }
    }
    if let Some(violation) = world.outcome().violations.first() {
        return Err(format!(
            "{} is violated: {}",
            violation.invariant, violation.what
        ));
    }
    observer.find_failures(&world);
    Ok(results(scenario, &world, &observer))
}

fn results(scenario: &Scenario, world: &World, observer: &Observer) -> Results {
    let (plan, measured_us) = (world.plan(), &observer.measured_us);
    let period = |arrivals_us: &[Range<u64>], failures_us: &[Range<u64>]| {
        let belongs = |(nth, request): &(usize, &Served)| match observer.failures_us.get(nth) {
            Some(at_us) => request.arrived_us >= measured_us.start && contains(failures_us, *at_us),
            None => contains(arrivals_us, request.arrived_us),
        };
        let requests = world.served().iter().enumerate().filter(belongs);
        let ends = arrivals_us
            .iter()
            .map(|range| range.end.min(measured_us.end) - range.start);
        let sample = Sample {
            requests: requests.map(|(_, request)| request).collect(),
            seconds: ends.sum::<u64>() as f64 / 1e6,
            end_us: world.now_us(),
        };
        Period::new(&sample, &scenario.limits, plan.workers)
    };
    let aftermaths_us = aftermaths_us(&scenario.faults);
    let has_mesh = plan.serving.as_ref().is_some_and(|it| it.method.has_mesh());
    let faults = scenario
        .faults
        .iter()
        .zip(&aftermaths_us)
        .zip(&observer.convergences);
    let faults = faults.map(|((fault, errors_us), convergence)| FaultResults {
        name: fault.name.clone(),
        converge_s: convergence.took_s().filter(|_| has_mesh),
        during: period(&[to_us(&fault.during_ms)], std::slice::from_ref(errors_us)),
    });
    let whole_us = calm_us(measured_us, &[]);
    let calm_us = calm_us(measured_us, &aftermaths_us);
    let gateway_s = plan.nodes as f64 * (measured_us.end - measured_us.start) as f64 / 1e6;
    Results {
        whole: period(&whole_us, &whole_us),
        calm: period(&calm_us, &calm_us),
        faults: faults.collect(),
        gateway: has_mesh.then(|| GatewayCost {
            sent_bytes_per_s: (observer.bytes.end - observer.bytes.start) as f64 / gateway_s,
            memory_estimate_bytes: observer.memory_bytes as f64,
        }),
    }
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
