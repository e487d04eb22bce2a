//! The published comparison: 240 workers, 1 and 8 gateways, two rates of sessions and four kinds of prompts. In additional scenarios, one gateway
//! is isolated for a third of the run, or replaced by a new process.
//!
//! Published for 240 workers, 8 gateways and 611 sessions per second: the cached share of follow-ups is 0.873 to 0.878 with a shared index,
//! 0.727 with an index in each gateway, and 0.633 with a mesh that synchronizes trees. Those prompts were not published, so only
//! differences between arms can be compared.

use std::fmt::Write as _;

use super::arms::{Arm, Fault, FaultKind};
use super::fleet::FleetConfig;
use super::generate::Shape;
use super::scenario::{Scenario, Workload};

/// Sessions per second for 240 workers.
const RATES: [f64; 2] = [305.0, 611.0];
const GATEWAYS: [usize; 2] = [1, 8];
const ARMS: [Arm; 4] = [
    Arm::Covey,
    Arm::CoveyEvents,
    Arm::SharedTier,
    Arm::PerGateway,
];
/// Approximate number of requests of a scenario.
const REQUESTS: f64 = 52_000.0;
/// Largest allowed difference between the cached shares with one and with eight gateways.
const GATEWAYS_DIFFERENCE_MAX: f64 = 0.005;

/// The scenarios and their limits.
pub(super) struct Suite {
    is_quick: bool,
    fleet: FleetConfig,
    /// Workloads with their names.
    workloads: Vec<(String, Workload)>,
}

impl Suite {
    pub(super) fn new(is_quick: bool) -> Self {
        let workers = if is_quick { 24 } else { 240 };
        let fleet = FleetConfig {
            workers,
            cache_tokens: 120_000,
            prefill_tokens_per_s: 10_000,
            block_tokens: 64,
        };
        let shapes: &[Shape] = if is_quick {
            &[Shape::AGENTIC]
        } else {
            &Shape::ALL
        };
        let rates = if is_quick { &RATES[1..] } else { &RATES };
        let requests = if is_quick { REQUESTS / 20.0 } else { REQUESTS };
        let workload = |shape: &Shape, rate: f64| {
            let per_s = rate * workers as f64 / 240.0;
            let turns = (shape.turns.0 + shape.turns.1) as f64 / 2.0;
            let seconds = (requests / per_s / turns).ceil();
            (
                format!("{} {rate}/s", shape.name),
                Workload::Sessions {
                    shape: *shape,
                    per_s,
                    seconds,
                },
            )
        };
        let workloads = shapes
            .iter()
            .flat_map(|shape| rates.iter().map(move |rate| workload(shape, *rate)));
        Self {
            is_quick,
            fleet,
            workloads: workloads.collect(),
        }
    }

    pub(super) fn scenarios(&self) -> Vec<Scenario<'_>> {
        let mut scenarios = Vec::new();
        for (name, workload) in &self.workloads {
            for gateways in GATEWAYS {
                scenarios.extend(ARMS.map(|arm| {
                    let (name, fleet) = (name.clone(), self.fleet);
                    Scenario {
                        name,
                        workload,
                        arm,
                        fleet,
                        gateways,
                        fault: None,
                        runs: Vec::new(),
                    }
                }));
            }
        }
        let with_fault =
            |scenario: &Scenario<'_>| scenario.name == "agentic 611/s" && scenario.gateways == 8;
        let affected: Vec<Scenario<'_>> = scenarios
            .iter()
            .filter(|scenario| with_fault(scenario))
            .cloned()
            .collect();
        for (kind, name) in [
            (FaultKind::Isolated, "isolated"),
            (FaultKind::Replaced, "replaced"),
        ] {
            // Arms without connections between gateways cannot be isolated.
            let arms = if kind == FaultKind::Isolated {
                &ARMS[..2]
            } else {
                &ARMS[..]
            };
            for scenario in affected
                .iter()
                .filter(|scenario| arms.contains(&scenario.arm))
            {
                let Workload::Sessions { seconds, .. } = scenario.workload else {
                    continue;
                };
                let from_us = (seconds * 1e6 / 3.0) as u64;
                let to_us = if kind == FaultKind::Isolated {
                    2 * from_us
                } else {
                    u64::MAX
                };
                let fault = Some(Fault {
                    kind,
                    from_us,
                    to_us,
                });
                scenarios.push(Scenario {
                    name: format!("{} {name}", scenario.name),
                    fault,
                    ..scenario.clone()
                });
            }
        }
        scenarios
    }

    /// Returns the text after the table: the results during faults and the missed limits.
    pub(super) fn text(&self, scenarios: &[Scenario<'_>], missed: &[String]) -> String {
        let mut text = String::from(
            "\nfollow-ups during faults  affected gateway  first 2 s  other gateways\n",
        );
        for scenario in scenarios {
            if let Some(shares) = scenario.runs[0].during_fault {
                let name = format!("{} {}", scenario.name, scenario.arm.name());
                let (affected, at_start, others) =
                    (shares.affected, shares.affected_at_start, shares.others);
                let _ = writeln!(
                    text,
                    "{name:<36} {affected:>5.4} {at_start:>10.4} {others:>15.4}"
                );
            }
        }
        missed
            .iter()
            .for_each(|why| _ = writeln!(text, "missed: {why}"));
        text
    }

    /// Returns the results of Covey that are outside of their limits.
    pub(super) fn missed(&self, scenarios: &[Scenario<'_>]) -> Vec<String> {
        // A replaced gateway has only about 200 requests in the quick suite.
        let behind_max = if self.is_quick { 0.06 } else { 0.02 };
        let mut missed = Vec::new();
        for scenario in scenarios {
            let results = &scenario.runs[0];
            let Some(mesh) = &results.mesh else { continue };
            let mut check = |is_met: bool, what: &str| {
                if !is_met {
                    missed.push(format!(
                        "{}, {} gateways, {}: {what}",
                        scenario.name,
                        scenario.gateways,
                        scenario.arm.name()
                    ));
                }
            };
            check(
                mesh.diverged_holders == 0,
                &format!("{} holders differ", mesh.diverged_holders),
            );
            check(
                results.degraded == 0,
                &format!("{} requests were routed without coverage", results.degraded),
            );
            let share = results.followup_cached_share;
            let share_of = |arm: Arm, gateways: usize| {
                let same = |other: &&Scenario<'_>| {
                    (other.arm, other.gateways, &other.name) == (arm, gateways, &scenario.name)
                };
                scenarios
                    .iter()
                    .find(same)
                    .map(|other| other.runs[0].followup_cached_share)
            };
            if scenario.arm == Arm::Covey && scenario.fault.is_none() {
                let one = share_of(Arm::Covey, 1).unwrap_or(share);
                check(
                    (one - share).abs() <= GATEWAYS_DIFFERENCE_MAX,
                    &format!("{share:.4} of follow-ups, {one:.4} with one gateway"),
                );
                let tier = share_of(Arm::SharedTier, scenario.gateways).unwrap_or(share);
                check(
                    share >= tier,
                    &format!("{share:.4} of follow-ups, {tier:.4} with the shared index"),
                );
            }
            if scenario
                .fault
                .is_some_and(|fault| fault.kind == FaultKind::Replaced)
            {
                let shares = results.during_fault.unwrap_or_default();
                check(
                    shares.affected >= shares.others - behind_max,
                    "the new gateway finds less than the others",
                );
                // The first two seconds have few requests.
                let at_start = shares.affected_at_start >= shares.others - 3.0 * behind_max;
                check(
                    at_start,
                    "the new gateway finds less than the others in its first two seconds",
                );
            }
        }
        missed
    }
}
