//! `covey-sim swarm --workloads` searches for scenarios in which Covey's clients fare worse than those of a twin run.
//!
//! A *loss* is a [`TwinRun`] in which Covey does clearly worse. If the twins include KV events, the command also checks
//! invariant I13: using them must not lower the mean cache hit rate by more than 1%.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Instant;

use anyhow::{Context as _, Result, bail};
use covey_simulator::compare::{Gap, RandomScenario, Twin, TwinRun};
use covey_simulator::scenario::file::{Description, Overrides};
use covey_simulator::search::swarm::Batch;
use rayon::prelude::*;
use serde::Serialize;

use super::{exit_code, print, print_json, with_mutant};

/// I13 is about a mean, so it is only enforced for at least this many seeds.
const SIGNIFICANT_SEEDS: usize = 20;
/// How many losses the summary lists.
const WORST_SEEDS: usize = 3;

/// The twin runs of one seed.
#[derive(Serialize)]
struct SeedResults {
    #[serde(flatten)]
    drawn: RandomScenario,
    twins: Vec<TwinRun>,
}

impl SeedResults {
    fn worst_loss(&self) -> Option<&Gap> {
        let losses = self.twins.iter().filter_map(TwinRun::loss);
        losses.max_by(|left, right| left.by_severity(right))
    }
}

/// Runs the seeds in parallel, and saves each loss in `folder`. The exit code is 1 if Covey loses or I13 is violated.
pub(super) fn run(
    batch: &Batch,
    twins: &[Twin],
    mutant: Option<&str>,
    folder: &Path,
    is_json: bool,
) -> Result<ExitCode> {
    let threads = rayon::ThreadPoolBuilder::new()
        .num_threads(batch.jobs)
        .build()
        .context("cannot start threads")?;
    let seeds = batch
        .seeds
        .clone()
        .take_while(|_| batch.until.is_none_or(|deadline| Instant::now() < deadline));

    let mut results = threads.install(|| {
        seeds
            .par_bridge()
            .map(|seed| with_mutant(mutant, || run_seed(seed, twins, folder, is_json)))
            .collect::<Result<Vec<_>>>()
    })?;
    results.sort_by_key(|results| results.drawn.seed);

    let events_ratio = TwinRun::events_ratio(results.iter().flat_map(|results| &results.twins));
    if is_json {
        print_json(&results);
    } else {
        print(&summarize(&results, events_ratio.map(|(ratio, _)| ratio)));
    }

    let has_lost = results.iter().any(|results| results.worst_loss().is_some());
    let upholds_i13 = events_ratio.is_none_or(|(_, is_upheld)| is_upheld);
    Ok(exit_code(
        !has_lost && (upholds_i13 || results.len() < SIGNIFICANT_SEEDS),
    ))
}

/// Runs the twins of a scenario file. The exit code is 1 if Covey loses.
pub(super) fn run_file(file: &Path, twins: &[Twin], is_json: bool) -> Result<ExitCode> {
    let scenario = Description::read(file, Overrides::default())?.scenario()?;
    let twin_runs = TwinRun::all(&scenario, twins)?;
    if twin_runs.iter().all(|run| run.gaps.is_empty()) {
        bail!(
            "{} has nothing to compare: every twin needs clients, one-gateway needs several gateways without zones, separate-zones needs a zone that meets its SLO alone, and no-fault needs a fault and traffic that outlasts it",
            file.display()
        );
    }

    if is_json {
        print_json(&twin_runs);
    } else {
        print(&describe(&twin_runs));
    }
    Ok(exit_code(twin_runs.iter().all(|run| run.loss().is_none())))
}

/// Runs one seed and prints its outcome. If Covey loses, the scenario is saved in `folder`.
fn run_seed(seed: u64, twins: &[Twin], folder: &Path, is_json: bool) -> Result<SeedResults> {
    let context =
        || format!("cannot run seed {seed}; see its scenario with --print-scenario {seed}");
    let drawn = RandomScenario::from_seed(seed, twins).with_context(context)?;
    let twins = TwinRun::all(&drawn.scenario(), twins).with_context(context)?;
    let results = SeedResults { drawn, twins };

    let load = results
        .drawn
        .load
        .map(|load| format!("{:.0} % load", load * 100.0));
    let mut features: Vec<&str> = load.as_deref().into_iter().collect();
    features.extend(&results.drawn.features);
    let mut text = format!("seed {seed} ({})\n", features.join(", "));
    text += &describe(&results.twins);

    if let Some(loss) = results.worst_loss() {
        let file = save_loss(&results.drawn, loss, folder)?;
        let _ = writeln!(
            text,
            "  repeat: covey-sim swarm --workloads --scenario {} --compare {}",
            file.display(),
            if loss.is_after_faults {
                Twin::NoFault
            } else {
                loss.twin
            }
        );
    }

    // With --json, standard output must contain only the JSON document.
    if is_json {
        eprint!("{text}");
    } else {
        print(&text);
    }
    Ok(results)
}

/// Gives one line to each twin, with the measure in which Covey did worst.
fn describe(twin_runs: &[TwinRun]) -> String {
    let mut text = String::new();
    for run in twin_runs {
        let Some(gap) = run.gaps.first() else {
            let _ = writeln!(text, "  nothing to compare with {}", run.twin);
            continue;
        };

        let verdict = if gap.is_loss() { "LOSS" } else { "ok" };
        let _ = write!(text, "  {verdict:<4}  {gap}");
        if run.is_rerun {
            let _ = write!(text, " (mean of {} reruns)", TwinRun::RERUNS);
        }
        text.push('\n');
    }
    text
}

/// Formats the totals, the effect of KV events, and the worst losses.
fn summarize(results: &[SeedResults], events_ratio: Option<f64>) -> String {
    let mut losses: Vec<_> = results
        .iter()
        .filter_map(|results| Some((results.drawn.seed, results.worst_loss()?)))
        .collect();
    losses.sort_by(|(_, left), (_, right)| right.by_severity(left));

    let mut text = format!("{} seeds, {} lost.\n", results.len(), losses.len());
    for (seed, loss) in losses.iter().take(WORST_SEEDS) {
        let _ = writeln!(text, "  seed {seed}: {loss}");
    }
    if let Some(ratio) = events_ratio {
        let _ = writeln!(
            text,
            "With KV events, the mean cache hit rate is {ratio:.3} times as high (I13: at least 0.99)."
        );
    }
    text
}

/// Writes a scenario file, with the loss described in a comment, and returns its path.
fn save_loss(drawn: &RandomScenario, loss: &Gap, folder: &Path) -> Result<PathBuf> {
    let file = folder.join(format!("workload-{}.toml", drawn.seed));
    let toml = format!("# Covey had {loss}.\n{}", drawn.toml);

    if let Err(error) = std::fs::create_dir_all(folder).and_then(|()| std::fs::write(&file, toml)) {
        bail!(
            "cannot write {}: {error}; choose another folder with --save",
            file.display()
        );
    }
    Ok(file)
}
