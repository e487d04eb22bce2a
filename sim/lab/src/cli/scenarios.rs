//! `covey-sim scenarios`: runs the scenarios and prints their results.
//!
//! The scenarios are in [`covey_sim::scenario::presets`].

use std::fmt::Write as _;
use std::process::ExitCode;

use clap::Args;
use rustix::time::{ClockId, clock_gettime};

use super::progress::Progress;
use super::{exit_code, print, print_json};
use covey_sim::check::run::{CheckedRun, Results};
use covey_sim::scenario::Plan;
use covey_sim::scenario::file::describe_verdicts;
use covey_sim::scenario::presets::{Preset, SCENARIOS, SMALL, find};

/// Arguments of `covey-sim scenarios`.
#[derive(Args, Debug)]
pub struct ScenariosArgs {
    /// Run only these scenarios, comma-separated [default: all at full size]
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    only: Vec<String>,
    /// Run all scenarios at a reduced size
    #[arg(long, conflicts_with = "only")]
    small: bool,
    /// Print the results as JSON
    #[arg(long)]
    json: bool,
}

/// Resources that a scenario used. They depend on the machine.
struct Resources {
    cpu_s: f64,
    memory_mib: Option<f64>,
}

/// Runs the scenarios and prints their results. The exit code is 1 if an invariant or an expectation fails.
///
/// # Errors
/// If a scenario does not exist.
pub fn scenarios(args: &ScenariosArgs) -> Result<ExitCode, String> {
    let (mut is_sound, mut all) = (true, Vec::new());
    for preset in selected(args)? {
        let checked = CheckedRun::from(preset.scenario());
        let before_s = cpu_s();
        let progress = Progress::new(1, checked.plan.faults_ms);
        let (_, results) = checked.run(preset.name, None, None, |second| {
            progress.advance(0, second * 1_000)
        });
        drop(progress);
        let resources = Resources {
            cpu_s: cpu_s() - before_s,
            memory_mib: peak_memory_mib(),
        };
        let verdicts = checked.judge(&results);
        is_sound &= results.violations.is_empty() && verdicts.iter().all(|it| it.is_met);
        if !args.json {
            print(&text(preset, &checked.plan, &results, &resources));
            for sentence in describe_verdicts(&checked.expectations, &verdicts) {
                print(&format!("  {sentence}\n"));
            }
        }
        all.push(results);
    }
    if args.json {
        print_json(&all);
    }
    Ok(exit_code(is_sound))
}

fn selected(args: &ScenariosArgs) -> Result<Vec<&'static Preset>, String> {
    if args.only.is_empty() {
        return Ok(if args.small { SMALL } else { SCENARIOS }.iter().collect());
    }
    args.only
        .iter()
        .map(|name| find(name).map_err(|error| error.to_string()))
        .collect()
}

fn text(preset: &Preset, plan: &Plan, results: &Results, resources: &Resources) -> String {
    let mut text = format!("{}: {}\n", preset.name, preset.description());
    let mut row = |name: &str, value: String| _ = writeln!(text, "  {name:<34} {value}");
    let per_gateway = plan.nodes as f64 * results.seconds.max(1.0);
    row("virtual duration", format!("{:.0} s", results.seconds));
    row(
        "ops written / applied at peers",
        format!("{} / {}", results.ops, results.applied),
    );
    row(
        "diverged holders, missing ops",
        format!("{}, {}", results.diverged_holders, results.missing_ops),
    );
    let heal = results
        .heal_ms
        .map_or_else(|| "not equal".to_owned(), |ms| format!("{ms} ms"));
    row(
        "equal after the last fault",
        format!(
            "{heal}, {} frames, {} bytes",
            results.heal_frames, results.heal_bytes
        ),
    );
    row(
        "slowest start of a gateway",
        format!("{} ms", results.ready_ms),
    );
    row(
        "p99 delay above the link delay",
        format!("{} ms", results.delay_p99_ms),
    );
    row(
        "replica IDs in a vector, rejected ops",
        format!("{}, {}", results.replica_ids, results.rejected),
    );
    let repair = &results.repair;
    let each = results
        .bytes_per_segment()
        .map_or_else(String::new, |bytes| {
            format!(", {bytes:.1} bytes per segment")
        });
    row(
        "repair sessions",
        format!(
            "{}, {} missing segments{each}",
            repair.sessions, repair.segments
        ),
    );
    let traffic = results.bytes as f64 / per_gateway / 1e3;
    row(
        "traffic per gateway",
        format!(
            "{traffic:.1} kB/s, {:.0} frames/s",
            results.frames as f64 / per_gateway
        ),
    );
    let per_op = resources.cpu_s * 1e6 / results.applied.max(1) as f64;
    row(
        "CPU time",
        format!("{:.1} s, {per_op:.1} µs per applied op", resources.cpu_s),
    );
    if let Some(mib) = resources.memory_mib {
        row(
            "peak memory of the simulation",
            format!("{mib:.0} MiB, {:.1} per gateway", mib / plan.nodes as f64),
        );
    }
    for violation in &results.violations {
        let _ = writeln!(text, "  VIOLATION {violation}");
    }
    text
}

/// Returns the CPU time of this process in seconds.
fn cpu_s() -> f64 {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

/// Returns the peak memory of this process. Scenarios that run before increase it.
fn peak_memory_mib() -> Option<f64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmHWM:"))?;
    line.trim()
        .strip_suffix(" kB")?
        .trim()
        .parse::<f64>()
        .ok()
        .map(|kib| kib / 1_024.0)
}
