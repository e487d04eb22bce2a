//! Microbenchmarks for Covey's prefix index and router. `benches/README.md` explains the results.
//!
//! Updates take the production path through a mesh node and the read index (see [`gateway`]). A baseline index can
//! implement [`subject::Subject`] to run the same workload in interleaved rounds.
//!
//! Timings are noisy, so they are only reported. CI checks instruction counts instead, with the `costs` command.

#![expect(clippy::print_stdout, reason = "the results are the output")]

mod admissions;
mod costs;
mod curve;
mod decisions;
pub mod gateway;
mod lookups;
mod memory;
mod peers;
pub mod prompt;
mod report;
mod requests;
pub mod subject;
pub mod timing;
pub mod workload;
mod writes;

use std::process::ExitCode;

use self::report::Report;
use self::subject::Baseline;

/// Use the same allocator as the gateway.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// A set of benchmarks that can be selected on the command line.
type Group = fn(&Report, Option<Baseline>);

const GROUPS: [(&str, Group); 4] = [
    ("lookups", lookups::measure),
    ("writes", writes::measure),
    ("memory", memory::measure),
    ("fleet", |report, _| memory::measure_fleet(report)),
];

/// Runs the command given on the command line. Without arguments, runs every benchmark group.
#[must_use]
pub fn main(baseline: Option<Baseline>) -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();

    let result = match args.as_slice() {
        ["costs"] => costs::check(),
        ["costs", "--write", reason @ ..] => costs::write(&reason.join(" ")),
        // Internal commands: the program re-executes itself for measurements that need a separate process.
        ["--count", case] => costs::run(case),
        ["--resident", case] => memory::run(case, baseline),
        groups => run_groups(groups, baseline),
    };

    if let Err(error) = result {
        eprintln!("error: {error:#}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

/// Runs the selected groups, or all of them if the selection is empty.
fn run_groups(selected: &[&str], baseline: Option<Baseline>) -> anyhow::Result<()> {
    let names = GROUPS.map(|(name, _)| name);
    if let Some(unknown) = selected.iter().find(|name| !names.contains(name)) {
        anyhow::bail!(
            "unknown group {unknown:?}: choose from {}",
            names.join(", ")
        );
    }

    let report = Report::new(baseline.map(|baseline| baseline.name));
    for (name, measure) in GROUPS {
        if selected.is_empty() || selected.contains(&name) {
            measure(&report, baseline);
        }
    }
    Ok(())
}
