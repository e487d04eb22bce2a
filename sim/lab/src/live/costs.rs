//! [`Costs`]: the results of [`super::idle`] and [`super::streams`] for one program, and the arguments that both have.

use std::fmt::Write as _;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use rustix::process::{Resource, getrlimit, setrlimit};
use serde_json::{Value, json};

use super::report::{print, print_json};
use super::{arm, up_to};

/// The results of one program.
pub(super) struct Costs {
    pub(super) name: &'static str,
    pub(super) values: Vec<Cost>,
}

/// One result.
pub(super) struct Cost {
    /// Its name in JSON.
    key: &'static str,
    label: &'static str,
    value: f64,
}

impl Cost {
    pub(super) const fn new(key: &'static str, label: &'static str, value: f64) -> Self {
        Self { key, label, value }
    }
}

/// Arguments of a comparison of costs.
#[derive(Args, Clone, Debug)]
pub(super) struct CostArgs {
    /// Seconds for which each program is measured
    #[arg(long, default_value_t = 30, value_parser = up_to(3_600))]
    seconds: usize,
    /// Binary of the gateway [default: `covey` next to this program]
    #[arg(long, value_name = "FILE", env = "COVEY_BINARY")]
    covey: Option<PathBuf>,
    /// Another binary of the gateway, which is measured afterwards
    #[arg(long, value_name = "FILE")]
    baseline: Option<PathBuf>,
    /// Print the results as JSON; their text then goes to standard error
    #[arg(long)]
    json: bool,
}

impl CostArgs {
    pub(super) const fn duration(&self) -> Duration {
        Duration::from_secs(self.seconds as u64)
    }

    /// Returns the binaries of the gateway with their names.
    pub(super) fn programs(&self) -> Result<Vec<(&'static str, PathBuf)>, String> {
        let mut programs = vec![("covey", arm::covey(self.covey.as_deref())?)];
        programs.extend(self.baseline.clone().map(|path| ("baseline", path)));
        Ok(programs)
    }

    /// Prints a column for each program. All must have the same kinds of results.
    pub(super) fn finish(&self, all: &[Costs]) -> Result<ExitCode, String> {
        let labels = all
            .iter()
            .take(1)
            .flat_map(|it| &it.values)
            .map(|it| it.label);
        let width = labels.clone().map(str::len).max().unwrap_or_default();
        let mut text = " ".repeat(width);
        for costs in all {
            let _ = write!(text, "{:>11}", costs.name);
        }
        for (nth, label) in labels.enumerate() {
            let _ = write!(text, "\n{label:<width$}");
            for costs in all {
                let _ = write!(text, "{:>11.2}", costs.values[nth].value);
            }
        }
        print(&(text + "\n"), self.json)?;
        if self.json {
            let run = |costs: &Costs| {
                let values = costs.values.iter().map(|it| (it.key, json!(it.value)));
                Value::from_iter([("name", json!(costs.name))].into_iter().chain(values))
            };
            print_json(&json!({"runs": Value::from_iter(all.iter().map(run))}))?;
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// Checks that processes can be measured, and allows this one and its children thousands of connections.
pub(super) fn prepare() -> Result<(), String> {
    if !cfg!(target_os = "linux") {
        return Err("this measurement needs Linux, because it reads /proc".to_owned());
    }
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    setrlimit(Resource::Nofile, limit)
        .map_err(|why| format!("the limit of open files cannot be raised: {why}"))
}
