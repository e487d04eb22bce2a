//! `covey-sim run`: compares routing methods in a scenario, or checks the invariants in one.
//!
//! Standard output depends only on the scenario. Progress and hints go to standard error.

use std::process::ExitCode;

use clap::Args;
use parking_lot::Mutex;
use serde_json::json;

use super::checked::{self, CheckArgs};
use super::history::{HistoryArgs, Recorder, record_history};
use super::play::{ListenArgs, Recording, serve};
use super::progress::Progress;
use super::question::QuestionArgs;
use super::scenario_args::{ScenarioArgs, Selected};
use super::{exit_code, hint, print, with_mutant};
use crate::report::{Point, of_comparison, of_sweep};
use covey_sim::check::run::CheckedRun;
use covey_sim::compare::{Comparison, compare};
use covey_sim::scenario::file::{EXAMPLE, Overrides, Scenario, seconds};
use covey_sim::world::World;

/// Arguments of `covey-sim run`.
#[derive(Args, Debug)]
#[command(
    after_help = "Without a file, a small example runs. To start your own: covey-sim run --example > fleet.toml"
)]
pub struct RunArgs {
    /// Print the file of the example, as a starting point
    #[arg(long, exclusive = true)]
    example: bool,
    #[command(flatten)]
    question: QuestionArgs,
    /// Scale the workers and their load down, and run only the first seed
    #[arg(long)]
    quick: bool,
    /// Afterwards, play the run of the first method on the dashboard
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

/// Runs a scenario and prints its results.
///
/// # Errors
/// If the scenario is invalid, a file cannot be written, or the address of the dashboard cannot be used.
pub async fn run(args: &RunArgs) -> Result<ExitCode, String> {
    if args.example {
        print(EXAMPLE);
        return Ok(ExitCode::SUCCESS);
    }
    let select = |overrides: Overrides<'_>| {
        args.scenario.select(Overrides {
            is_quick: args.quick,
            ..overrides
        })
    };
    let all = args.question.read_each(None, select)?;
    let is_checked = all.iter().any(|(_, it)| matches!(it, Selected::Checked(_)));
    if all.len() > 1 && (is_checked || args.watch) {
        return Err(
            "--watch and checks of the invariants show one run; give each --set one value"
                .to_owned(),
        );
    }
    if is_checked && args.question.report.is_some() {
        return Err("--report needs a file without `check = true`".to_owned());
    }
    // An address in use is reported before a long run.
    let listener = if args.watch {
        Some(args.listen.bind().await?)
    } else {
        None
    };
    let mut recording = Recording::new(args.scenario.title());
    let (mut points, mut file, mut is_good) = (Vec::new(), String::new(), true);
    for (settings, selected) in all {
        match selected {
            Selected::Checked(run) => {
                is_good = with_mutant(args.scenario.mutant.as_deref(), || {
                    run_checked(args, &run, &mut recording)
                })?
            }
            Selected::Compared(scenario, text) => {
                settings
                    .iter()
                    .for_each(|setting| hint(&format!("simulating {setting}")));
                let results = run_compared(args, &scenario, &mut recording)?;
                is_good &= results.expectations.iter().all(|verdict| verdict.is_met);
                points.push(Point {
                    settings,
                    scenario: *scenario,
                    results,
                });
                file = text;
            }
        }
    }
    answer(args, &points, &file)?;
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
    let is_sound = checked::run(run, &args.scenario, &args.checks, args.question.json)?;
    if args.watch {
        record_history(&run.plan, every_ms, viewer, |snapshot| {
            recording.add(snapshot)
        });
    }
    Ok(is_sound)
}

fn run_compared(
    args: &RunArgs,
    scenario: &Scenario,
    recording: &mut Recording,
) -> Result<Comparison, String> {
    if args.checks.is_any_set() || args.scenario.mutant.is_some() {
        return Err(
            "--save, --event-log, --until and --mutant need --seed, --scenario, or a file with `check = true`".to_owned(),
        );
    }
    let (every_ms, viewer) = args.history.check(&scenario.plan)?;
    let runs = scenario.methods.len() * scenario.seeds as usize;
    let progress = Progress::new(runs, scenario.plan.faults_ms);
    let recorder = Mutex::new((Recorder::new(&scenario.plan, every_ms, viewer), recording));
    compare(scenario, &|run, world| {
        progress.advance(run, done_ms(scenario, world));
        if args.watch && run == 0 {
            let (recorder, recording) = &mut *recorder.lock();
            recorder.observe(world, |snapshot| recording.add(snapshot));
        }
    })
    .map_err(|error| error.to_string())
}

/// Returns how far a run is, as a part of its planned time. An automatic warm-up counts as its first half.
fn done_ms(scenario: &Scenario, world: &World) -> u64 {
    let (now_ms, run_ms) = (world.now_us() / 1_000, scenario.plan.faults_ms);
    match (scenario.settles, world.is_warming_up()) {
        (false, _) => now_ms,
        (true, true) => run_ms * now_ms / (now_ms + run_ms) / 2,
        (true, false) => {
            run_ms / 2 + (now_ms - world.plan().serving.as_ref().map_or(0, |it| it.from_ms)) / 2
        }
    }
}

fn answer(args: &RunArgs, points: &[Point<Comparison>], file: &str) -> Result<(), String> {
    let report = match points {
        [] => return Ok(()),
        [only] => of_comparison(&only.scenario, &only.results),
        _ => of_sweep(points),
    };
    let command = format!(
        "covey-sim run {}{}",
        args.scenario.as_text(),
        if args.quick { " --quick" } else { "" }
    );
    args.question
        .answer(&report, points, to_json, &command, file)?;
    if args.scenario.is_example() && !args.question.json {
        hint(
            "\nThis was an example fleet. To describe yours: covey-sim run --example > fleet.toml",
        );
    }
    Ok(())
}

fn to_json(point: &Point<Comparison>) -> serde_json::Value {
    let (scenario, comparison) = (&point.scenario, &point.results);
    let first = &comparison.methods[0].runs[0].results;
    // All these times count from the first request of the first run.
    let seconds = |plan_ms| {
        seconds(plan_ms)
            + if scenario.settles {
                first.warmup_s
            } else {
                0.0
            }
    };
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
        "duration_s": first.warmup_s + first.measured_s,
        "warmup_s": first.warmup_s,
        "faults": faults.collect::<Vec<_>>(),
        "methods": comparison.methods,
        "expectations": comparison.expectations,
    })
}
