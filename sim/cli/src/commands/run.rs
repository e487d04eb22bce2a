//! `covey-sim run` simulates a scenario in one of two modes:
//!
//! - A *comparison* runs each routing method once per seed, and reports their performance. If `--set` has several
//!   values, the comparison is repeated for each combination of them (each *sweep point*).
//! - A *checked run* runs once, and verifies the mesh protocol's invariants.
//!
//! In both modes, the scenario's `[expect]` table can list expectations that the results must meet. Standard output
//! depends only on the scenario. Progress and hints go to standard error.

use std::process::ExitCode;

use anyhow::{Result, bail};
use clap::Args;
use covey_simulator::check::run::CheckedRun;
use covey_simulator::compare::{Comparison, compare};
use covey_simulator::scenario::file::{EXAMPLE, Overrides, Scenario, Setting, to_file_seconds};
use covey_simulator::world::World;
use parking_lot::Mutex;
use serde_json::json;

use super::checked::{self, CheckArgs};
use super::history::{HistoryArgs, PeriodicRecorder, record_history};
use super::play::{ListenArgs, Recording, serve};
use super::progress::Progress;
use super::scenario_args::{ScenarioArgs, Selected};
use super::sweep_args::SweepArgs;
use super::{exit_code, print, print_stderr, with_mutant};
use crate::report::{SweepPoint, comparison_report, sweep_report};

/// Arguments for `covey-sim run`.
#[derive(Args, Debug)]
#[command(
    after_help = "Without a file, a small example runs. To start your own: covey-sim run --example > fleet.toml"
)]
pub struct RunArgs {
    /// Print the example scenario file, as a starting point
    #[arg(long, exclusive = true)]
    example: bool,
    #[command(flatten)]
    sweep: SweepArgs,
    /// Scale down the fleet and its load, and run only the first seed
    #[arg(long)]
    quick: bool,
    /// After the simulation, play the first method's run on the dashboard
    #[arg(long, conflicts_with = "json")]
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

/// Runs a scenario and prints its results. The exit code is 1 if an invariant check or an expectation fails.
///
/// # Errors
/// Fails if the scenario is invalid, a file cannot be written, or the dashboard address cannot be bound.
pub async fn run(args: &RunArgs) -> Result<ExitCode> {
    if args.example {
        print(EXAMPLE);
        return Ok(ExitCode::SUCCESS);
    }
    let scenarios = load_scenarios(args)?;

    // Bind first, so that a busy port is reported before a long simulation.
    let listener = if args.watch {
        Some(args.listen.bind().await?)
    } else {
        None
    };

    let mut recording = Recording::new(args.scenario.title());
    let mut points = Vec::new();
    let mut scenario_toml = String::new();
    let mut passed = true;
    for (settings, selected) in scenarios {
        match selected {
            Selected::Checked(run) => {
                let mutant = args.scenario.mutant.as_deref();
                passed = with_mutant(mutant, || run_checked(args, &run, &mut recording))?;
            }
            Selected::Comparison { scenario, toml } => {
                for setting in &settings {
                    print_stderr(&format!("simulating {setting}"));
                }
                let results = run_comparison(args, &scenario, &mut recording)?;

                passed &= results.expectations.iter().all(|verdict| verdict.is_met);
                points.push(SweepPoint {
                    settings,
                    scenario: *scenario,
                    results,
                });
                scenario_toml = toml;
            }
        }
    }

    report_comparisons(args, &points, &scenario_toml)?;
    if let Some(listener) = listener {
        serve(listener, recording).await?;
    }
    Ok(exit_code(passed))
}

/// Returns the swept settings and the scenario for each sweep point. Rejects options that conflict with a sweep or with
/// a checked run.
fn load_scenarios(args: &RunArgs) -> Result<Vec<(Vec<Setting>, Selected)>> {
    let scenarios = args.sweep.load_points(None, |overrides| {
        args.scenario.select(Overrides {
            is_quick: args.quick,
            ..overrides
        })
    })?;

    let is_sweep = scenarios.len() > 1;
    let is_checked = scenarios
        .iter()
        .any(|(_, selected)| matches!(selected, Selected::Checked(_)));
    if is_sweep && (is_checked || args.watch) {
        bail!("--watch and invariant checks do not support sweeps; give each --set one value");
    }
    if is_checked && args.sweep.report.is_some() {
        bail!("--report needs a file without `check = true`");
    }
    Ok(scenarios)
}

/// Performs a checked run and prints its result. Returns whether all invariants held and all expectations were met.
fn run_checked(args: &RunArgs, run: &CheckedRun, recording: &mut Recording) -> Result<bool> {
    let interval_ms = args.history.interval_ms(&run.plan)?;
    let viewer = args.history.viewer(&run.plan)?;
    let passed = checked::run(run, &args.scenario, &args.checks, args.sweep.json)?;

    // The simulation is deterministic, so a second run records exactly what the first one checked.
    if args.watch {
        record_history(&run.plan, interval_ms, viewer, |snapshot| {
            recording.add(snapshot)
        });
    }
    Ok(passed)
}

/// Runs every method with every seed, showing progress. With `--watch`, records the first run for the dashboard.
fn run_comparison(
    args: &RunArgs,
    scenario: &Scenario,
    recording: &mut Recording,
) -> Result<Comparison> {
    if args.checks.is_any_set() || args.scenario.mutant.is_some() {
        bail!(
            "--save, --event-log, --until and --mutant need --seed, --scenario, or a file with `check = true`"
        );
    }

    let interval_ms = args.history.interval_ms(&scenario.plan)?;
    let viewer = args.history.viewer(&scenario.plan)?;
    let recorder = PeriodicRecorder::new(&scenario.plan, interval_ms, viewer);
    // The runs execute in parallel, so the callback below needs a lock to mutate anything.
    let recording_state = Mutex::new((recorder, recording));

    let runs = scenario.methods.len() * scenario.seeds as usize;
    let progress = Progress::new(runs, scenario.plan.faults_ms);
    let comparison = compare(scenario, &|run_index, world| {
        progress.advance(run_index, progress_ms(scenario, world));
        if args.watch && run_index == 0 {
            let (recorder, recording) = &mut *recording_state.lock();
            recorder.observe(world, |snapshot| recording.add(snapshot));
        }
    })?;
    Ok(comparison)
}

/// Returns a run's position on a progress bar whose full length is the planned duration.
fn progress_ms(scenario: &Scenario, world: &World) -> u64 {
    let now_ms = world.now_us() / 1_000;
    let planned_ms = scenario.plan.faults_ms;
    let has_automatic_warmup = scenario.has_automatic_warmup;
    if !has_automatic_warmup {
        return now_ms;
    }

    // An automatic warm-up has no known length, so it approaches the middle of the bar asymptotically.
    if world.is_warming_up() {
        return planned_ms * now_ms / (now_ms + planned_ms) / 2;
    }

    // The measurement fills the second half.
    let measurement_start_ms = world
        .plan()
        .serving
        .as_ref()
        .map_or(0, |serving| serving.from_ms);
    planned_ms / 2 + (now_ms - measurement_start_ms) / 2
}

/// Prints the comparison results, and writes the HTML report if requested.
fn report_comparisons(
    args: &RunArgs,
    points: &[SweepPoint<Comparison>],
    scenario_toml: &str,
) -> Result<()> {
    let report = match points {
        // A checked run has already printed its result.
        [] => return Ok(()),
        [only] => comparison_report(&only.scenario, &only.results),
        _ => sweep_report(points),
    };
    args.sweep.print_results(&report, points, to_json);

    let mut command = format!("covey-sim run {}", args.scenario.to_command_line());
    if args.quick {
        command += " --quick";
    }
    args.sweep.write_html(&report, command, scenario_toml)?;

    if args.scenario.is_example() && !args.sweep.json {
        print_stderr(
            "\nThis was an example fleet. To describe yours: covey-sim run --example > fleet.toml",
        );
    }
    Ok(())
}

/// Converts one comparison to the `--json` format. Times refer to the first run, and count from its first request.
fn to_json(point: &SweepPoint<Comparison>) -> serde_json::Value {
    let scenario = &point.scenario;
    let comparison = &point.results;
    let first_run = &comparison.methods[0].runs[0].results;

    // An automatic warm-up delays all faults by however long it took.
    let has_automatic_warmup = scenario.has_automatic_warmup;
    let delay_s = if has_automatic_warmup {
        first_run.warmup_s
    } else {
        0.0
    };
    let mut faults = Vec::new();
    for fault in &scenario.faults {
        faults.push(json!({
            "name": fault.name,
            "from_s": to_file_seconds(fault.during_ms.start) + delay_s,
            "to_s": to_file_seconds(fault.during_ms.end) + delay_s,
        }));
    }

    json!({
        "gateways": scenario.plan.nodes,
        "workers": scenario.plan.workers,
        "duration_s": first_run.warmup_s + first_run.measured_s,
        "warmup_s": first_run.warmup_s,
        "faults": faults,
        "methods": comparison.methods,
        "expectations": comparison.expectations,
    })
}
