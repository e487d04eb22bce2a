//! `covey-sim eval`: runs the selected scenarios and prints their results. The exit code is 1 if a result of a suite is outside of its limits.

use std::io::Write as _;
use std::process::ExitCode;

use clap::ValueEnum as _;
use serde_json::json;

use super::args::EvalArgs;
use super::arms::Arm;
use super::fleet::FleetConfig;
use super::generate::Shape;
use super::report::{scenario_json, table};
use super::scenario::{Scenario, Workload, run_all};
use super::suite::Suite;
use super::trace::{copied, read};

/// Rate of generated sessions per worker, and the time in which they start, in seconds.
const SESSIONS_PER_WORKER_S: f64 = 1.2;
const SESSIONS_S: f64 = 60.0;

/// Runs the scenarios and prints a table.
///
/// # Errors
/// If the trace cannot be read or the JSON file cannot be written.
pub fn run(args: &EvalArgs) -> Result<ExitCode, String> {
    let (text, missed, scenarios) = if args.suite.is_some() {
        let suite = Suite::new(args.quick);
        let mut scenarios = suite.scenarios();
        run_all(&mut scenarios, args.seed..args.seed + 1);
        let missed = suite.missed(&scenarios);
        (
            table(&scenarios) + &suite.text(&scenarios, &missed),
            missed,
            scenarios
                .iter()
                .map(|scenario| scenario_json(&scenarios, scenario))
                .collect::<Vec<_>>(),
        )
    } else {
        let (name, workload) = workload(args)?;
        let mut scenarios = scenarios(args, &name, &workload);
        run_all(&mut scenarios, args.seed..args.seed + args.seeds);
        (
            table(&scenarios),
            Vec::new(),
            scenarios
                .iter()
                .map(|scenario| scenario_json(&scenarios, scenario))
                .collect(),
        )
    };
    std::io::stdout()
        .write_all(text.as_bytes())
        .map_err(|error| format!("the report cannot be written: {error}"))?;
    if let Some(file) = &args.json {
        let json = json!({ "suite": args.suite, "quick": args.quick, "scenarios": scenarios, "missed": missed });
        std::fs::write(file, format!("{json:#}\n"))
            .map_err(|error| format!("{} cannot be written: {error}", file.display()))?;
    }
    Ok(if missed.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// Returns the workload and its name.
fn workload(args: &EvalArgs) -> Result<(String, Workload), String> {
    let Some(path) = &args.trace else {
        let per_s = SESSIONS_PER_WORKER_S * f64::from(args.workers);
        let seconds = args.seconds.map_or(SESSIONS_S, f64::from);
        return Ok((
            "generated agents".to_owned(),
            Workload::Sessions {
                shape: Shape::AGENTIC,
                per_s,
                seconds,
            },
        ));
    };
    let (mut trace, skipped) = read(path)?;
    if skipped > 0 {
        eprintln!("{skipped} requests without blocks were skipped");
    }
    if let Some(seconds) = args.seconds {
        trace.retain(|request| request.at_us < u64::from(seconds) * 1_000_000);
    }
    let name = path
        .file_name()
        .map_or_else(String::new, |name| name.to_string_lossy().into_owned());
    let name = name.split('.').next().unwrap_or_default().to_owned();
    Ok((name, Workload::Trace(copied(&trace, args.copies))))
}

/// Returns one scenario for each arm.
fn scenarios<'a>(args: &EvalArgs, name: &str, workload: &'a Workload) -> Vec<Scenario<'a>> {
    let fleet = FleetConfig {
        workers: args.workers as usize,
        cache_tokens: args.cache_tokens,
        prefill_tokens_per_s: args.prefill_tokens_per_s,
        block_tokens: if args.trace.is_some() {
            args.block_tokens
        } else {
            64
        },
    };
    let arms = if args.arms.is_empty() {
        Arm::value_variants()
    } else {
        &args.arms[..]
    };
    let scenario = |arm: &Arm| Scenario {
        name: name.to_owned(),
        workload,
        arm: *arm,
        fleet,
        gateways: args.gateways as usize,
        fault: None,
        runs: Vec::new(),
    };
    arms.iter().map(scenario).collect()
}
