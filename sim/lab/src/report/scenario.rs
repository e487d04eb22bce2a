//! Sentences about a scenario: its fleet, its traffic, its times, and whether its results are a steady state.

use covey_sim::compare::{MethodResults, Unsettled, WorkloadResults};
use covey_sim::scenario::file::Scenario;
use covey_sim::workload::Traffic;

use super::format::{counted, rate};

pub(super) fn fleet(scenario: &Scenario) -> String {
    let plan = &scenario.plan;
    format!(
        "{}, {}, {}",
        counted(plan.nodes, "gateway"),
        counted(plan.workers, "worker"),
        traffic(scenario)
    )
}

pub(super) fn traffic(scenario: &Scenario) -> String {
    let each = |it: &Traffic| format!("{} of {}", it.arrivals, it.name);
    scenario
        .plan
        .traffic()
        .iter()
        .map(each)
        .collect::<Vec<_>>()
        .join(" and ")
}

/// States the warm-up, the measured time and the seeds of some runs.
pub(super) fn times(scenario: &Scenario, methods: &[&MethodResults]) -> String {
    let runs = || {
        methods
            .iter()
            .flat_map(|it| &it.runs)
            .map(|run| &run.results)
    };
    let range = |seconds: Vec<f64>| {
        let [least, most] =
            [f64::min, f64::max].map(|pick| seconds.iter().copied().fold(f64::NAN, pick).round());
        if least == most {
            format!("{most} s")
        } else {
            format!("{least} to {most} s")
        }
    };
    let seeds = match scenario.seeds {
        1 => format!("seed {}", scenario.plan.seed),
        seeds => format!(
            "means of {seeds} seeds from {}, ± their standard deviation",
            scenario.plan.seed
        ),
    };
    format!(
        "{} after a warm-up of {}; {seeds}",
        range(runs().map(|it| it.measured_s).collect()),
        range(runs().map(|it| it.warmup_s).collect())
    )
}

/// States which results are no steady state, and why. Each sentence starts with `With`.
pub(super) fn unsteady(scenario: &Scenario, methods: &[&MethodResults]) -> Vec<String> {
    let (mut sentences, mut unsettled) = (Vec::new(), Vec::new());
    for method in methods {
        let growth = |all: &[WorkloadResults]| {
            all.iter()
                .filter_map(|it| it.queue_growth_per_s)
                .reduce(|sum, it| sum + it)
        };
        let growing = method
            .runs
            .iter()
            .filter_map(|run| growth(&run.results.workloads))
            .count();
        let seeds = if growing < method.runs.len() {
            format!(" in {growing} of {} seeds", method.runs.len())
        } else {
            String::new()
        };
        match growth(&method.mean.workloads) {
            Some(per_s) => sentences.push(format!(
                "With {}, there is no steady state{seeds}: the queue grows by {} requests/s.",
                method.method,
                rate(per_s)
            )),
            None => unsettled.extend(
                method
                    .mean
                    .workloads
                    .iter()
                    .filter_map(|it| it.unsettled)
                    .min()
                    .map(|why| (why, method.method.to_string())),
            ),
        }
    }
    let what = match unsettled.iter().map(|(why, _)| why).min() {
        None => return sentences,
        Some(Unsettled::Caches) => "the caches",
        Some(Unsettled::Sessions) => "the sessions",
        Some(Unsettled::Queue | Unsettled::Overload) => "the queues",
    };
    let advice = match scenario.plan.traffic().iter().find(|it| it.is_finite()) {
        Some(finite) if finite.trace().is_some() => {
            "For a steady state, use a longer trace or `repeat = true`"
        }
        Some(_) => "For a steady state, remove `total_sessions`",
        None if scenario.settles => "Set a longer `warmup`",
        None => "Without the key `warmup`, it lasts until they have",
    };
    let names: Vec<_> = unsettled.into_iter().map(|(_, name)| name).collect();
    sentences.push(format!(
        "With {}, {what} had not settled when the warm-up ended. {advice}.",
        names.join(", ")
    ));
    sentences
}

/// Explains the columns, and adds the notes of the scenario.
pub(super) fn legend(scenario: &Scenario) -> Vec<String> {
    let (limits, ms) = (scenario.slo, |us: u64| us as f64 / 1e3);
    let goodput = format!(
        "Goodput is the share of requests that complete with a time to first token (TTFT) of at most {} ms + {} ms per 1,000 prompt tokens, and a time per output token (TPOT) of at most {} ms.",
        ms(limits.ttft.us),
        ms(limits.ttft_per_1000_tokens.us),
        ms(limits.tpot.us),
    );
    [goodput]
        .into_iter()
        .chain(scenario.notes.iter().cloned())
        .collect()
}
