//! `covey-sim swarm` tests the mesh protocol under random faults. Each seed generates a different scenario, in which
//! the protocol's invariants are checked.
//!
//! Two mechanisms verify the test itself. *Coverage counters* record whether rare situations actually occurred.
//! *Mutants* are deliberately planted bugs, each of which must cause a violation for some seed.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::ops::Range;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::Result;
use clap::Args;
use covey_simulator::compare::{RandomScenario, Twin};
use covey_simulator::scenario::file::quantity::duration;
use covey_simulator::search::mutant_search::{HEADER, MutantSearch, search_all};
use covey_simulator::search::swarm::{
    Batch, DETERMINISM_CHECK_INTERVAL, Report, run_traced, swarm_by,
};
use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;

use super::units::parse_seeds;
use super::{exit_code, find_mutants, print, print_json, with_mutant, workload_swarm};

/// The maximum number of failed seeds that the summary describes.
const FAILURES_SHOWN_MAX: usize = 10;
/// The limits on convergence times are statistical, so they only apply to at least this many seeds.
const SIGNIFICANT_SEEDS: u64 = 300;
const DEFAULT_FAULT_SEEDS: Range<u64> = 0..300;
const DEFAULT_WORKLOAD_SEEDS: Range<u64> = 0..20;

/// Arguments for `covey-sim swarm`.
#[derive(Args, Debug)]
pub struct SwarmArgs {
    /// Seed range `FROM..TO`, excluding TO [default: 0..300; none with --mutant]
    #[arg(long, value_parser = parse_seeds)]
    seeds: Option<Range<u64>>,
    /// Number of threads, from 1 to 256
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u16).range(1..=256))]
    jobs: u16,
    /// Stop starting new seeds after this much wall-clock time, for example 60s [default: run all]
    #[arg(long, value_name = "TIME", value_parser = duration)]
    time: Option<Duration>,
    /// Print the result as JSON
    #[arg(long)]
    json: bool,
    /// List how often each rare situation occurred, and fail if one never did; needs several hundred seeds or more
    #[arg(long, conflicts_with_all = ["mutant", "workloads"])]
    check_coverage: bool,
    /// Inject a known bug (or `all`, one at a time) and print a seed that detects it, or run --workloads with it; needs
    /// a build with `--features mutants`
    #[arg(long, value_name = "NAME")]
    mutant: Option<String>,
    /// Generate random fleets and traffic, and compare what the clients get with twin runs [default seeds: 0..20]
    #[arg(long)]
    workloads: bool,
    /// With --workloads, the folder for saving scenarios in which Covey loses
    #[arg(
        long,
        value_name = "FOLDER",
        default_value = "losses",
        requires = "workloads"
    )]
    save: PathBuf,
    /// With --workloads, the comma-separated twins to compare Covey with: one-gateway, no-fault, separate-zones,
    /// chance, or a routing method [default: one-gateway, least-connections, no-fault, separate-zones]
    #[arg(
        long,
        value_name = "TWINS",
        value_delimiter = ',',
        requires = "workloads"
    )]
    compare: Option<Vec<Twin>>,
    /// With --workloads, run the twins of this scenario file instead of seeds
    #[arg(long, value_name = "FILE", requires = "workloads", conflicts_with_all = ["seeds", "print_scenario"])]
    scenario: Option<PathBuf>,
    /// With --workloads, print this seed's scenario file instead of running seeds
    #[arg(long, value_name = "SEED", requires = "workloads", conflicts_with_all = ["seeds", "json"])]
    print_scenario: Option<u64>,
}

/// The output of `--json`.
#[derive(Serialize)]
struct SwarmJson<'a> {
    seeds: u64,
    failures: Vec<FailureJson<'a>>,
    events_per_second_per_core: u64,
    ops_per_seed_median: u64,
    convergence_ms: BTreeMap<String, u64>,
    counters_missing: Vec<&'a str>,
    mutants: &'a [MutantSearch],
}

/// A failed seed, and the first invariant that it violated.
#[derive(Serialize)]
struct FailureJson<'a> {
    seed: u64,
    invariant: &'a str,
}

/// Runs the seeds and prints the result. The exit code is 1 if a check fails or a mutant goes undetected.
///
/// # Errors
/// Fails if the requested mutant is not in this build, or if `--workloads` cannot save a scenario.
pub fn swarm(args: &SwarmArgs) -> Result<ExitCode> {
    if args.workloads {
        let twins = args.compare.as_deref().unwrap_or(&Twin::DEFAULTS);
        let mutant = args.mutant.as_deref();
        if let Some(file) = &args.scenario {
            return with_mutant(mutant, || workload_swarm::run_file(file, twins, args.json));
        }
        if let Some(seed) = args.print_scenario {
            print(&RandomScenario::from_seed(seed, twins)?.toml);
            return Ok(ExitCode::SUCCESS);
        }

        let seeds = args.seeds.clone().unwrap_or(DEFAULT_WORKLOAD_SEEDS);
        return workload_swarm::run(&batch(args, seeds), twins, mutant, &args.save, args.json);
    }

    let searches = search_mutants(args)?;

    let seeds = match &args.seeds {
        Some(seeds) => seeds.clone(),
        None if args.mutant.is_some() => 0..0,
        None => DEFAULT_FAULT_SEEDS,
    };
    let requested_seeds = seeds.end - seeds.start;
    let report = run_with_progress(args, seeds);
    let missing_counters = if requested_seeds > 0 {
        report.counters_missing()
    } else {
        Vec::new()
    };

    if args.json {
        print_json(&to_json(&report, &missing_counters, &searches));
    } else if requested_seeds > 0 {
        if args.check_coverage {
            print(&describe_coverage(&report, &missing_counters));
        }
        print(&summarize(&report, requested_seeds));
    }

    let is_significant = report.seeds >= SIGNIFICANT_SEEDS;
    let lacks_coverage = args.check_coverage && !missing_counters.is_empty();
    let converges_slowly = is_significant && !report.convergence.exceeded().is_empty();
    let mutants_detected = searches.iter().all(|search| search.invariant.is_some());

    let passed =
        report.failures.is_empty() && !lacks_coverage && !converges_slowly && mutants_detected;
    Ok(exit_code(passed))
}

/// Searches for a seed that detects each mutant selected by `--mutant`. In text mode, prints each result as it arrives.
fn search_mutants(args: &SwarmArgs) -> Result<Vec<MutantSearch>> {
    let Some(name) = &args.mutant else {
        return Ok(Vec::new());
    };
    let mutants = find_mutants(name)?;

    if !args.json {
        print(HEADER);
    }
    Ok(search_all(mutants, usize::from(args.jobs), |search| {
        if !args.json {
            print(&format!("{search}\n"));
        }
    }))
}

/// Configures a batch of seeds. The `--time` limit counts from this call.
fn batch(args: &SwarmArgs, seeds: Range<u64>) -> Batch {
    Batch {
        seeds,
        jobs: usize::from(args.jobs),
        until: args.time.map(|time| Instant::now() + time),
        determinism_check_interval: DETERMINISM_CHECK_INTERVAL,
    }
}

/// Runs the seeds in parallel, with a progress bar that also counts the failures so far.
fn run_with_progress(args: &SwarmArgs, seeds: Range<u64>) -> Report {
    let style =
        ProgressStyle::with_template("{bar:30} {pos}/{len} seeds, {per_sec}, {eta} left {msg}")
            .expect("the progress bar template should be valid");
    let bar = ProgressBar::new(seeds.end - seeds.start).with_style(style);

    let failures = AtomicU64::new(0);
    let report = swarm_by(&batch(args, seeds), &run_traced, |_, has_failed| {
        if has_failed {
            let count = failures.fetch_add(1, Ordering::Relaxed) + 1;
            bar.set_message(format!("{count} failed"));
        }
        bar.inc(1);
    });

    bar.finish_and_clear();
    report
}

/// Formats the totals and the convergence times, followed by any failures.
fn summarize(report: &Report, requested_seeds: u64) -> String {
    let mut text = format!(
        "{} seeds, {} failed; {} ran twice to check determinism\n",
        report.seeds,
        report.failures.len(),
        report.determinism_checks
    );
    if report.seeds < requested_seeds {
        let _ = writeln!(
            text,
            "stopped by --time: {} of {requested_seeds} seeds ran",
            report.seeds
        );
    }

    let _ = writeln!(text, "{}", report.convergence);
    if report.seeds >= SIGNIFICANT_SEEDS {
        for exceeded in report.convergence.exceeded() {
            let _ = writeln!(text, "SLOW CONVERGENCE: {exceeded}");
        }
    }

    text + &describe_failures(report)
}

/// Describes the first failed seeds, with the commands to investigate them, and lists the others.
fn describe_failures(report: &Report) -> String {
    let mut text = String::new();
    for (seed, violations) in report.failures.iter().take(FAILURES_SHOWN_MAX) {
        let first = violations
            .first()
            .map(|violation| format!("{}: {}", violation.invariant, violation.message));
        let _ = writeln!(
            text,
            "\nseed {seed}: VIOLATION {}",
            first.unwrap_or_default()
        );
        let _ = writeln!(text, "  replay: covey-sim run --seed {seed}");
        let _ = writeln!(
            text,
            "  shrink: covey-sim shrink --seed {seed} --save seed-{seed}.toml"
        );
        let _ = writeln!(text, "  watch:  covey-sim run --seed {seed} --watch");
    }

    let others: Vec<_> = report
        .failures
        .keys()
        .skip(FAILURES_SHOWN_MAX)
        .map(u64::to_string)
        .collect();
    if !others.is_empty() {
        let _ = writeln!(text, "\nother failed seeds: {}", others.join(", "));
    }
    text
}

/// Shows how much was tested: events handled by the protocol core, replicated updates (ops), and rare situations.
fn describe_coverage(report: &Report, missing_counters: &[&str]) -> String {
    let mut text = format!(
        "{} core events, {:.0} per second of CPU time\n",
        report.events,
        report.events_per_cpu_s()
    );
    let total_ops: u64 = report.ops.values().sum();
    let median_ops = report.ops_per_seed_median();
    let _ = writeln!(text, "{total_ops} ops, median {median_ops} per seed");

    for (counter, count) in &report.coverage_counters {
        let _ = writeln!(text, "  {counter:<24} {count}");
    }
    if !missing_counters.is_empty() {
        let _ = writeln!(
            text,
            "MISSING COVERAGE: no seed reached {}; try more seeds",
            missing_counters.join(", ")
        );
    }
    text
}

/// Collects the results for `--json`.
fn to_json<'a>(
    report: &'a Report,
    missing_counters: &[&'a str],
    mutants: &'a [MutantSearch],
) -> SwarmJson<'a> {
    let mut failures = Vec::new();
    for (&seed, violations) in &report.failures {
        let invariant = violations.first().map_or("", |first| first.invariant);
        failures.push(FailureJson { seed, invariant });
    }

    SwarmJson {
        seeds: report.seeds,
        failures,
        events_per_second_per_core: report.events_per_cpu_s() as u64,
        ops_per_seed_median: report.ops_per_seed_median(),
        convergence_ms: report.convergence.summary_ms(),
        counters_missing: missing_counters.to_vec(),
        mutants,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_failed_seed_is_named_and_the_first_ones_come_with_commands() {
        let report = Report {
            seeds: 12,
            failures: (40..52).map(|seed| (seed, Vec::new())).collect(),
            ..Report::default()
        };
        let text = summarize(&report, 12);

        for part in [
            "run --seed 40\n",
            "shrink --seed 40",
            "run --seed 40 --watch",
            "other failed seeds: 50, 51",
        ] {
            assert!(text.contains(part), "{text}");
        }
    }
}
