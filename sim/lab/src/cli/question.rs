//! [`QuestionArgs`]: the options with which `run` and `plan` change a scenario and deliver their answer.

use std::path::PathBuf;

use clap::Args;
use covey_sim::scenario::file::{Overrides, Setting};
use serde_json::{Map, Value, json};

use super::{hint, print, print_json, write};
use crate::report::{Point, Report};

/// Most combinations of values in a sweep.
const POINTS_MAX: usize = 256;

#[derive(Args, Debug)]
pub(super) struct QuestionArgs {
    /// Replace a key of the file, such as workers=8. Several values are a sweep: workload.sessions=10/s,20/s
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// Replace the workload by recorded requests, from `covey trace` or in Mooncake's format
    #[arg(long, value_name = "FILE")]
    trace: Option<PathBuf>,
    /// Also write the results as one HTML page with charts
    #[arg(long, value_name = "FILE")]
    pub(super) report: Option<PathBuf>,
    /// Print all results as JSON
    #[arg(long)]
    pub(super) json: bool,
}

impl QuestionArgs {
    /// Calls `read` for each combination of values. Returns its results with the settings that differ between them.
    pub(super) fn read_each<T>(
        &self,
        seed: Option<u64>,
        read: impl Fn(Overrides<'_>) -> Result<T, String>,
    ) -> Result<Vec<(Vec<Setting>, T)>, String> {
        let (mut fixed, mut sweeps) = (Vec::new(), vec![Vec::new()]);
        for text in self
            .set
            .iter()
            .cloned()
            .chain(seed.map(|seed| format!("seed={seed}")))
        {
            let values = Setting::parse_all(&text).map_err(|why| format!("--set {text}: {why}"))?;
            if sweeps.len() * values.len() > POINTS_MAX {
                return Err(format!(
                    "--set {text}: a sweep has at most {POINTS_MAX} combinations; use fewer values"
                ));
            } else if values.len() == 1 {
                fixed.extend(values);
            } else {
                let extend = |earlier: &Vec<Setting>| {
                    values
                        .chunks(1)
                        .map(|value| [earlier, value].concat())
                        .collect::<Vec<_>>()
                };
                sweeps = sweeps.iter().flat_map(extend).collect();
            }
        }
        // A long run must not be lost because of a wrong path.
        let folder = self.report.as_ref().and_then(|file| file.parent());
        if let Some(folder) = folder.filter(|it| !it.as_os_str().is_empty() && !it.is_dir()) {
            return Err(format!(
                "--report: the folder {} does not exist; create it",
                folder.display()
            ));
        }
        if self
            .report
            .as_ref()
            .is_some_and(|file| file.extension().is_none_or(|it| it != "html"))
        {
            return Err("--report writes a page; give it a name such as report.html".to_owned());
        }
        let each = |swept: Vec<Setting>| {
            let settings = &[&fixed[..], &swept].concat();
            Ok((
                swept,
                read(Overrides {
                    trace: self.trace.as_deref(),
                    settings,
                    is_quick: false,
                })?,
            ))
        };
        sweeps.into_iter().map(each).collect()
    }

    /// Prints the report or the JSON of the points, and writes the page. `file` is the text of the scenario.
    pub(super) fn answer<T>(
        &self,
        report: &Report,
        points: &[Point<T>],
        to_json: fn(&Point<T>) -> Value,
        command: &str,
        file: &str,
    ) -> Result<(), String> {
        let with_settings = |point: &Point<T>| {
            let mut json = to_json(point);
            json["set"] = point
                .settings
                .iter()
                .map(|it| (it.key.clone(), it.value.clone()))
                .collect::<Map<_, _>>()
                .into();
            json
        };

        if self.json {
            let mut document = match points {
                [only] => to_json(only),
                _ => json!({ "sweep": points.iter().map(with_settings).collect::<Value>() }),
            };
            if let Some(warning) = report.warning {
                document["warning"] = warning.into();
            }
            print_json(&document);
        } else {
            print(&report.text());
        }

        if let Some(path) = &self.report {
            let mut command = command.to_owned();
            command.extend(
                self.trace
                    .iter()
                    .map(|trace| format!(" --trace {}", trace.display())),
            );
            command.extend(self.set.iter().map(|setting| format!(" --set {setting}")));
            write(path, &report.page(&command, file))?;
            hint(&format!("\nThe report is in {}.", path.display()));
        }
        Ok(())
    }
}
