//! The mode of `covey-sim run` that checks the mesh protocol's invariants instead of comparing routing methods.
//!
//! A [`Plan`] specifies the fleet, load and faults of one deterministic run. The output shows the fault timeline, the
//! outcome, a verdict for each expectation in the scenario's `[expect]` table, and the details of any violation.

use std::fmt::Write as _;
use std::path::PathBuf;

use anyhow::Result;
use clap::Args;
use covey_simulator::check::run::CheckedRun;
use covey_simulator::check::trace::{Collector, plan_hash};
use covey_simulator::scenario::Plan;
use covey_simulator::scenario::file::{Verdict, describe_verdicts, to_toml};
use covey_simulator::world::Outcome;
use serde_json::{Value, json};

use super::scenario_args::{CHECKS_HEADING, ScenarioArgs};
use super::timeline::timeline;
use super::units::parse_micros;
use super::{failure, print, print_json, write_file};
use crate::report::time;

/// Arguments for `covey-sim run` that apply only when checking invariants.
#[derive(Args, Debug)]
pub(super) struct CheckArgs {
    /// Save the scenario selected by --seed or --scenario as a file for `covey-sim run FILE`
    #[arg(long, value_name = "FILE", help_heading = CHECKS_HEADING)]
    save: Option<PathBuf>,
    /// Write the last 400,000 simulation events to a file, one per line
    #[arg(long, value_name = "FILE", help_heading = CHECKS_HEADING)]
    event_log: Option<PathBuf>,
    /// Stop at this virtual time, for example 41.2s, and ignore the expectations [default: after convergence]
    #[arg(long = "until", value_name = "TIME", value_parser = parse_micros, help_heading = CHECKS_HEADING)]
    until_us: Option<u64>,
}

impl CheckArgs {
    pub(super) const fn is_any_set(&self) -> bool {
        self.save.is_some() || self.event_log.is_some() || self.until_us.is_some()
    }
}

/// Runs a plan and prints its result. Returns whether all invariants held and all expectations were met.
pub(super) fn run(
    checked: &CheckedRun,
    selection: &ScenarioArgs,
    args: &CheckArgs,
    is_json: bool,
) -> Result<bool> {
    let plan = &checked.plan;
    let arguments = selection.to_command_line();
    if let Some(file) = &args.save {
        let comment = format!("Saved from `covey-sim run {arguments}`.");
        write_file(file, &to_toml(plan, &comment))?;
    }

    let collector = Collector::default();
    let (world, results) = checked.run(
        &selection.title(),
        Some(collector.clone()),
        args.until_us,
        |_| {},
    );
    let trace = collector.take();

    // Expectations apply to a complete run, so --until skips them.
    let verdicts = if args.until_us.is_some() {
        Vec::new()
    } else {
        checked.evaluate(&results)
    };

    if let Some(file) = &args.event_log {
        let lines: String = trace.0.iter().map(|event| format!("{event}\n")).collect();
        write_file(file, &lines)?;
    }

    // Describe any failure now, because `finish` consumes the simulation state.
    let invariants_held = world.outcome().violations.is_empty();
    let failure_details = if invariants_held {
        String::new()
    } else {
        failure::describe(&world, &trace, &arguments)
    };
    let outcome = world.finish();

    if is_json {
        print_json(&to_json(plan, &outcome, &verdicts));
    } else {
        print(&timeline(plan, outcome.ended_us / 1_000));
        print(&summary(plan, &outcome));
        for sentence in describe_verdicts(&checked.expectations, &verdicts) {
            print(&format!("{sentence}\n"));
        }
        print(&failure_details);
    }
    Ok(invariants_held && verdicts.iter().all(|verdict| verdict.is_met))
}

/// Describes how the run ended, with totals for replicated updates (ops), network frames and simulation events. The
/// plan hash and the trace hash let users confirm that two runs were identical.
fn summary(plan: &Plan, outcome: &Outcome) -> String {
    let ended_s = outcome.ended_us as f64 / 1e6;
    let mut text = if let Some(violation) = outcome.violations.first() {
        format!(
            "\nInvariant {} was violated at {ended_s:.3} s.\n",
            violation.invariant
        )
    } else if let Some(converged_ms) = outcome.converged_ms {
        let delay = time(converged_ms as f64 / 1e3);
        format!(
            "\nAll invariants held. The gateways were in sync {delay} after the faults ended.\n"
        )
    } else {
        format!("\nAll invariants held until {ended_s:.6} s, when the run was stopped.\n")
    };

    let _ = writeln!(
        text,
        "{} ops, {} frames with {} bytes, {} events; plan {}, trace hash {:016x}",
        outcome.ops,
        outcome.frames,
        outcome.bytes,
        outcome.events,
        plan_hash(plan),
        outcome.trace
    );
    text
}

/// Converts the outcome and the verdicts to the `--json` format.
fn to_json(plan: &Plan, outcome: &Outcome, verdicts: &[Verdict]) -> Value {
    let violations: Vec<_> = outcome
        .violations
        .iter()
        .map(|violation| json!({ "invariant": violation.invariant, "what": violation.message }))
        .collect();

    json!({
        "violations": violations,
        "expectations": verdicts,
        "converged_ms": outcome.converged_ms,
        "ended_us": outcome.ended_us,
        "plan_hash": plan_hash(plan),
        "trace_hash": format!("{:016x}", outcome.trace),
        "events": outcome.events,
        "core_events": outcome.core_events,
        "ops": outcome.ops,
        "frames": outcome.frames,
        "bytes": outcome.bytes,
        "coverage_counters": outcome.coverage_counters,
    })
}
