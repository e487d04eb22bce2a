//! [`Summary`]: the top of a capacity plan's HTML page, for the person who approves the purchase.

use covey_simulator::compare::{Capacity, Goal, Sizing};
use covey_simulator::scenario::file::Scenario;
use covey_simulator::workload::{Distribution, DistributionFamily, Sessions, Traffic};
use serde::Serialize;

use super::answer::{describe_capacity, describe_hardware, describe_range};
use super::{describe_slo, method_phrase};
use crate::report::format::{count, or_dash, percent, pluralize, rate, time};
use crate::report::scenario::describe_limits;

/// The first routing method's answer, how certain it is, and what it assumes.
#[derive(Serialize)]
pub(in crate::report) struct Summary {
    headline: String,
    /// What the answer delivers, in plain words.
    explanation: String,
    /// The optimistic, central and pessimistic results. Empty if there is no range.
    range: Vec<Fact>,
    assumptions: Vec<Fact>,
    /// Each routing method's result. Empty if there is only one method.
    methods: Vec<Fact>,
}

/// A labeled value.
#[derive(Serialize)]
struct Fact {
    label: String,
    text: String,
}

impl Summary {
    /// Summarizes the searches for one scenario. `sizings` has one element per method.
    pub(super) fn new(sizings: &[Sizing], goal: Goal<'_>) -> Self {
        let first = &sizings[0];

        let mut range = Vec::new();
        if let Some(ends) = &first.sensitivity.range {
            for (label, capacity) in [
                (
                    "If the GPUs are faster than simulated",
                    &ends.optimistic.capacity,
                ),
                ("Best estimate", &first.capacity()),
                (
                    "If the GPUs are slower than simulated",
                    &ends.pessimistic.capacity,
                ),
            ] {
                range.push(Fact::new(label, describe_result(capacity.as_ref(), goal)));
            }
        }

        let mut methods = Vec::new();
        if sizings.len() > 1 {
            methods.extend(sizings.iter().map(|sizing| method_result(sizing, goal)));
        }

        Self {
            headline: headline(first, goal),
            explanation: explanation(first),
            range,
            assumptions: assumptions(first),
            methods,
        }
    }
}

impl Fact {
    fn new(label: &str, text: String) -> Self {
        Self {
            label: label.to_owned(),
            text,
        }
    }
}

fn headline(sizing: &Sizing, goal: Goal<'_>) -> String {
    let hardware = describe_hardware(sizing.workers, &sizing.gpus);
    match (goal, sizing.capacity()) {
        (Goal::Workers(_), Some(_)) => format!("You need {hardware}"),
        (Goal::Workers(_), None) => format!("Even {hardware} cannot meet the latency target"),
        (Goal::Load, Some(capacity)) => format!(
            "{hardware} can serve {}",
            describe_capacity(&capacity, goal)
        ),
        (Goal::Load, None) => {
            format!("{hardware} cannot meet the latency target, even at low load")
        }
    }
}

fn explanation(sizing: &Sizing) -> String {
    let whole_run = &sizing.results.mean.whole;
    format!(
        "In a simulation with {}, this fleet serves {} requests per second, {} of them within the latency target. \
         A typical response starts after {}, and each further token takes {}.",
        method_phrase(sizing.results.method),
        or_dash(whole_run.throughput_per_s, rate),
        or_dash(whole_run.goodput_ratio, percent),
        or_dash(whole_run.ttft_median_s, time),
        or_dash(whole_run.tpot_median_s, time),
    )
}

fn describe_result(capacity: Option<&Capacity>, goal: Goal<'_>) -> String {
    match capacity {
        Some(capacity) => describe_capacity(capacity, goal),
        None => "Target out of reach".to_owned(),
    }
}

fn method_result(sizing: &Sizing, goal: Goal<'_>) -> Fact {
    let mut text = describe_result(sizing.capacity().as_ref(), goal);
    if let Some(range) = describe_range(sizing, goal) {
        text += &format!("; {range} given the simulator's error");
    }
    Fact::new(
        &format!("With {}", method_phrase(sizing.results.method)),
        text,
    )
}

/// Lists the inputs that a reader should check before trusting the answer.
fn assumptions(sizing: &Sizing) -> Vec<Fact> {
    let scenario = &sizing.scenario;
    let mut facts = hardware(scenario);

    for workload in scenario.plan.traffic().iter() {
        facts.push(Fact::new("Traffic", describe_workload(workload)));
    }

    let slo = format!(
        "The service-level objective (SLO) is {}. {}",
        describe_limits(&scenario.slo),
        describe_slo(scenario)
    );
    facts.push(Fact::new("Latency target", slo));

    let faults: Vec<_> = scenario
        .faults
        .iter()
        .map(|fault| fault.name.as_str())
        .collect();
    let spare_capacity = if faults.is_empty() {
        "None is included for failures, maintenance or growth.".to_owned()
    } else {
        format!("Only for these simulated events: {}.", faults.join("; "))
    };
    facts.push(Fact::new("Spare capacity", spare_capacity));
    facts
}

/// Describes each group's workers, and how accurately they are simulated.
fn hardware(scenario: &Scenario) -> Vec<Fact> {
    let mut facts = Vec::new();
    for (group, profile) in scenario.groups_with_engines() {
        let suffix = if group.name.is_empty() {
            String::new()
        } else {
            format!(" ({})", group.name)
        };

        let workers = format!(
            "{}. A worker runs {}, and can cache {} tokens.",
            pluralize(group.workers, "worker"),
            profile
                .description
                .as_deref()
                .unwrap_or("an unnamed model on unnamed GPUs"),
            count(group.cache_tokens as f64)
        );
        facts.push(Fact::new(&format!("Hardware{suffix}"), workers));

        let mut accuracy = profile.notes.clone();
        if let Some(range) = profile.step_time_range {
            accuracy.push(format!(
                "Real GPUs are assumed to take between {:.0}% less and {:.0}% more time than simulated.",
                100.0 * (1.0 - range.fastest),
                100.0 * (range.slowest - 1.0)
            ));
        }
        if !accuracy.is_empty() {
            facts.push(Fact::new(&format!("Accuracy{suffix}"), accuracy.join(" ")));
        }
    }
    facts
}

fn describe_workload(workload: &Traffic) -> String {
    let mut text = format!("{} ({} workload).", workload.arrivals, workload.name);
    let Sessions::Generated(shape) = &workload.sessions else {
        return text;
    };

    if shape.turns.max > 1 {
        text += &format!(
            " A session has {} requests.",
            describe_distribution(&shape.turns)
        );
    } else {
        text += " A session is a single request.";
    }
    text += &format!(
        " It starts with {} prompt tokens",
        describe_distribution(&shape.first_message)
    );
    if shape.shared_prefix.max > 0 {
        text += &format!(
            " after a shared prefix of {}",
            describe_distribution(&shape.shared_prefix)
        );
    }
    text + &format!(
        ", and a response has {} tokens.",
        describe_distribution(&shape.output)
    )
}

fn describe_distribution(distribution: &Distribution) -> String {
    let min = count(distribution.min as f64);
    match distribution.family {
        DistributionFamily::Uniform if distribution.min == distribution.max => min,
        DistributionFamily::Uniform => format!("{min} to {}", count(distribution.max as f64)),
        DistributionFamily::Exponential { mean } => format!("an average of {}", count(mean)),
        DistributionFamily::LogNormal { median, .. } => format!("a median of {}", count(median)),
    }
}
