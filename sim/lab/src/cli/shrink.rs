//! `covey-sim shrink`: finds a smaller plan that violates the same invariant, prints it and writes it as a regression.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};

use super::scenario_args::{ScenarioArgs, Selected};
use super::{failure, print, with_mutant, write};
use covey_sim::check::invariants::Violation;
use covey_sim::check::shrink::{self as search, Progress};
use covey_sim::check::swarm::without_panic_messages;
use covey_sim::scenario::Plan;
use covey_sim::scenario::file::{Overrides, to_toml};

/// Arguments of `covey-sim shrink`.
#[derive(Args, Debug)]
pub struct ShrinkArgs {
    #[command(flatten)]
    scenario: ScenarioArgs,
    /// Write the smaller scenario and its violation as a file; the tests run all files in sim/scenarios/regressions
    #[arg(long, value_name = "FILE")]
    save: Option<PathBuf>,
    /// Largest number of runs
    #[arg(long, default_value_t = 2_000, value_parser = clap::value_parser!(u64).range(1..))]
    runs: u64,
}

/// Shrinks a failing plan.
///
/// # Errors
/// If the plan cannot be read or has no violation, or the result cannot be written.
pub fn shrink(args: &ShrinkArgs) -> Result<ExitCode, String> {
    with_mutant(args.scenario.mutant.as_deref(), || shrink_with_mutant(args))
}

fn shrink_with_mutant(args: &ShrinkArgs) -> Result<ExitCode, String> {
    let Selected::Checked(checked) = args.scenario.select(Overrides::default())? else {
        return Err("shrink needs --seed, --scenario, or a file with `check = true`".to_owned());
    };
    let plan = checked.plan;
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
    let same = args.scenario.as_text();
    let Some(shrunk) = shrunk else {
        return Err(format!(
            "the plan has no violation to shrink: see covey-sim run {same}"
        ));
    };
    let mutant = args.scenario.mutant.as_ref();
    let under = mutant.map(|name| format!("with mutant {name}, "));
    let Violation { invariant, what } = &shrunk.violation;
    let why = format!("{}{invariant}: {what}", under.unwrap_or_default());
    let toml = to_toml(&shrunk.plan, &why);
    let limit = if shrunk.is_limited {
        "; more --runs may find a smaller plan"
    } else {
        ""
    };
    print(&format!(
        "{toml}\n{} -> {} in {} runs{limit}\n",
        size(&plan),
        size(&shrunk.plan),
        shrunk.runs
    ));
    let selection = match &args.save {
        Some(file) => {
            write(file, &toml)?;
            format!("{}{}", file.display(), args.scenario.mutant_text())
        }
        None => same,
    };
    let (world, steps) = failure::run_traced(&shrunk.plan);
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
