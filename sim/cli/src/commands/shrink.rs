//! `covey-sim shrink` minimizes a failing test case, as in property-based testing.
//!
//! The test case is a [`Plan`]: the fleet, load and faults of one deterministic run. The command looks for a smaller
//! plan that violates the same invariant, and prints it as a scenario file that can serve as a regression test. With
//! `--mutant`, all runs include a deliberately planted bug.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Result, bail};
use clap::Args;
use covey_simulator::check::invariants::Violation;
use covey_simulator::scenario::Plan;
use covey_simulator::scenario::file::{Overrides, to_toml};
use covey_simulator::search::shrink::{self as search, Progress, Shrunk};
use covey_simulator::search::swarm::without_panic_messages;
use indicatif::{ProgressBar, ProgressStyle};

use super::scenario_args::ScenarioArgs;
use super::sweep_args::SweepArgs;
use super::{failure, print, with_mutant, write_file};

/// Arguments for `covey-sim shrink`.
#[derive(Args, Debug)]
pub struct ShrinkArgs {
    #[command(flatten)]
    scenario: ScenarioArgs,
    /// Override a scenario key, as in `run`
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// Replace the workload with recorded requests, such as the output of `covey trace`
    #[arg(long, value_name = "FILE")]
    trace: Option<PathBuf>,
    /// Scale down the fleet and its load, as in `run`
    #[arg(long)]
    quick: bool,
    /// Save the minimized scenario to a file; the tests run all files in sim/scenarios/regressions
    #[arg(long, value_name = "FILE")]
    save: Option<PathBuf>,
    /// Maximum number of runs
    #[arg(long, default_value_t = 2_000, value_parser = clap::value_parser!(u64).range(1..))]
    runs: u64,
}

/// Shrinks a failing plan.
///
/// # Errors
/// Fails if the plan cannot be read or violates no invariant, or if the result cannot be saved.
pub fn shrink(args: &ShrinkArgs) -> Result<ExitCode> {
    with_mutant(args.scenario.mutant.as_deref(), || shrink_and_print(args))
}

/// Shrinks the selected plan, prints and optionally saves the result, and explains its violation.
fn shrink_and_print(args: &ShrinkArgs) -> Result<ExitCode> {
    let mut rerun_arguments = args.scenario.to_command_line();
    let plans = checked_plans(args)?;
    let first_failure = plans
        .iter()
        .find_map(|plan| Some((plan, shrink_with_progress(plan, args.runs)?)));
    let Some((original, shrunk)) = first_failure else {
        bail!("the plan has no violation to shrink: see covey-sim run {rerun_arguments}");
    };

    let Violation {
        invariant,
        message: what,
    } = &shrunk.violation;
    let comment = match &args.scenario.mutant {
        Some(mutant) => format!("with mutant {mutant}, {invariant}: {what}"),
        None => format!("{invariant}: {what}"),
    };
    let toml = to_toml(&shrunk.plan, &comment);

    let advice = if shrunk.is_limited {
        "; increase --runs to look for a smaller plan"
    } else {
        ""
    };
    print(&format!(
        "{toml}\n{} -> {} in {} runs{advice}\n",
        describe_size(original),
        describe_size(&shrunk.plan),
        shrunk.runs
    ));

    if let Some(file) = &args.save {
        write_file(file, &toml)?;
        rerun_arguments = format!("{}{}", file.display(), args.scenario.mutant_flag());
    }

    // Run the minimized plan once more with tracing, to show the events that lead to the violation.
    let (world, trace) = failure::run_traced(&shrunk.plan);
    print(&failure::describe(&world, &trace, &rerun_arguments));
    Ok(ExitCode::SUCCESS)
}

/// Returns the plan of every run that `covey-sim run` would check with the same arguments.
fn checked_plans(args: &ShrinkArgs) -> Result<Vec<Plan>> {
    let sweep = SweepArgs::without_output(args.set.clone(), args.trace.clone());
    let points = sweep.load_points(None, |overrides| {
        args.scenario.select(Overrides {
            is_quick: args.quick,
            ..overrides
        })
    })?;

    let mut plans = Vec::new();
    for (_, selected) in points {
        let scenario = selected.scenario;
        if scenario.is_protocol_test {
            plans.push(scenario.plan);
        } else if scenario.is_checked() {
            for &method in scenario.methods.iter().filter(|method| method.has_mesh()) {
                plans.extend((0..scenario.seeds).map(|seed| scenario.plan_of(method, seed)));
            }
        }
    }

    if plans.is_empty() {
        bail!("shrink needs --seed, --scenario, or a file with `check = true`");
    }
    Ok(plans)
}

/// Runs the search with a progress bar, logging each improvement. Returns `None` if the plan violates no invariant.
fn shrink_with_progress(plan: &Plan, runs_max: u64) -> Option<Shrunk> {
    let style = ProgressStyle::with_template("{bar:30} {pos}/{len} runs, {msg}")
        .expect("the progress bar template should be valid");
    let bar = ProgressBar::new(runs_max).with_style(style);

    // If the violation is a panic, its message would otherwise be printed for every run.
    let shrunk = without_panic_messages(|| {
        search::shrink(plan, runs_max, &mut |progress: &Progress<'_>| {
            let size = describe_size(progress.plan);
            bar.set_position(progress.runs);
            bar.set_message(size.clone());
            bar.println(format!(
                "run {:>5}: smaller {} ({size})",
                progress.runs, progress.pass
            ));
        })
    });

    bar.finish_and_clear();
    shrunk
}

/// Summarizes the quantities that shrinking reduces.
fn describe_size(plan: &Plan) -> String {
    format!(
        "{} nodes, {} workers, {} events, {} ops/min for {} ms",
        plan.nodes,
        plan.workers,
        plan.events.len(),
        plan.ops_per_min,
        plan.faults_ms
    )
}
