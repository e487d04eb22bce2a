//! `covey-sim scenarios` runs the [built-in scenarios](covey_simulator::scenario::presets), which stress the mesh protocol.
//!
//! Each run checks the protocol's invariants and the scenario's expectations, and reports what replication cost. In
//! the output, an *op* is a replicated update, a *holder* is the replicated record of one worker cache, a *segment* is
//! a run of blocks in such a record, and a *repair session* is an anti-entropy exchange between two gateways.

use std::fmt::Write as _;
use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use covey_simulator::compare::{CheckResults, Comparison, MeshResults, compare};
use covey_simulator::scenario::Plan;
use covey_simulator::scenario::file::{Scenario, describe_verdicts};
use covey_simulator::scenario::presets::{Preset, SCENARIOS, find};
use rustix::time::{ClockId, clock_gettime};
use serde::Serialize;

use super::progress::Progress;
use super::{exit_code, print, print_json};
use crate::report::time;

/// Arguments for `covey-sim scenarios`.
#[derive(Args, Debug)]
pub struct ScenariosArgs {
    /// Run only these scenarios, comma-separated [default: all at full size]
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    only: Vec<String>,
    /// Print the results as JSON
    #[arg(long)]
    json: bool,
}

/// One scenario's entry in the output.
#[derive(Serialize)]
struct Entry {
    name: &'static str,
    /// Virtual seconds between the start and the end of the last fault.
    seconds: f64,
    #[serde(flatten)]
    checks: CheckResults,
    /// `None` if a violation ended the run early.
    mesh: Option<MeshResults>,
}

/// The resources needed to simulate a scenario. Unlike the other results, these depend on the machine.
struct Resources {
    cpu_s: f64,
    memory_mib: Option<f64>,
}

/// Runs the scenarios and prints their results. The exit code is 1 if an invariant or an expectation fails.
///
/// # Errors
/// Fails if `--only` contains an unknown scenario.
pub fn scenarios(args: &ScenariosArgs) -> Result<ExitCode> {
    let mut passed = true;
    let mut all_results = Vec::new();

    for preset in select_presets(args)? {
        let scenario = preset.scenario();
        let (mut comparison, resources) = run_measured(&scenario)?;
        passed &= comparison.has_passed();

        let run = comparison.methods.remove(0).mean;
        let results = Entry {
            name: preset.name,
            seconds: scenario.plan.faults_ms as f64 / 1e3,
            checks: run.checks.expect("a protocol test should have checks"),
            mesh: run.mesh,
        };
        if !args.json {
            print(&to_text(preset, &scenario.plan, &results, &resources));
            for sentence in describe_verdicts(&scenario.expectations, &comparison.expectations) {
                print(&format!("  {sentence}\n"));
            }
        }
        all_results.push(results);
    }

    if args.json {
        print_json(&all_results);
    }
    Ok(exit_code(passed))
}

/// Returns the scenarios selected by `--only`, or all full-size scenarios by default.
fn select_presets(args: &ScenariosArgs) -> Result<Vec<&'static Preset>> {
    if args.only.is_empty() {
        return Ok(SCENARIOS.iter().collect());
    }
    args.only.iter().map(|name| Ok(find(name)?)).collect()
}

/// Runs a scenario with a progress bar, and measures its CPU time and memory.
fn run_measured(scenario: &Scenario) -> Result<(Comparison, Resources)> {
    let cpu_before_s = process_cpu_s();
    let progress = Progress::new(1, scenario.plan.faults_ms);
    let comparison = compare(scenario, &|run, world| {
        progress.advance(run, world.now_us() / 1_000)
    })?;
    drop(progress);

    let resources = Resources {
        cpu_s: process_cpu_s() - cpu_before_s,
        memory_mib: peak_memory_mib(),
    };
    Ok((comparison, resources))
}

/// Formats one scenario's results as a two-column table, followed by any invariant violations.
fn to_text(preset: &Preset, plan: &Plan, results: &Entry, resources: &Resources) -> String {
    let mut text = format!("{}: {}\n", preset.name, preset.description());

    let mut rows = replication_rows(results);
    rows.extend(cost_rows(plan.nodes, results, resources));
    for (label, value) in rows {
        let _ = writeln!(text, "  {label:<34} {value}");
    }

    for violation in &results.checks.violations {
        let _ = writeln!(
            text,
            "  VIOLATION {}: {}",
            violation.invariant, violation.message
        );
    }
    text
}

/// Returns (label, value) rows that show how completely and how quickly updates reached all gateways.
fn replication_rows(results: &Entry) -> Vec<(&'static str, String)> {
    let checks = &results.checks;
    let repair = checks.replication.repair;
    let mesh = results.mesh.as_ref();
    let time_or_never = |seconds: Option<f64>| seconds.map_or_else(|| "never".to_owned(), time);

    let recovery = format!(
        "{}, {:.0} bytes",
        time_or_never(mesh.and_then(|mesh| mesh.converge_s)),
        mesh.map_or(0.0, |mesh| mesh.heal_bytes)
    );

    let mut repairs = format!("{}, {} missing segments", repair.sessions, repair.segments);
    if repair.segments > 0 {
        let bytes = repair.bytes as f64 / repair.segments as f64;
        repairs += &format!(", {bytes:.1} bytes per segment");
    }

    vec![
        ("virtual duration", format!("{:.0} s", results.seconds)),
        (
            "ops written / applied at peers",
            format!("{} / {}", checks.ops, checks.replication.applied),
        ),
        (
            "diverged holders, missing ops",
            format!("{}, {}", checks.diverged_holders, checks.missing_ops),
        ),
        ("in sync after the last fault", recovery),
        (
            "slowest gateway startup",
            format!("{} ms", checks.replication.ready_ms),
        ),
        (
            "p99 propagation delay",
            time_or_never(mesh.and_then(|mesh| mesh.whole.propagation_p99_s)),
        ),
        (
            "version vector size, rejected ops",
            format!("{}, {}", checks.replica_ids, checks.replication.rejected),
        ),
        ("repair sessions", repairs),
    ]
}

/// Returns (label, value) rows for network traffic, CPU time and memory.
fn cost_rows(
    gateways: usize,
    results: &Entry,
    resources: &Resources,
) -> Vec<(&'static str, String)> {
    let checks = &results.checks;
    let gateway_seconds = gateways as f64 * results.seconds.max(1.0);
    let kb_per_s = results
        .mesh
        .as_ref()
        .map_or(0.0, |mesh| mesh.whole.bytes_per_s / 1e3);
    let frames_per_s = checks.frames as f64 / gateway_seconds;
    let traffic = format!("{kb_per_s:.1} kB/s, {frames_per_s:.0} frames/s");

    let us_per_op = resources.cpu_s * 1e6 / checks.replication.applied.max(1) as f64;
    let cpu = format!("{:.1} s, {us_per_op:.1} µs per applied op", resources.cpu_s);

    let mut rows = vec![("traffic per gateway", traffic), ("CPU time", cpu)];
    if let Some(mib) = resources.memory_mib {
        let memory = format!("{mib:.0} MiB, {:.1} per gateway", mib / gateways as f64);
        rows.push(("peak simulator memory", memory));
    }
    rows
}

/// Returns the CPU time that this process has used, in seconds.
fn process_cpu_s() -> f64 {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

/// Returns this process's peak resident memory on Linux. The peak may stem from an earlier scenario.
fn peak_memory_mib() -> Option<f64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let value = status
        .lines()
        .find_map(|line| line.strip_prefix("VmHWM:"))?;
    let kib: f64 = value.trim().strip_suffix(" kB")?.trim().parse().ok()?;
    Some(kib / 1_024.0)
}
