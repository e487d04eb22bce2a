//! Benchmarks of the index. `gateway-plugin/docs/index-cost.md` explains each row.
//!
//! All changes pass through a real node and both copies of the read index (`gateway`). A rival implements
//! [`subject::Subject`] and runs the same workload in alternating rounds. Times are reported and never fail a run.
//! Instruction counts do (`costs`).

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
use self::subject::Rival;

/// The allocator of the gateway.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

type Group = fn(&mut Report, Option<Rival>);

const GROUPS: [(&str, Group); 8] = [
    ("lookups", lookups::measure),
    ("writes", writes::measure),
    ("requests", |report, _| requests::measure(report)),
    ("decisions", |report, _| decisions::measure(report)),
    ("peers", |report, _| peers::measure(report)),
    ("curve", |report, _| curve::measure(report)),
    ("memory", memory::measure),
    ("fleet", |report, _| memory::measure_fleet(report)),
];

/// Runs the groups that the command line names, or all of them.
#[must_use]
pub fn main(rival: Option<Rival>) -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let result = match args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["costs"] => costs::check(),
        ["costs", "--write", ref reason @ ..] => costs::write(&reason.join(" ")),
        ["curve", "--trace", path] => curve::compare(path),
        // The program starts itself for measurements that need a separate process.
        ["--count", case] => costs::run(case),
        ["--resident", case] => memory::run(case, rival),
        ref groups => measure(groups, rival),
    };
    result
        .inspect_err(|error| eprintln!("error: {error}"))
        .map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

fn measure(groups: &[&str], rival: Option<Rival>) -> Result<(), String> {
    let names = GROUPS.map(|(name, _)| name);
    if let Some(unknown) = groups.iter().find(|group| !names.contains(group)) {
        return Err(format!(
            "there is no group {unknown:?}: choose from {}",
            names.join(", ")
        ));
    }
    let mut report = Report::new(rival.map(|rival| rival.name));
    for (_, measure) in GROUPS
        .iter()
        .filter(|(name, _)| groups.is_empty() || groups.contains(name))
    {
        measure(&mut report, rival);
    }
    report.write()
}
