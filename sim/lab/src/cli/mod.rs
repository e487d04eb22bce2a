//! Commands of the simulator: run a scenario, size a fleet, play a recording, run many seeds, shrink a failure, run the built-in
//! scenarios.
//!
//! Results go to standard output, and `--json` replaces their text. Progress and hints go to standard error.

mod args;
mod calibrate;
mod checked;
mod deprecated;
mod dispatch;
mod failure;
pub mod history;
mod plan;
mod play;
mod progress;
mod question;
mod run;
mod scenario_args;
mod scenarios;
mod shrink;
mod swarm;
mod timeline;
mod units;
mod workload_swarm;

use std::collections::BTreeSet;
use std::io::{self, Write as _};
use std::path::Path;

use covey_gateway::command_line::{COULD_NOT_RUN, exit_code};
use covey_sim::check::mutant::{COMPILED_IN, MUTANTS, Mutant};
use covey_sim::scenario::file::{Description, Rename};
use parking_lot::Mutex;
use serde::Serialize;

pub use args::{Cli, Command, Live};
pub use calibrate::{CalibrateArgs, calibrate};
pub use dispatch::main;
pub use plan::{PlanArgs, plan};
pub use play::{PlayArgs, play};
pub use run::{RunArgs, run};
pub use scenarios::{ScenariosArgs, scenarios};
pub use shrink::{ShrinkArgs, shrink};
pub use swarm::{SwarmArgs, swarm};

/// Prints a text. A closed pipe is not an error. Any other error, such as a full disk, ends the process with exit code
/// 2, so that a script does not continue with half of the results.
fn print(text: &str) {
    if let Err(error) = io::stdout().write_all(text.as_bytes())
        && error.kind() != io::ErrorKind::BrokenPipe
    {
        hint(&format!("covey-sim: the output cannot be written: {error}"));
        std::process::exit(COULD_NOT_RUN.into());
    }
}

fn print_json(results: &impl Serialize) {
    print(&(serde_json::to_string_pretty(results).expect("plain fields can be encoded") + "\n"));
}

/// Prints a line that is not a result.
fn hint(line: &str) {
    let _ = writeln!(io::stderr(), "{line}");
}

/// Warns about each deprecated name in a scenario. Each warning is printed once per process, because a sweep reads the
/// same file many times.
fn warn_about_deprecated_names(description: &Description) {
    static REPORTED: Mutex<BTreeSet<Rename>> = Mutex::new(BTreeSet::new());

    for rename in description.deprecated_names() {
        if REPORTED.lock().insert(rename) {
            hint(&format!("warning: {rename}"));
        }
    }
}

/// Writes a text file. The error names the file.
fn write(file: &Path, text: &str) -> Result<(), String> {
    std::fs::write(file, text)
        .map_err(|error| format!("{} cannot be written: {error}", file.display()))
}

/// Returns the mutants with this name; `all` stands for all.
fn mutants(name: &str) -> Result<&'static [Mutant], String> {
    if !COMPILED_IN {
        return Err(
            "--mutant needs a build with mutants: run `make mutants`, or \
             `cargo build --release -p covey-lab --features mutants --target-dir target/mutants`"
                .to_owned(),
        );
    }
    let nth = MUTANTS.iter().position(|mutant| mutant.name == name);
    match nth {
        Some(nth) => Ok(&MUTANTS[nth..=nth]),
        None if name == "all" => Ok(MUTANTS),
        None => {
            let names: Vec<_> = MUTANTS.iter().map(|mutant| mutant.name).collect();
            Err(format!(
                "--mutant {name:?} is unknown: use one of {}",
                names.join(", ")
            ))
        }
    }
}

/// Runs a command with a mutant, if one is named.
fn with_mutant<T>(
    name: Option<&str>,
    command: impl FnOnce() -> Result<T, String>,
) -> Result<T, String> {
    match name.map(mutants).transpose()? {
        None => command(),
        Some([mutant]) => mutant.with(command),
        Some(_) => {
            Err("--mutant all is an option of `covey-sim swarm`: name one mutant".to_owned())
        }
    }
}
