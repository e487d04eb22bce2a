//! The wording of a capacity plan's answer, its range and its warnings, which all output formats share.

use std::collections::BTreeMap;

use covey_router::Slo;
use covey_simulator::compare::{CACHE_REDUCTION_PERCENT, Capacity, Goal, Sizing};
use covey_simulator::scenario::EnginePlan;
use covey_simulator::scenario::file::Scenario;

use super::method_phrase;
use crate::report::format::{pluralize, rate};

/// Formats a search result, such as "17 workers (34 H100)" or "41.5 requests/s".
pub(super) fn describe_capacity(capacity: &Capacity, goal: Goal<'_>) -> String {
    match goal {
        Goal::Load => format!("{} requests/s", rate(capacity.throughput_per_s)),
        Goal::Workers(_) => describe_hardware(capacity.workers, &capacity.gpus),
    }
}

/// Formats a worker count, followed by the GPU counts if they are known.
pub(super) fn describe_hardware(workers: usize, gpus: &BTreeMap<String, usize>) -> String {
    let workers = pluralize(workers, "worker");
    if gpus.is_empty() {
        return workers;
    }

    let gpus: Vec<_> = gpus
        .iter()
        .map(|(name, count)| format!("{count} {name}"))
        .collect();
    format!("{workers} ({})", gpus.join(", "))
}

/// Formats a method's range, such as "14 to 22". Returns `None` if there is no range or no central result.
pub(super) fn describe_range(sizing: &Sizing, goal: Goal<'_>) -> Option<String> {
    let central = sizing.capacity()?;
    let range = sizing.sensitivity.range.as_ref()?;
    let optimistic = range.optimistic.capacity.as_ref()?;
    let pessimistic = range.pessimistic.capacity.as_ref();

    let (low, high) = match (goal, pessimistic) {
        (Goal::Workers(_), None) => return Some(format!("{} or more", optimistic.workers)),
        (Goal::Workers(_), Some(pessimistic)) => (
            optimistic.workers.to_string(),
            pessimistic.workers.to_string(),
        ),
        (Goal::Load, _) => {
            // Throughput is measured, so nearly equal loads can come out in the wrong order.
            let lowest = pessimistic.map_or(0.0, |capacity| capacity.throughput_per_s);
            (
                rate(lowest.min(central.throughput_per_s)),
                rate(optimistic.throughput_per_s.max(central.throughput_per_s)),
            )
        }
    };

    if low == high {
        return Some(format!("still {low}"));
    }
    Some(format!("{low} to {high}"))
}

/// Returns the reasons to doubt a result that come from the scenario itself: unvalidated engines and default limits.
pub(super) fn input_warnings(scenario: &Scenario) -> Vec<String> {
    let mut warnings = Vec::new();

    for (group, profile) in scenario.groups_with_engines() {
        if profile.step_time_range.is_some() {
            continue;
        }
        let subject = if group.name.is_empty() {
            "The engine".to_owned()
        } else {
            format!("The engine of group `{}`", group.name)
        };

        warnings.push(if has_default_speeds(&group.engine) {
            format!(
                "{subject} is a generic one that matches no real GPU, so its error is unknown. Before you buy GPUs, \
                 set `engine.model` and `engine.gpu`, or `engine.preset`."
            )
        } else {
            format!(
                "{subject} has custom speeds, so its error is unknown. Confirm the answer with a load test."
            )
        });
    }

    let slo = scenario.slo;
    let default = Slo::default();
    if slo.ttft_ms == default.ttft_ms
        && slo.ttft_per_1000_tokens_ms == default.ttft_per_1000_tokens_ms
    {
        warnings.push(format!(
            "The SLO has the lenient default of over {} s for the first token. Set `slo.ttft` to what your users expect.",
            default.ttft_ms / 1e3
        ));
    }
    if slo.tpot_ms == default.tpot_ms {
        warnings.push(format!(
            "The SLO has the lenient default of {} ms per output token. Set `slo.tpot` to what your users expect.",
            default.tpot_ms
        ));
    }
    warnings
}

fn has_default_speeds(engine: &EnginePlan) -> bool {
    let default = EnginePlan::default();
    engine.prefill_tokens_per_s == default.prefill_tokens_per_s
        && engine.decode_step_us == default.decode_step_us
}

/// Warns if the engine model's error decides whether the SLO can be met at all, or if the cache size is critical.
pub(super) fn sensitivity_warnings(sizing: &Sizing, goal: Goal<'_>) -> Vec<String> {
    let method = method_phrase(sizing.results.method);
    let unreachable = match goal {
        Goal::Workers(_) => "no fleet size that was tried meets the SLO",
        Goal::Load => "the fleet misses the SLO at every load that was tried",
    };
    let mut warnings = Vec::new();

    if let Some(range) = &sizing.sensitivity.range {
        if sizing.is_met && range.pessimistic.capacity.is_none() {
            warnings.push(format!(
                "With {method}, {unreachable} if the GPUs are at the slow end of the model's error. Relax the SLO, \
                 choose faster GPUs, or measure your engine with `covey-sim calibrate`."
            ));
        }
        if !sizing.is_met
            && let Some(capacity) = &range.optimistic.capacity
        {
            warnings.push(format!(
                "With {method}, the SLO is only met if the GPUs are faster than simulated. At the fast end of the \
                 model's error, the answer is {}.",
                describe_capacity(capacity, goal)
            ));
        }
    }

    if let Some(outcome) = &sizing.sensitivity.smaller_cache {
        let effect = match &outcome.capacity {
            Some(capacity) => format!(
                "the answer changes to {}",
                describe_capacity(capacity, goal)
            ),
            None => unreachable.to_owned(),
        };
        warnings.push(format!(
            "With {method} and a {CACHE_REDUCTION_PERCENT}% smaller KV cache, {effect}. Name your model, and set \
             `engine.kv_cache_memory` to the GiB that your engine logs at startup."
        ));
    }
    warnings
}
