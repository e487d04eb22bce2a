//! `covey-sim run` simulates each of a scenario's routing methods once per seed, and reports the results. If `--set` has
//! several values, this is repeated for each combination of them (each *sweep point*).
//!
//! Standard output depends only on the scenario. Progress and hints go to standard error.

use std::process::ExitCode;

use anyhow::{Result, bail};
use clap::Args;
use covey_simulator::compare::{Comparison, compare};
use covey_simulator::scenario::file::{EXAMPLE, Overrides, Scenario, Setting};
use covey_simulator::world::World;
use parking_lot::Mutex;
use serde_json::json;

use super::checked::{CheckArgs, print_timeline};
use super::history::{HistoryArgs, PeriodicRecorder, record_history};
use super::play::{ListenArgs, Recording, serve};
use super::progress::Progress;
use super::scenario_args::{ScenarioArgs, Selected};
use super::sweep_args::SweepArgs;
use super::{exit_code, print, print_stderr, with_mutant};
use crate::report::{SweepPoint, run_report};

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
    super::memory::fit_runs(scenarios.iter().map(|(_, selected)| &selected.scenario))?;

    // Bind first, so that a busy port is reported before a long simulation.
    let listener = if args.watch {
        Some(args.listen.bind().await?)
    } else {
        None
    };

    let mut recording = Recording::new(args.scenario.title());
    let passed = match args.scenario.mutant.as_deref() {
        None => simulate(args, scenarios, &mut recording)?,
        // A mutant is only active in one thread, so all runs must share that thread.
        mutant => rayon::ThreadPoolBuilder::new()
            .num_threads(1)
            .build()?
            .install(|| with_mutant(mutant, || simulate(args, scenarios, &mut recording)))?,
    };

    if let Some(listener) = listener {
        serve(listener, recording).await?;
    }
    Ok(exit_code(passed))
}

/// Returns the swept settings and the scenario for each sweep point. Rejects options that conflict with a sweep or that
/// need invariant checks.
fn load_scenarios(args: &RunArgs) -> Result<Vec<(Vec<Setting>, Selected)>> {
    let scenarios = args.sweep.load_points(None, |overrides| {
        args.scenario.select(Overrides {
            is_quick: args.quick,
            ..overrides
        })
    })?;

    let is_sweep = scenarios.len() > 1;
    if is_sweep && (args.watch || args.checks.is_any_set()) {
        bail!(
            "--watch, --save, --event-log and --until do not support sweeps; give each --set one value"
        );
    }

    let is_checked = scenarios
        .iter()
        .all(|(_, selected)| selected.scenario.is_checked());
    if !is_checked && (args.checks.is_any_set() || args.scenario.mutant.is_some()) {
        bail!(
            "--save, --event-log, --until and --mutant need --seed, --scenario, or a file with `check = true`"
        );
    }
    Ok(scenarios)
}

/// Runs all sweep points and prints the results. Returns whether all invariants held and all expectations were met.
fn simulate(
    args: &RunArgs,
    scenarios: Vec<(Vec<Setting>, Selected)>,
    recording: &mut Recording,
) -> Result<bool> {
    let arguments = scenario_arguments(args) + &args.sweep.to_command_line();
    let (_, first) = &scenarios[0];
    let scenario_toml = first.toml.clone();

    args.checks.save(&first.scenario.plan, &arguments)?;
    if args.checks.until_us.is_some() {
        if args.watch {
            run_comparison(args, &first.scenario, recording)?;
        }
        return args
            .checks
            .run_until(&first.scenario, &arguments, args.sweep.json);
    }

    let mut points = Vec::new();
    let mut explanation = String::new();
    for (settings, Selected { scenario, .. }) in scenarios {
        if !settings.is_empty() {
            let labels: Vec<_> = settings.iter().map(ToString::to_string).collect();
            print_stderr(&format!("simulating {}", labels.join(" ")));
        }
        let results = run_comparison(args, &scenario, recording)?;

        if explanation.is_empty() {
            explanation = args.checks.explain(&scenario, &results, &arguments)?;
        }
        points.push(SweepPoint {
            settings,
            scenario,
            results,
        });
    }

    report_comparisons(args, &points, &scenario_toml)?;
    if !args.sweep.json {
        print(&explanation);
    }
    Ok(points.iter().all(|point| point.results.has_passed()))
}

/// Returns the arguments that select and scale the scenario.
fn scenario_arguments(args: &RunArgs) -> String {
    let quick = if args.quick { " --quick" } else { "" };
    args.scenario.to_command_line() + quick
}

/// Runs every method with every seed, showing progress. With `--watch`, records the first run for the dashboard.
fn run_comparison(
    args: &RunArgs,
    scenario: &Scenario,
    recording: &mut Recording,
) -> Result<Comparison> {
    let interval_ms = args.history.interval_ms(&scenario.plan)?;
    let viewer = args.history.viewer(&scenario.plan)?;

    // A protocol test is recorded in a separate, identical run, which ends with the state at a violation.
    if args.watch && scenario.is_protocol_test {
        record_history(&scenario.plan, interval_ms, viewer, |snapshot| {
            recording.add(snapshot)
        });
    }

    let recorder =
        PeriodicRecorder::new(&scenario.plan, interval_ms, viewer).with_faults_of(scenario);
    // The runs execute in parallel, so the callback below needs a lock to mutate anything.
    let recording_state = Mutex::new((recorder, recording));

    let runs = scenario.methods.len() * scenario.seeds as usize;
    let progress = Progress::new(runs, scenario.plan.faults_ms);
    let comparison = compare(scenario, &|run_index, world| {
        progress.advance(run_index, progress_ms(scenario, world));
        if args.watch && !scenario.is_protocol_test && run_index == 0 {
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
    if let [only] = points
        && let Some(checks) = &only.results.methods[0].mean.checks
        && !args.sweep.json
    {
        print_timeline(&only.scenario, checks);
    }

    let report = run_report(points);
    args.sweep.print_results(&report, points, to_json);

    let command = format!("covey-sim run {}", scenario_arguments(args));
    args.sweep.write_html(&report, command, scenario_toml)?;

    let traffic = points[0].scenario.plan.traffic();
    let is_recorded_fleet = traffic.iter().any(|workload| {
        workload
            .trace()
            .is_some_and(|trace| trace.fleet().is_some())
    });
    if args.sweep.json || !args.scenario.is_example() {
        return Ok(());
    }
    if is_recorded_fleet {
        print_stderr("\nTo try another fleet, add an option such as --set workers=2");
    } else {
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
        let during_s = scenario.fault_seconds(fault);
        faults.push(json!({
            "name": fault.name,
            "from_s": during_s.start + delay_s,
            "to_s": during_s.end + delay_s,
        }));
    }

    let mut document = json!({
        "gateways": scenario.plan.nodes,
        "workers": scenario.plan.workers,
        "duration_s": first_run.warmup_s + first_run.measured_s,
        "warmup_s": first_run.warmup_s,
        "faults": faults,
        "methods": comparison.methods,
        "expectations": comparison.expectations,
        "notes": scenario.notes,
    });

    if scenario.is_protocol_test
        && let serde_json::Value::Object(fields) = json!(first_run.checks)
    {
        for (key, value) in fields {
            document[key] = value;
        }
    } else if scenario.is_checked() {
        document["violations"] = violations_json(comparison).into();
    }
    document
}

/// Lists each violation with the run in which it occurred.
fn violations_json(comparison: &Comparison) -> Vec<serde_json::Value> {
    let mut violations = Vec::new();
    for failure in comparison.failures() {
        for violation in &failure.checks.violations {
            violations.push(json!({
                "invariant": violation.invariant,
                "what": violation.message,
                "method": failure.method,
                "seed": failure.seed,
            }));
        }
    }
    violations
}
