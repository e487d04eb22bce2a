//! Sentences that all reports use to describe a scenario's fleet, traffic and measurement period.
//!
//! Each routing method runs once per seed. A run starts with a warm-up, during which its caches, sessions and queues
//! should settle into a steady state. If they do not, the results depend on the run's length, and the report says so.

use covey_router::Slo;
use covey_simulator::compare::{MethodResults, Unsettled, WorkloadResults};
use covey_simulator::scenario::file::{FaultWindow, Scenario};

use super::format::{count, pluralize, rate};

/// Describes the number of gateways and workers, and their traffic.
pub(super) fn describe_fleet(scenario: &Scenario) -> String {
    let mut gateways = pluralize(scenario.plan.nodes, "gateway");
    let mut workers = pluralize(scenario.plan.workers, "worker");
    if let Some(serving) = &scenario.plan.serving
        && let Some(autoscaler) = serving.autoscaler
    {
        workers = format!(
            "{} to {workers} (initially {})",
            autoscaler.workers_min, autoscaler.initial_workers
        );
    }

    if let Some(serving) = &scenario.plan.serving
        && !serving.zones.is_empty()
    {
        let has_zoned_workers = serving.groups.iter().any(|group| group.zone.is_some());
        let zoned = if has_zoned_workers {
            &mut workers
        } else {
            &mut gateways
        };
        *zoned += &format!(" in {}", pluralize(serving.zones.len(), "zone"));
        if serving.ignores_zones {
            *zoned += " that the gateways ignore";
        }
    }

    format!("{gateways}, {workers}, {}", describe_traffic(scenario))
}

/// Returns a fault's name and its scheduled time, such as "partition us, 25–55 s".
pub(super) fn fault_label(scenario: &Scenario, fault: &FaultWindow) -> String {
    let during_s = scenario.fault_seconds(fault);
    format!("{}, {}–{} s", fault.name, during_s.start, during_s.end)
}

/// Lists each workload with its load.
pub(super) fn describe_traffic(scenario: &Scenario) -> String {
    let workloads: Vec<_> = scenario
        .plan
        .traffic()
        .iter()
        .map(|workload| format!("{} of {}", workload.arrivals, workload.name))
        .collect();
    workloads.join(" and ")
}

/// Describes how long the runs warmed up, how long they were measured, and which seeds they used.
pub(super) fn describe_measurement(scenario: &Scenario, methods: &[&MethodResults]) -> String {
    let runs = methods.iter().flat_map(|method| &method.runs);
    let measured = duration_range(runs.clone().map(|run| run.results.measured_s));
    let warmup_s = runs.clone().map(|run| run.results.warmup_s);
    let hidden = runs
        .map(|run| run.results.warmup_requests)
        .fold(0.0, f64::max);

    let warmup = if warmup_s.clone().all(|seconds| seconds == 0.0) {
        "without a warm-up".to_owned()
    } else if scenario.has_automatic_warmup || scenario.is_protocol_test {
        format!("after a warm-up of {}", duration_range(warmup_s))
    } else {
        format!(
            "after a warm-up of {}, which hides {} of the requests",
            duration_range(warmup_s),
            count(hidden)
        )
    };

    let first_seed = scenario.plan.seed;
    let seeds = match scenario.seeds {
        1 => format!("seed {first_seed}"),
        count => format!("mean ± standard deviation of {count} seeds, from seed {first_seed}"),
    };
    format!("{measured} {warmup}; {seeds}")
}

/// Formats durations as a range such as "30 to 45 s", or as "30 s" if they all round to the same value.
fn duration_range(seconds: impl Iterator<Item = f64> + Clone) -> String {
    let min = seconds.clone().fold(f64::NAN, f64::min).round();
    let max = seconds.fold(f64::NAN, f64::max).round();

    if min == max {
        format!("{max} s")
    } else {
        format!("{min} to {max} s")
    }
}

/// Warns about methods that did not reach a steady state. Each overloaded method gets a separate sentence, and a final
/// sentence lists the methods whose warm-up was too short.
pub(super) fn steady_state_warnings(
    scenario: &Scenario,
    methods: &[&MethodResults],
) -> Vec<String> {
    let mut warnings = Vec::new();
    let mut unsettled_methods = Vec::new();
    let mut causes = Vec::new();

    for results in methods {
        let workloads = &results.mean.workloads;
        if let Some(growth_per_s) = queue_growth_per_s(workloads) {
            warnings.push(overload_warning(results, growth_per_s));
        } else if let Some(cause) = workloads
            .iter()
            .filter_map(|workload| workload.unsettled)
            .min()
        {
            unsettled_methods.push(results.method.to_string());
            causes.push(cause);
        }
    }

    // Only one cause is reported: the first that applies, in the order below.
    let subject = match causes.iter().min() {
        None => return warnings,
        Some(Unsettled::Caches) => "caches",
        Some(Unsettled::Sessions) => "sessions",
        Some(Unsettled::Queue | Unsettled::Overload) => "queues",
    };
    let opening = if methods.len() > 1 && unsettled_methods.len() == scenario.methods.len() {
        "The".to_owned()
    } else {
        format!("With {}, the", unsettled_methods.join(", "))
    };
    warnings.push(format!(
        "{opening} {subject} had not settled when the warm-up ended. {}.",
        warmup_advice(scenario)
    ));
    warnings
}

/// Returns the total queue growth in requests per second, or `None` if no workload's queue is growing.
fn queue_growth_per_s(workloads: &[WorkloadResults]) -> Option<f64> {
    workloads
        .iter()
        .filter_map(|workload| workload.queue_growth_per_s)
        .reduce(|sum, growth| sum + growth)
}

/// Reports how fast a method's queue grows. If only some seeds are overloaded, the warning says how many.
fn overload_warning(results: &MethodResults, growth_per_s: f64) -> String {
    let overloaded = results
        .runs
        .iter()
        .filter(|run| queue_growth_per_s(&run.results.workloads).is_some())
        .count();
    let seeds = if overloaded < results.runs.len() {
        format!(" in {overloaded} of {} seeds", results.runs.len())
    } else {
        String::new()
    };

    format!(
        "With {}, there is no steady state{seeds}: the queue grows by {} requests/s.",
        results.method,
        rate(growth_per_s)
    )
}

/// Suggests a change to the scenario file that would let the runs settle.
fn warmup_advice(scenario: &Scenario) -> &'static str {
    let has_automatic_warmup = scenario.has_automatic_warmup;
    let workloads = scenario.plan.traffic();
    let finite_workload = workloads.iter().find(|workload| workload.is_finite());

    match finite_workload {
        Some(workload) if workload.trace().is_some() => {
            "For a steady state, use a longer trace or `repeat = true`"
        }
        Some(_) => "For a steady state, remove `total_sessions`",
        None if has_automatic_warmup => "Set a longer `warmup`",
        None => "Remove `warmup` to wait until they settle",
    }
}

/// Returns the scenario's notes. If the report shows goodput, its definition comes first.
pub(super) fn legend(scenario: &Scenario, shows_goodput: bool) -> Vec<String> {
    let mut legend = Vec::new();
    if shows_goodput {
        let slo = if scenario.has_slo {
            "SLO"
        } else {
            "default SLO"
        };
        legend.push(format!(
            "Goodput counts the requests that meet the {slo}: {}.",
            describe_limits(&scenario.slo)
        ));
    }

    legend.extend_from_slice(&scenario.notes);
    legend
}

/// Describes an SLO's latency limits.
pub(super) fn describe_limits(slo: &Slo) -> String {
    let mut ttft_limit = format!("{} ms", slo.ttft_ms);
    if slo.ttft_per_1000_tokens_ms > 0.0 {
        ttft_limit += &format!(
            " + {} ms per 1,000 prompt tokens",
            slo.ttft_per_1000_tokens_ms
        );
    }

    format!(
        "a time to first token (TTFT) of at most {ttft_limit}, and a time per output token (TPOT) of at most {} ms",
        slo.tpot_ms
    )
}
