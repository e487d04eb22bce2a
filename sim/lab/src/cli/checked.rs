//! `covey-sim run` for a plan whose invariants are checked: its timeline, its result, and the causes of a violation.

use std::fmt::Write as _;
use std::path::PathBuf;

use clap::Args;
use serde_json::{Value, json};

use super::scenario_args::{CHECKS, ScenarioArgs};
use super::timeline::timeline;
use super::units::moment_us;
use super::{failure, print, print_json, write};
use crate::report::time;
use covey_sim::check::run::CheckedRun;
use covey_sim::check::trace::{Collector, plan_hash};
use covey_sim::scenario::Plan;
use covey_sim::scenario::file::Verdict;
use covey_sim::scenario::file::{describe_verdicts, to_toml};
use covey_sim::world::Outcome;

/// Arguments of `covey-sim run` for checked plans.
#[derive(Args, Debug)]
pub(super) struct CheckArgs {
    /// Write the scenario of --seed or --scenario as a file for `covey-sim run FILE`
    #[arg(long, value_name = "FILE", help_heading = CHECKS)]
    save: Option<PathBuf>,
    /// Write the last 400,000 events of the simulation, one per line
    #[arg(long, value_name = "FILE", help_heading = CHECKS)]
    event_log: Option<PathBuf>,
    /// Stop at this virtual time, for example 41.2s, and ignore the expectations [default: after convergence]
    #[arg(long, value_name = "TIME", value_parser = moment_us, help_heading = CHECKS)]
    until: Option<u64>,
}

impl CheckArgs {
    pub(super) const fn is_any_set(&self) -> bool {
        self.save.is_some() || self.event_log.is_some() || self.until.is_some()
    }
}

/// Runs a plan and prints its result. Returns whether all invariants hold and all expectations are met.
pub(super) fn run(
    checked: &CheckedRun,
    selection: &ScenarioArgs,
    args: &CheckArgs,
    is_json: bool,
) -> Result<bool, String> {
    let plan = &checked.plan;
    if let Some(file) = &args.save {
        let comment = format!("The scenario of `covey-sim run {}`.", selection.as_text());
        write(file, &to_toml(plan, &comment))?;
    }
    let collector = Collector::default();
    let (world, results) = checked.run(
        &selection.title(),
        Some(collector.clone()),
        args.until,
        |_| {},
    );
    let steps = collector.take();
    // Expectations are about the whole run.
    let verdicts = if args.until.is_some() {
        Vec::new()
    } else {
        checked.judge(&results)
    };
    if let Some(file) = &args.event_log {
        let lines: String = steps.0.iter().map(|step| format!("{step}\n")).collect();
        write(file, &lines)?;
    }
    let is_sound = world.outcome().violations.is_empty();
    let failure = (!is_sound).then(|| failure::text(&world, &steps, &selection.as_text()));
    let outcome = world.finish();
    if is_json {
        print_json(&to_json(plan, &outcome, &verdicts));
    } else {
        print(&timeline(plan, outcome.ended_us / 1_000));
        print(&summary(plan, &outcome));
        for sentence in describe_verdicts(&checked.expectations, &verdicts) {
            print(&format!("{sentence}\n"));
        }
        print(failure.as_deref().unwrap_or_default());
    }
    Ok(is_sound && verdicts.iter().all(|it| it.is_met))
}

fn summary(plan: &Plan, outcome: &Outcome) -> String {
    let ended_s = outcome.ended_us as f64 / 1e6;
    let mut text = match (outcome.violations.first(), outcome.converged_ms) {
        (Some(violation), _) => format!(
            "\nInvariant {} was violated at {ended_s:.3} s.\n",
            violation.invariant
        ),
        (None, Some(ms)) => format!(
            "\nAll invariants held. The replicas were clean and equal {} after the faults ended.\n",
            time(ms as f64 / 1e3)
        ),
        (None, None) => {
            format!("\nAll invariants held until {ended_s:.6} s, where the run was stopped.\n")
        }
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

fn to_json(plan: &Plan, outcome: &Outcome, verdicts: &[Verdict]) -> Value {
    let violations = outcome.violations.iter();
    let violations = violations.map(|it| json!({ "invariant": it.invariant, "what": it.what }));
    json!({
        "violations": violations.collect::<Vec<_>>(),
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
