//! Commands of the simulator: run one plan, run many seeds, shrink a failing plan, run the scenarios.
//!
//! Exit codes: 0 no violation, 1 a violation or an unusable file. Not here: the execution (`world`, `swarm`, `shrink`, `scenarios`).

mod failure;
pub mod history;
mod plan_args;
mod run;
mod scenarios;
pub mod serve;
mod shrink;
mod swarm;
mod units;

use std::io::{self, Write as _};
use std::path::Path;

use covey_crdt::mutant::{COMPILED_IN, Mutant};

pub use plan_args::{HistoryArgs, PlanArgs, Regression};
pub use run::{RunArgs, run};
pub use scenarios::{ScenariosArgs, scenarios};
pub use shrink::{ShrinkArgs, shrink};
pub use swarm::{SwarmArgs, swarm};

/// Prints a text. A closed pipe is not an error.
fn print(text: &str) {
    let _ = io::stdout().write_all(text.as_bytes());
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
             `cargo build --release -p covey-sim --features mutants --target-dir target/mutants`"
                .to_owned(),
        );
    }
    let nth = Mutant::ALL.iter().position(|mutant| mutant.name() == name);
    match nth {
        Some(nth) => Ok(&Mutant::ALL[nth..=nth]),
        None if name == "all" => Ok(Mutant::ALL),
        None => {
            let names: Vec<_> = Mutant::ALL.iter().map(|mutant| mutant.name()).collect();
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
