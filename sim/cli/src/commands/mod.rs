//! The `covey-sim` commands for running scenarios, sizing fleets, playing recordings and testing the mesh protocol.
//!
//! Results go to standard output, as text or (with `--json`) as JSON. Progress and hints go to standard error.
//!
//! Several commands accept a *mutant*: a deliberately planted bug, which verifies that the invariant checks detect it.

mod args;
mod calibrate;
mod checked;
mod dispatch;
mod failure;
pub mod history;
mod memory;
mod plan;
mod play;
mod progress;
mod run;
mod scenario_args;
mod scenarios;
mod send;
mod shrink;
mod swarm;
mod sweep_args;
mod timeline;
mod units;
mod workload_swarm;

use std::io::{self, Write as _};
use std::path::Path;

use anyhow::{Context as _, Result, bail};
use covey_command_line::{COULD_NOT_RUN, exit_code};
use covey_simulator::search::mutant::{COMPILED_IN, MUTANTS, Mutant};
use covey_status::text::escape;
use serde::Serialize;
use serde_json::{Value, json};

use crate::report::VERSION;

pub use args::{Cli, Command, Live};
pub use calibrate::{CalibrateArgs, calibrate};
pub use dispatch::main;
pub use plan::{PlanArgs, plan};
pub use play::{PlayArgs, play};
pub use run::{RunArgs, run};
pub use scenarios::{ScenariosArgs, scenarios};
pub use send::{SendArgs, send};
pub use shrink::{ShrinkArgs, shrink};
pub use swarm::{SwarmArgs, swarm};

/// Writes to standard output, ignoring a closed pipe. Any other error, such as a full disk, exits with code 2, so that
/// scripts do not continue with partial results.
fn print(text: &str) {
    if let Err(error) = io::stdout().write_all(escape_lines(text).as_bytes())
        && error.kind() != io::ErrorKind::BrokenPipe
    {
        print_stderr(&format!("covey-sim: cannot write the output: {error}"));
        std::process::exit(COULD_NOT_RUN.into());
    }
}

/// Prints an object, or a list of objects, and adds the simulator's version to each.
fn print_json(results: &impl Serialize) {
    let mut document = json!(results);
    let objects = if let Value::Array(objects) = &mut document {
        &mut objects[..]
    } else {
        std::slice::from_mut(&mut document)
    };
    for object in objects.iter_mut().filter_map(Value::as_object_mut) {
        object.insert("version".to_owned(), VERSION.into());
    }
    print(&format!("{document:#}\n"));
}

/// Output can quote files and their names, whose control characters must not reach the terminal.
fn escape_lines(text: &str) -> String {
    text.split('\n').map(escape).collect::<Vec<_>>().join("\n")
}

/// Prints a line to standard error, ignoring write errors.
fn print_stderr(line: &str) {
    let _ = writeln!(io::stderr(), "{}", escape_lines(line));
}

/// Writes a text file, and includes its path in any error.
fn write_file(path: &Path, text: &str) -> Result<()> {
    std::fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
}

/// Resolves the value of `--mutant`, which is either one mutant's name or `all`.
fn find_mutants(name: &str) -> Result<&'static [Mutant]> {
    if !COMPILED_IN {
        bail!(
            "--mutant needs a build with mutants: run `make mutants`, or \
             `cargo build --release -p covey-simulator-cli --features mutants --target-dir target/mutants`"
        );
    }

    if let Some(mutant) = MUTANTS.iter().find(|mutant| mutant.name == name) {
        return Ok(std::slice::from_ref(mutant));
    }
    if name == "all" {
        return Ok(MUTANTS);
    }

    let names: Vec<_> = MUTANTS.iter().map(|mutant| mutant.name).collect();
    bail!(
        "--mutant {name:?} is unknown: use one of {}",
        names.join(", ")
    )
}

/// Runs a command, with the given mutant enabled if there is one.
fn with_mutant<T>(name: Option<&str>, command: impl FnOnce() -> Result<T>) -> Result<T> {
    let Some(name) = name else {
        return command();
    };
    let [mutant] = find_mutants(name)? else {
        bail!("--mutant all only works with `covey-sim swarm`: specify a single mutant");
    };
    mutant.with(command)
}
