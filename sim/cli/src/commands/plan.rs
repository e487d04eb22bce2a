//! `covey-sim plan` does capacity planning. For each routing method, it searches for the fewest workers or the highest
//! load at which the simulated fleet meets its SLO.
//!
//! If `--set` has several values, the search is repeated for each combination of them (each *sweep point*).

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Instant;

use anyhow::{Result, bail};
use clap::{Args, ValueEnum};
use covey_simulator::compare::{Goal, Method, add_sensitivity, size};
use covey_simulator::scenario::file::{Description, Scenario};
use parking_lot::Mutex;
use serde_json::json;

use super::sweep_args::SweepArgs;
use super::{exit_code, print_stderr};
use crate::report::{SweepPoint, sizing_report};

/// The minimum time between progress lines, in seconds.
const LOG_INTERVAL_S: u64 = 5;

/// Arguments for `covey-sim plan`.
#[derive(Args, Debug)]
#[command(
    after_help = "The file's [slo] table defines the SLO. To create a file: covey-sim run --example > fleet.toml"
)]
pub struct PlanArgs {
    /// Scenario file in TOML
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// What to search for
    #[arg(long, value_name = "WHAT", default_value = "workers")]
    find: Find,
    /// Resize only this worker group [default: all of a model's groups, keeping their proportions]
    #[arg(long, value_name = "NAME")]
    group: Vec<String>,
    /// First seed [default: the seed in the file]
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// Save time by skipping the searches with faster engines, slower engines and smaller caches
    #[arg(long)]
    no_range: bool,
    #[command(flatten)]
    sweep: SweepArgs,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Find {
    /// The fewest workers that can serve the configured load
    Workers,
    /// The highest load that the configured workers can sustain
    Load,
}

impl PlanArgs {
    fn goal(&self) -> Result<Goal<'_>> {
        match self.find {
            Find::Workers => Ok(Goal::Workers(&self.group)),
            Find::Load if self.group.is_empty() => Ok(Goal::Load),
            Find::Load => bail!("--find load does not resize the fleet; remove --group"),
        }
    }

    /// Reconstructs the command line for the HTML report, apart from the options in [`SweepArgs`].
    fn to_command_line(&self) -> String {
        let mut command = format!("covey-sim plan {}", self.file.display());
        if matches!(self.find, Find::Load) {
            command += " --find load";
        }
        for group in &self.group {
            command += &format!(" --group {group}");
        }
        if self.no_range {
            command += " --no-range";
        }
        if let Some(seed) = self.seed {
            command += &format!(" --seed {seed}");
        }
        command
    }
}

/// Runs the searches and prints the report. The exit code is 1 if the first method meets the SLO at no sweep point.
///
/// # Errors
/// Fails if the scenario is invalid or the report cannot be written.
pub fn plan(args: &PlanArgs) -> Result<ExitCode> {
    let goal = args.goal()?;
    let inputs = args.sweep.load_points(args.seed, |overrides| {
        let description = Description::read(&args.file, overrides)?.without_autoscaler();
        Ok((description.scenario()?, description))
    })?;

    super::memory::fit_runs(inputs.iter().map(|(_, (scenario, _))| scenario))?;

    let progress = Mutex::new(SearchProgress::start());
    let on_run = |method, trial: &Scenario| progress.lock().on_run(method, trial);
    let mut points = Vec::new();
    let mut scenario_toml = String::new();
    for (settings, (scenario, description)) in inputs {
        let mut results = size(&description, goal, &on_run)?;
        if !args.no_range {
            add_sensitivity(&description, goal, &mut results, &on_run)?;
        }
        points.push(SweepPoint {
            settings,
            scenario,
            results,
        });
        description.text().clone_into(&mut scenario_toml);
    }

    let report = sizing_report(&points, goal);
    args.sweep.print_results(
        &report,
        &points,
        |point| json!({ "methods": point.results }),
    );
    args.sweep
        .write_html(&report, args.to_command_line(), &scenario_toml)?;

    let is_slo_met = points.iter().any(|point| point.results[0].is_met);
    Ok(exit_code(is_slo_met))
}

/// Logs the search's progress. There is no progress bar, because the number of runs is not known in advance.
struct SearchProgress {
    started: Instant,
    runs: u64,
    /// The earliest time for the next line, in seconds since the start.
    next_log_s: u64,
}

impl SearchProgress {
    fn start() -> Self {
        Self {
            started: Instant::now(),
            runs: 0,
            next_log_s: 0,
        }
    }

    /// Counts a simulation run, and logs its fleet size and load unless a line was printed recently.
    fn on_run(&mut self, method: Method, scenario: &Scenario) {
        self.runs += 1;
        let elapsed_s = self.started.elapsed().as_secs();
        if elapsed_s < self.next_log_s {
            return;
        }
        self.next_log_s = elapsed_s + LOG_INTERVAL_S;

        // The search may find its starting point with a method that the user did not ask for.
        let label = if scenario.methods.contains(&method) {
            method.to_string()
        } else {
            "initial estimate".to_owned()
        };
        let workers = scenario.plan.workers;
        let load = scenario.plan.traffic()[0].arrivals;
        print_stderr(&format!(
            "run {} after {elapsed_s} s: {label} with {workers} workers and {load}",
            self.runs
        ));
    }
}
