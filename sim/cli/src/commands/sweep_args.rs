//! The options that `run` and `plan` have in common, for overriding scenario keys and choosing the output format.
//!
//! Giving `--set` several values makes a parameter sweep, in which the command runs once for each combination of
//! values. Each combination is a *point*. A command without a sweep has exactly one point.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use clap::Args;
use covey_simulator::scenario::file::{Overrides, Setting};
use serde_json::{Map, Value, json};

use super::{print, print_json, print_stderr, write_file};
use crate::report::{Report, SweepPoint};

/// The maximum number of points in a sweep.
const POINTS_MAX: usize = 256;

#[derive(Args, Debug)]
pub(super) struct SweepArgs {
    /// Override a scenario key, such as workers=8. Give several values for a sweep: workload.sessions=10/s,20/s
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// Replace the workload with recorded requests: a log of OpenAI-style requests or LiteLLM payloads, the output of
    /// `covey trace`, a Mooncake trace, WEKA's Claude Code sessions, or a CSV file of arrival times and lengths
    #[arg(long, value_name = "FILE")]
    trace: Option<PathBuf>,
    /// Also write the results as an HTML page with charts
    #[arg(long, value_name = "FILE")]
    pub(super) report: Option<PathBuf>,
    /// Print all results as JSON
    #[arg(long)]
    pub(super) json: bool,
}

impl SweepArgs {
    /// Creates the options for a command that has `--set` and `--trace`, but writes no results.
    pub(super) const fn without_output(set: Vec<String>, trace: Option<PathBuf>) -> Self {
        Self {
            set,
            trace,
            report: None,
            json: false,
        }
    }

    /// Validates the options, and calls `load` with the overrides for each point. Returns each point's swept settings
    /// together with what `load` returned. If `seed` is given, it overrides the scenario's seed.
    pub(super) fn load_points<T>(
        &self,
        seed: Option<u64>,
        load: impl Fn(Overrides<'_>) -> Result<T>,
    ) -> Result<Vec<(Vec<Setting>, T)>> {
        let mut arguments = self.set.clone();
        if let Some(seed) = seed {
            arguments.push(format!("seed={seed}"));
        }

        let mut fixed = Vec::new();
        let mut combinations = vec![Vec::new()];
        for argument in &arguments {
            let values =
                Setting::parse_all(argument).with_context(|| format!("--set {argument}"))?;
            if combinations.len() * values.len() > POINTS_MAX {
                bail!(
                    "--set {argument}: a sweep has at most {POINTS_MAX} combinations; use fewer values"
                );
            }

            if values.len() == 1 {
                fixed.extend(values);
            } else {
                combinations = cartesian_product(&combinations, &values);
            }
        }

        // Check the path now, so that a typo does not waste a long simulation.
        if let Some(path) = &self.report {
            check_report_path(path)?;
        }

        let mut points = Vec::new();
        for swept in combinations {
            let settings = [&fixed[..], &swept].concat();
            let loaded = load(Overrides {
                trace: self.trace.as_deref(),
                settings: &settings,
                is_quick: false,
                progress: Some(super::print_stderr),
            })?;
            points.push((swept, loaded));
        }
        Ok(points)
    }

    /// Prints the report as text, or the points as JSON if `--json` is set. `to_json` converts one point to an object.
    pub(super) fn print_results<T>(
        &self,
        report: &Report,
        points: &[SweepPoint<T>],
        to_json: fn(&SweepPoint<T>) -> Value,
    ) {
        if !self.json {
            print(&report.to_text());
            return;
        }

        let mut document = match points {
            [only] => to_json(only),
            _ => sweep_json(points, to_json),
        };
        if let Some(warnings) = &report.warnings {
            document["warnings"] = json!(warnings);
        }

        let warnings = trace_warnings(points);
        if !warnings.is_empty() {
            document["trace_warnings"] = warnings.into();
        }
        print_json(&document);
    }

    /// Returns the `--trace` and `--set` options, each with a leading space.
    pub(super) fn to_command_line(&self) -> String {
        let mut options = String::new();
        if let Some(trace) = &self.trace {
            options += &format!(" --trace {}", trace.display());
        }
        for setting in &self.set {
            options += &format!(" --set {setting}");
        }
        options
    }

    /// Writes the HTML report if `--report` is set. The page quotes the scenario file and the command line, which is
    /// `command` followed by the `--trace` and `--set` options.
    pub(super) fn write_html(
        &self,
        report: &Report,
        mut command: String,
        scenario_toml: &str,
    ) -> Result<()> {
        let Some(path) = &self.report else {
            return Ok(());
        };

        command += &self.to_command_line();
        write_file(path, &report.to_html(&command, scenario_toml))?;
        print_stderr(&format!("\nThe report is in {}.", path.display()));
        Ok(())
    }
}

/// Extends every combination with every value of one more key. The new key varies fastest.
fn cartesian_product(combinations: &[Vec<Setting>], values: &[Setting]) -> Vec<Vec<Setting>> {
    let mut product = Vec::new();
    for combination in combinations {
        for value in values {
            let mut extended = combination.clone();
            extended.push(value.clone());
            product.push(extended);
        }
    }
    product
}

/// Checks that the report's folder exists and that its name ends in `.html`.
fn check_report_path(path: &Path) -> Result<()> {
    if let Some(folder) = path.parent()
        && !folder.as_os_str().is_empty()
        && !folder.is_dir()
    {
        bail!(
            "--report: the folder {} does not exist; create it",
            folder.display()
        );
    }

    if path.extension().is_none_or(|extension| extension != "html") {
        bail!("--report writes an HTML page; give it a name such as report.html");
    }
    Ok(())
}

/// Returns `{"sweep": [...]}`, in which each point has an extra `set` field with its swept values.
fn sweep_json<T>(points: &[SweepPoint<T>], to_json: fn(&SweepPoint<T>) -> Value) -> Value {
    let mut entries = Vec::new();
    for point in points {
        let settings: Map<_, _> = point
            .settings
            .iter()
            .map(|setting| (setting.key.clone(), setting.value.clone()))
            .collect();

        let mut entry = to_json(point);
        entry["set"] = settings.into();
        entries.push(entry);
    }
    json!({ "sweep": entries })
}

/// Returns the distinct warnings about all traces in a sweep.
fn trace_warnings<T>(points: &[SweepPoint<T>]) -> Vec<String> {
    let mut warnings = Vec::new();
    for workload in points
        .iter()
        .flat_map(|point| point.scenario.plan.traffic())
    {
        let Some(trace) = workload.trace() else {
            continue;
        };
        for warning in trace.warnings() {
            if !warnings.contains(warning) {
                warnings.push(warning.clone());
            }
        }
    }
    warnings
}
