//! `covey-sim plan`: finds the fewest workers, or the highest load, at which each method meets the SLO.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Instant;

use clap::{Args, ValueEnum};
use covey_sim::compare::{Goal, Method, size};
use covey_sim::scenario::file::{Description, Scenario};
use parking_lot::Mutex;
use serde_json::json;

use super::question::QuestionArgs;
use super::{exit_code, hint, print};
use crate::report::{Point, of_sizings};

/// Shortest time between two lines of progress in seconds.
const LINE_EVERY_S: u64 = 5;

/// The engine model has no per-request cost in a decode step, so large batches decode faster than on real GPUs.
const TPOT_WARNING: &str = "Warning: plan underestimates the workers needed for a tight limit on the time per output token (TPOT).";

/// Arguments of `covey-sim plan`.
#[derive(Args, Debug)]
#[command(
    after_help = "The table [slo] of the file is the SLO. To start a file: covey-sim run --example > fleet.toml"
)]
pub struct PlanArgs {
    /// Scenario file in TOML
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// What to search for
    #[arg(long, value_name = "WHAT", default_value = "workers")]
    find: Find,
    /// Change only the workers of this group [default: all groups of a model, in the proportions of the file]
    #[arg(long, value_name = "NAME")]
    group: Vec<String>,
    /// First seed [default: that of the file]
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    #[command(flatten)]
    question: QuestionArgs,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Find {
    /// The fewest workers for the load of the file
    Workers,
    /// The highest steady load for the workers of the file
    Load,
}

/// Prints the answer for each method. The exit code is 1 if the first method cannot meet the SLO.
///
/// # Errors
/// If the scenario is invalid, or the report cannot be written.
pub fn plan(args: &PlanArgs) -> Result<ExitCode, String> {
    let (goal, options) = match args.find {
        Find::Workers => (
            Goal::Workers(&args.group),
            args.group
                .iter()
                .map(|it| format!(" --group {it}"))
                .collect(),
        ),
        Find::Load if args.group.is_empty() => (Goal::Load, " --find load".to_owned()),
        Find::Load => return Err("--find load changes no workers; remove --group".to_owned()),
    };
    let all = args.question.read_each(args.seed, |overrides| {
        let read = Description::read(&args.file, overrides).and_then(|it| Ok((it.scenario()?, it)));
        read.map_err(|why| why.to_string())
    })?;

    for (_, (_, description)) in &all {
        super::warn_about_deprecated_names(description);
    }

    // The warning precedes all progress lines. With --json, standard output must contain only the JSON document.
    if args.question.json {
        hint(TPOT_WARNING);
    } else {
        print(&format!("{TPOT_WARNING}\n\n"));
    }

    let (started, progress) = (Instant::now(), Mutex::new((0, 0)));
    let on_run = |method: Method, scenario: &Scenario| {
        let ((runs, due_s), now_s) = (&mut *progress.lock(), started.elapsed().as_secs());
        *runs += 1;
        if now_s >= *due_s {
            *due_s = now_s + LINE_EVERY_S;
            let method = if scenario.methods.contains(&method) {
                method.to_string()
            } else {
                "a first guess".to_owned()
            };
            let (workers, load) = (scenario.plan.workers, scenario.plan.traffic()[0].arrivals);
            hint(&format!(
                "run {runs} after {now_s} s: {method} with {workers} workers and {load}"
            ));
        }
    };
    let (mut points, mut file) = (Vec::new(), String::new());
    for (settings, (scenario, description)) in all {
        points.push(Point {
            settings,
            scenario,
            results: size(&description, goal, &on_run).map_err(|error| error.to_string())?,
        });
        description.text().clone_into(&mut file);
    }
    let seed: String = args
        .seed
        .iter()
        .map(|seed| format!(" --seed {seed}"))
        .collect();
    let command = format!("covey-sim plan {}{options}{seed}", args.file.display());
    let mut report = of_sizings(&points, goal);
    report.warning = Some(TPOT_WARNING);
    args.question.answer(
        &report,
        &points,
        |it| json!({ "methods": it.results }),
        &command,
        &file,
    )?;
    Ok(exit_code(points.iter().any(|it| it.results[0].is_met)))
}
