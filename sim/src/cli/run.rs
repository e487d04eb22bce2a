//! `covey-sim run`: runs one plan and prints its result. After a violation, it also prints the causes.
//!
//! Not here: the text of a failure (`failure`).

use std::fmt::Write as _;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;

use super::plan_args::PlanArgs;
use super::units::moment_us;
use super::{failure, print, with_mutant, write};
use crate::check::trace::plan_hash;
use crate::cluster::Outcome;
use crate::scenario::Plan;

/// Arguments of `covey-sim run`.
#[derive(Args, Debug)]
pub struct RunArgs {
    #[command(flatten)]
    plan: PlanArgs,
    /// Write the last 400,000 events, one per line, in the form of the causes of a violation
    #[arg(long, value_name = "FILE")]
    trace: Option<PathBuf>,
    /// Stop at this virtual time, for example 41.2s [default: run until all replicas are clean and equal]
    #[arg(long, value_name = "TIME", value_parser = moment_us)]
    until: Option<u64>,
}

/// Runs a plan and prints it with its result.
///
/// # Errors
/// If the plan cannot be read or is invalid, or the trace cannot be written.
pub fn run(args: &RunArgs) -> Result<ExitCode, String> {
    with_mutant(args.plan.mutant.as_deref(), || run_with_mutant(args))
}

fn run_with_mutant(args: &RunArgs) -> Result<ExitCode, String> {
    let plan = args.plan.plan()?;
    let (world, steps) = failure::run_traced(&plan, args.until);
    if let Some(file) = &args.trace {
        write(
            file,
            &steps
                .0
                .iter()
                .map(|step| format!("{step}\n"))
                .collect::<String>(),
        )?;
    }
    let failure = (!world.outcome().violations.is_empty())
        .then(|| failure::text(&world, &steps, &args.plan.as_text()));
    print(&summary(&plan, &world.finish()));
    print(failure.as_deref().unwrap_or_default());
    Ok(if failure.is_none() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

fn summary(plan: &Plan, outcome: &Outcome) -> String {
    let json = serde_json::to_string_pretty(plan).expect("plain fields can be encoded");
    let mut text = format!(
        "{json}\n\nplan {}, trace {:016x}: ",
        plan_hash(plan),
        outcome.trace
    );
    let _ = writeln!(
        text,
        "{} events, {} core events, {} ops, {} frames with {} bytes",
        outcome.events, outcome.core_events, outcome.ops, outcome.frames, outcome.bytes
    );
    for (counter, count) in &outcome.coverage_counters {
        let _ = writeln!(text, "  {counter:<24} {count}");
    }
    match outcome.converged_ms {
        Some(ms) => {
            text +=
                &format!("all replicas are clean and equal {ms} virtual ms after the last fault\n")
        }
        None if outcome.violations.is_empty() => {
            text += &format!(
                "no violation until {:.6} s, where the run was stopped\n",
                outcome.ended_us as f64 / 1e6
            );
        }
        None => {}
    }
    text
}
