//! `covey-sim run`: compares routing methods in a scenario, or checks the invariants in one.
//!
//! Standard output depends only on the scenario. Progress and hints go to standard error.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use parking_lot::Mutex;
use serde_json::json;

use super::checked::{self, CheckArgs};
use super::history::{HistoryArgs, Recorder, record_history};
use super::play::{ListenArgs, Recording, serve};
use super::progress::Progress;
use super::scenario_args::{ScenarioArgs, Selected};
use super::{exit_code, hint, print, print_json, with_mutant};
use covey_sim::check::run::CheckedRun;
use covey_sim::compare::{Comparison, compare, report};
use covey_sim::scenario::file::{EXAMPLE, Overrides, START_MS, Scenario};

/// Arguments of `covey-sim run`.
#[derive(Args, Debug)]
#[command(
    after_help = "Without a file, a small example runs. To start your own: covey-sim run --example > fleet.toml"
)]
pub struct RunArgs {
    /// Print the file of the example, as a starting point
    #[arg(long, exclusive = true)]
    example: bool,
    /// Replace the workload by recorded requests, from `covey trace` or in Mooncake's format
    #[arg(long, value_name = "FILE", conflicts_with_all = ["seed", "scenario"])]
    trace: Option<PathBuf>,
    /// Scale the workers and their load down, and run only the first seed
    #[arg(long, conflicts_with_all = ["seed", "scenario"])]
    quick: bool,
    /// Print all results as JSON
    #[arg(long, conflicts_with = "watch")]
    json: bool,
    /// Afterwards, play the run of the first method on the dashboard
    #[arg(long)]
    watch: bool,
    #[command(flatten, next_help_heading = "With --watch")]
    listen: ListenArgs,
    #[command(flatten)]
    history: HistoryArgs,
    #[command(flatten, next_help_heading = None)]
    scenario: ScenarioArgs,
    #[command(flatten)]
    checks: CheckArgs,
}

/// Runs a scenario and prints its results.
///
/// # Errors
/// If the scenario is invalid, a file cannot be written, or the address of the dashboard cannot be used.
pub async fn run(args: &RunArgs) -> Result<ExitCode, String> {
    if args.example {
        print(EXAMPLE);
        return Ok(ExitCode::SUCCESS);
    }
    let selected = args.scenario.select(Overrides {
        trace: args.trace.as_deref(),
        is_quick: args.quick,
    })?;
    // An address in use is reported before a long run.
    let listener = if args.watch {
        Some(args.listen.bind().await?)
    } else {
        None
    };
    let mut recording = Recording::new(args.scenario.title());
    let is_good = with_mutant(args.scenario.mutant.as_deref(), || match &selected {
        Selected::Compared(scenario) => run_compared(args, scenario, &mut recording),
        Selected::Checked(run) => run_checked(args, run, &mut recording),
    })?;
    if let Some(listener) = listener {
        serve(listener, recording).await?;
    }
    Ok(exit_code(is_good))
}

/// Returns whether the invariants hold and all expectations are met.
fn run_checked(
    args: &RunArgs,
    run: &CheckedRun,
    recording: &mut Recording,
) -> Result<bool, String> {
    let (every_ms, viewer) = args.history.check(&run.plan)?;
    let is_sound = checked::run(run, &args.scenario, &args.checks, args.json)?;
    if args.watch {
        record_history(&run.plan, every_ms, viewer, |snapshot| {
            recording.add(snapshot)
        });
    }
    Ok(is_sound)
}

/// Returns whether all expectations are met.
fn run_compared(
    args: &RunArgs,
    scenario: &Scenario,
    recording: &mut Recording,
) -> Result<bool, String> {
    if args.checks.is_any_set() || args.scenario.mutant.is_some() {
        return Err(
            "--save, --event-log, --until and --mutant need --seed, --scenario, or a file with `check = true`".to_owned(),
        );
    }
    let (every_ms, viewer) = args.history.check(&scenario.plan)?;
    let runs = scenario.methods.len() * scenario.seeds as usize;
    let progress = Progress::new(runs, scenario.plan.faults_ms);
    let recorder = Mutex::new((Recorder::new(&scenario.plan, every_ms, viewer), recording));
    let comparison = compare(scenario, &|run, world| {
        progress.advance(run, world.now_us() / 1_000);
        if args.watch && run == 0 {
            let (recorder, recording) = &mut *recorder.lock();
            recorder.observe(world, |snapshot| recording.add(snapshot));
        }
    })?;
    drop(progress);
    if args.json {
        print_json(&to_json(scenario, &comparison));
    } else {
        print(&report(scenario, &comparison));
    }
    if args.scenario.is_example() && !args.json {
        hint(
            "\nThis was an example fleet. To describe yours: covey-sim run --example > fleet.toml",
        );
    }
    Ok(comparison.expectations.iter().all(|verdict| verdict.is_met))
}

fn to_json(scenario: &Scenario, comparison: &Comparison) -> serde_json::Value {
    let seconds = |plan_ms: u64| (plan_ms - START_MS) as f64 / 1e3;
    let faults = scenario.faults.iter().map(|fault| {
        json!({
            "name": fault.name,
            "from_s": seconds(fault.during_ms.start),
            "to_s": seconds(fault.during_ms.end),
        })
    });
    json!({
        "gateways": scenario.plan.nodes,
        "workers": scenario.plan.workers,
        "duration_s": seconds(scenario.measured_ms.end),
        "warmup_s": seconds(scenario.measured_ms.start),
        "faults": faults.collect::<Vec<_>>(),
        "methods": comparison.methods,
        "expectations": comparison.expectations,
    })
}
