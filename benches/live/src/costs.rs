//! The arguments and output shared by the resource cost benchmarks, [`super::idle`] and [`super::streams`].

use std::fmt::Write as _;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use clap::Args;
use covey_testbed::method::covey_binary;
use covey_testbed::report::{print, print_json};
use covey_testbed::up_to;
use rustix::process::{Resource, getrlimit, setrlimit};
use serde_json::{Value, json};

/// The measured resource costs of one program.
#[derive(Clone)]
pub(super) struct Costs {
    pub(super) name: &'static str,
    pub(super) values: Vec<Cost>,
}

impl Costs {
    /// Returns the measurement with this JSON field name.
    pub(super) fn value(&self, key: &str) -> f64 {
        let cost = self.values.iter().find(|cost| cost.key == key);
        cost.expect("the cost should have been measured").value
    }

    fn to_json(&self) -> Value {
        let mut object = json!({"name": self.name});
        for cost in &self.values {
            object[cost.key] = json!(cost.value);
        }
        object
    }
}

/// One measurement, such as memory per stream.
#[derive(Clone)]
pub(super) struct Cost {
    /// The JSON field name.
    key: &'static str,
    /// The row label in the table, including the unit.
    label: &'static str,
    pub(super) value: f64,
}

impl Cost {
    pub(super) const fn new(key: &'static str, label: &'static str, value: f64) -> Self {
        Self { key, label, value }
    }
}

/// Arguments common to the resource cost benchmarks.
#[derive(Args, Clone, Debug)]
pub(super) struct CostArgs {
    /// How long to measure each program, in seconds
    #[arg(long, default_value_t = 30, value_parser = up_to(3_600))]
    seconds: usize,
    /// Path to the gateway binary [default: `covey` next to this program]
    #[arg(long, value_name = "FILE", env = "COVEY_BINARY")]
    covey: Option<PathBuf>,
    /// A second gateway binary to measure for comparison
    #[arg(long, value_name = "FILE")]
    baseline: Option<PathBuf>,
    /// Print the results as JSON; the text report then goes to standard error
    #[arg(long)]
    json: bool,
}

impl CostArgs {
    pub(super) const fn duration(&self) -> Duration {
        Duration::from_secs(self.seconds as u64)
    }

    /// Returns the display name and path of each gateway binary to measure.
    pub(super) fn programs(&self) -> Result<Vec<(&'static str, PathBuf)>> {
        let mut programs = vec![("covey", covey_binary(self.covey.as_deref())?)];
        if let Some(path) = &self.baseline {
            programs.push(("baseline", path.clone()));
        }
        Ok(programs)
    }

    /// Prints the results as a table, and also as JSON if requested.
    pub(super) fn finish(&self, results: &[Costs]) -> Result<ExitCode> {
        print(&table(results), self.json)?;
        if self.json {
            let runs: Vec<_> = results.iter().map(Costs::to_json).collect();
            print_json(&json!({"runs": runs}))?;
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// Formats a table with one column per program. All programs must have the same measurements, in the same order.
fn table(results: &[Costs]) -> String {
    let Some(first) = results.first() else {
        return String::new();
    };
    let labels: Vec<_> = first.values.iter().map(|cost| cost.label).collect();
    let width = labels
        .iter()
        .map(|label| label.len())
        .max()
        .unwrap_or_default();

    let mut text = " ".repeat(width);
    for costs in results {
        let _ = write!(text, "{:>11}", costs.name);
    }

    for (row, label) in labels.iter().enumerate() {
        let _ = write!(text, "\n{label:<width$}");
        for costs in results {
            let _ = write!(text, "{:>11.2}", costs.values[row].value);
        }
    }
    text + "\n"
}

/// Checks for Linux, and raises the open file limit so that this process and its children can hold thousands of
/// connections.
pub(super) fn prepare() -> Result<()> {
    if !cfg!(target_os = "linux") {
        bail!("this measurement needs Linux, because it reads /proc");
    }

    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    setrlimit(Resource::Nofile, limit).context("cannot raise the open file limit")
}
