//! `covey-sim swarm`: runs many seeds and prints the result as text or JSON.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::ops::Range;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;

use super::units::seeds;
use super::{exit_code, mutants, print, print_json, workload_swarm};
use covey_sim::check::invariants::Violation;
use covey_sim::check::mutant_search::{HEADER, MutantSearch, search_all};
use covey_sim::check::swarm::{Batch, Report, TWICE_EVERY, run_traced, swarm_by};
use covey_sim::scenario::file::quantity::duration;

/// Smallest batch that must contain every required coverage counter, and whose convergence times have limits.
const SIGNIFICANT_SEEDS: u64 = 300;

/// Arguments of `covey-sim swarm`.
#[derive(Args, Debug)]
pub struct SwarmArgs {
    /// Seeds `FROM..TO` (TO not included) [default: 0..300; none with --mutant]
    #[arg(long, value_parser = seeds)]
    seeds: Option<Range<u64>>,
    /// Threads, 1 to 256
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u16).range(1..=256))]
    jobs: u16,
    /// Start no seed after this real time, for example 60s [default: run all]
    #[arg(long, value_name = "TIME", value_parser = duration)]
    time: Option<Duration>,
    /// Print the result as JSON
    #[arg(long)]
    json: bool,
    /// Add a known bug (or `all`, one after the other) and print a seed that finds it; needs a build with
    /// `--features mutants`
    #[arg(long, value_name = "NAME")]
    mutant: Option<String>,
    /// Instead of faults, draw fleets, traffic and loads, and compare Covey with simple methods [default seeds: 0..20]
    #[arg(long, conflicts_with = "mutant")]
    workloads: bool,
    /// With --workloads: the folder in which each loss is saved as a scenario file
    #[arg(
        long,
        value_name = "FOLDER",
        default_value = "losses",
        requires = "workloads"
    )]
    save: PathBuf,
}

#[derive(Serialize)]
struct Json<'a> {
    seeds: u64,
    failures: Vec<FailureJson<'a>>,
    events_per_second_per_core: u64,
    ops_per_seed_median: u64,
    convergence_ms: BTreeMap<String, u64>,
    counters_missing: Vec<&'a str>,
    mutants: &'a [MutantSearch],
}

#[derive(Serialize)]
struct FailureJson<'a> {
    seed: u64,
    invariant: &'a str,
}

/// Runs many seeds and prints the result.
///
/// # Errors
/// If the build has no mutants, or a loss cannot be saved.
pub fn swarm(args: &SwarmArgs) -> Result<ExitCode, String> {
    if args.workloads {
        return workload_swarm::run(
            &batch(args, args.seeds.clone().unwrap_or(0..20)),
            &args.save,
            args.json,
        );
    }
    let print_text = |text: &str| {
        if !args.json {
            print(text);
        }
    };
    let mutants = match &args.mutant {
        Some(name) => {
            let mutants = mutants(name)?;
            print_text(HEADER);
            search_all(mutants, usize::from(args.jobs), |search| {
                print_text(&format!("{search}\n"))
            })
        }
        None => Vec::new(),
    };
    let seeds = args
        .seeds
        .clone()
        .unwrap_or(if args.mutant.is_some() { 0..0 } else { 0..300 });
    let requested = seeds.end - seeds.start;
    let report = run_with_bar(args, seeds);
    let missing = if requested > 0 {
        report.counters_missing()
    } else {
        Vec::new()
    };
    if requested > 0 {
        print_text(&text(&report, requested, &missing));
    }
    if args.json {
        print_json(&json(&report, &missing, &mutants));
    }
    let needs_coverage = report.seeds >= SIGNIFICANT_SEEDS && report.seeds == requested;
    let is_sound = report.failures.is_empty()
        && (missing.is_empty() || !needs_coverage)
        && (report.seeds < SIGNIFICANT_SEEDS || report.convergence.exceeded().is_empty())
        && mutants.iter().all(|search| search.invariant.is_some());
    Ok(exit_code(is_sound))
}

fn batch(args: &SwarmArgs, seeds: Range<u64>) -> Batch {
    Batch {
        seeds,
        jobs: usize::from(args.jobs),
        until: args.time.map(|time| Instant::now() + time),
        twice_every: TWICE_EVERY,
    }
}

fn run_with_bar(args: &SwarmArgs, seeds: Range<u64>) -> Report {
    let bar = ProgressBar::new(seeds.end - seeds.start);
    let style =
        ProgressStyle::with_template("{bar:30} {pos}/{len} seeds, {per_sec}, {eta} left {msg}");
    bar.set_style(style.expect("a valid template"));
    let failed = AtomicU64::new(0);
    let report = swarm_by(&batch(args, seeds), &run_traced, |_, has_failed| {
        if has_failed {
            bar.set_message(format!(
                "{} failed",
                failed.fetch_add(1, Ordering::Relaxed) + 1
            ));
        }
        bar.inc(1);
    });
    bar.finish_and_clear();
    report
}

fn text(report: &Report, requested: u64, missing: &[&str]) -> String {
    let mut text = String::new();
    let _ = writeln!(
        text,
        "{} seeds, {} failed; {} ran twice",
        report.seeds,
        report.failures.len(),
        report.twice
    );
    if report.seeds < requested {
        let _ = writeln!(
            text,
            "stopped by --time: {} of {requested} seeds ran",
            report.seeds
        );
    }
    let ops: u64 = report.ops.values().sum();
    let _ = writeln!(
        text,
        "{} core events, {:.0} per second of CPU time",
        report.events,
        report.events_per_cpu_s()
    );
    let _ = writeln!(
        text,
        "{ops} ops, {} in the median seed",
        report.ops_per_seed_median()
    );
    let _ = writeln!(text, "{}", report.convergence);
    if report.seeds >= SIGNIFICANT_SEEDS {
        for exceeded in report.convergence.exceeded() {
            let _ = writeln!(text, "SLOW CONVERGENCE: {exceeded}");
        }
    }
    for (counter, count) in &report.coverage_counters {
        let _ = writeln!(text, "  {counter:<24} {count}");
    }
    if !missing.is_empty() {
        let _ = writeln!(text, "missing coverage counters: {}", missing.join(", "));
    }
    for (seed, violations) in &report.failures {
        let first = violations
            .first()
            .map(|first| format!("{}: {}", first.invariant, first.what));
        let _ = writeln!(text, "VIOLATION {}", first.unwrap_or_default());
        let _ = writeln!(text, "  repeat: covey-sim run --seed {seed}");
    }
    text
}

fn json<'a>(report: &'a Report, missing: &[&'a str], mutants: &'a [MutantSearch]) -> Json<'a> {
    let failure = |(seed, violations): (&u64, &'a Vec<Violation>)| FailureJson {
        seed: *seed,
        invariant: violations.first().map_or("", |first| first.invariant),
    };
    Json {
        seeds: report.seeds,
        failures: report.failures.iter().map(failure).collect(),
        events_per_second_per_core: report.events_per_cpu_s() as u64,
        ops_per_seed_median: report.ops_per_seed_median(),
        convergence_ms: report.convergence.summary_ms(),
        counters_missing: missing.to_vec(),
        mutants,
    }
}
