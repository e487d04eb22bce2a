//! Sentences about a scenario's invariant checks.

use covey_simulator::compare::{CheckResults, Comparison};
use covey_simulator::scenario::file::Scenario;

/// Says that the invariants held, or returns `None` if one was violated or the scenario does not check them.
pub(super) fn describe_success(scenario: &Scenario, comparison: &Comparison) -> Option<String> {
    if !scenario.is_checked() || comparison.failures().next().is_some() {
        return None;
    }

    Some(match scenario.plan.end_us {
        Some(_) => "All invariants held until `advanced.end_us` stopped the run.".to_owned(),
        None => "All invariants held.".to_owned(),
    })
}

/// Names the first violated invariant, if any.
pub(super) fn describe_violation(scenario: &Scenario, comparison: &Comparison) -> Option<String> {
    let failure = comparison.failures().next()?;

    let mut sentence = format!(
        "Invariant {} was violated at {:.3} s",
        failure.checks.violations[0].invariant,
        failure.checks.ended_us as f64 / 1e6
    );
    if failure.checks.is_warming_up {
        sentence += " of the warm-up";
    }
    if !scenario.is_protocol_test {
        sentence += &format!(", with {} and seed {}", failure.method, failure.seed);
    }
    Some(sentence + ".")
}

/// Returns a run's totals, and the hashes with which users can confirm that two runs were identical.
pub(crate) fn describe_trace(checks: &CheckResults) -> String {
    format!(
        "plan {}, trace hash {}; {} ops, {} frames, {} events",
        checks.plan_hash, checks.trace_hash, checks.ops, checks.frames, checks.events
    )
}
