//! `covey-sim shrink`: finds a smaller plan that violates the same invariant, prints it and writes it as a regression.
//!
//! Not here: the search (`shrink`).

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};

use super::plan_args::{PlanArgs, Regression};
use super::{failure, print, with_mutant, write};
use crate::check::shrink::{self as search, Progress};
use crate::check::swarm::without_panic_messages;
use crate::scenario::Plan;

/// Arguments of `covey-sim shrink`.
#[derive(Args, Debug)]
pub struct ShrinkArgs {
    #[command(flatten)]
    plan: PlanArgs,
    /// Write the smaller plan and its violation; the tests run all files in sim/regressions
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// Largest number of runs
    #[arg(long, default_value_t = 2_000, value_parser = clap::value_parser!(u64).range(1..))]
    runs: u64,
}

/// Shrinks a failing plan.
///
/// # Errors
/// If the plan cannot be read or has no violation, or the result cannot be written.
pub fn shrink(args: &ShrinkArgs) -> Result<ExitCode, String> {
    with_mutant(args.plan.mutant.as_deref(), || shrink_with_mutant(args))
}

fn shrink_with_mutant(args: &ShrinkArgs) -> Result<ExitCode, String> {
    let plan = args.plan.plan()?;
    let bar = ProgressBar::new(args.runs);
    bar.set_style(
        ProgressStyle::with_template("{bar:30} {pos}/{len} runs, {msg}").expect("a valid template"),
    );
    let mut each = |progress: &Progress<'_>| {
        bar.set_position(progress.runs);
        bar.set_message(size(progress.plan));
        bar.println(format!(
            "run {:>5}: smaller {} ({})",
            progress.runs,
            progress.pass,
            size(progress.plan)
        ));
    };
    // A panic that is the violation would be printed in every run.
    let shrunk = without_panic_messages(|| search::shrink(&plan, args.runs, &mut each));
    bar.finish_and_clear();
    let same = args.plan.as_text();
    let Some(shrunk) = shrunk else {
        return Err(format!(
            "the plan has no violation to shrink: see covey-sim run {same}"
        ));
    };
    let json = serde_json::to_string_pretty(&shrunk.plan).expect("plain fields can be encoded");
    let limit = if shrunk.is_limited {
        "; more --runs may find a smaller plan"
    } else {
        ""
    };
    print(&format!(
        "{json}\n\n{} -> {} in {} runs{limit}\n",
        size(&plan),
        size(&shrunk.plan),
        shrunk.runs
    ));
    let selection = match &args.out {
        Some(file) => {
            let mutant = args.plan.mutant.as_ref();
            let under = mutant
                .map(|name| format!("with mutant {name}, "))
                .unwrap_or_default();
            let why = format!(
                "{under}{}: {}",
                shrunk.violation.invariant, shrunk.violation.what
            );
            let regression = Regression {
                why,
                plan: shrunk.plan.clone(),
            };
            let json =
                serde_json::to_string_pretty(&regression).expect("plain fields can be encoded");
            write(file, &(json + "\n"))?;
            let mutant = mutant
                .map(|name| format!(" --mutant {name}"))
                .unwrap_or_default();
            format!("--plan {}{mutant}", file.display())
        }
        None => same,
    };
    let (world, steps) = failure::run_traced(&shrunk.plan, None);
    print(&failure::text(&world, &steps, &selection));
    Ok(ExitCode::SUCCESS)
}

/// Describes the size of a plan.
fn size(plan: &Plan) -> String {
    let Plan {
        nodes,
        workers,
        events,
        ops_per_min,
        faults_ms,
        ..
    } = plan;
    format!(
        "{nodes} nodes, {workers} workers, {} events, {ops_per_min} ops/min for {faults_ms} ms",
        events.len()
    )
}
