//! `covey-sim swarm --workloads` searches for traffic on which a simple baseline routes better than Covey.
//!
//! Each seed generates a fleet and a workload, and a [`RandomComparison`] holds every method's results. A *loss*
//! is a comparison in which Covey does clearly worse. The command also checks invariant I13: using KV
//! events must not lower the mean cache hit rate by more than 1%.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Instant;

use anyhow::{Context as _, Result, bail};
use covey_sim::check::swarm::Batch;
use covey_sim::compare::{RandomComparison, compare_random_scenario};
use rayon::prelude::*;

use super::{exit_code, print, print_json};

/// I13 is about a mean, so it is only enforced for at least this many seeds.
const SIGNIFICANT_SEEDS: usize = 20;

/// Runs the seeds in parallel, and saves each loss in `folder`. The exit code is 1 if Covey loses or I13 is violated.
pub(super) fn run(batch: &Batch, folder: &Path, is_json: bool) -> Result<ExitCode> {
    let threads = rayon::ThreadPoolBuilder::new()
        .num_threads(batch.jobs)
        .build()
        .context("cannot start threads")?;
    let seeds = batch
        .seeds
        .clone()
        .take_while(|_| batch.until.is_none_or(|deadline| Instant::now() < deadline));

    let mut comparisons = threads.install(|| {
        seeds
            .par_bridge()
            .map(|seed| run_seed(seed, folder, is_json))
            .collect::<Result<Vec<_>>>()
    })?;
    comparisons.sort_by_key(|comparison| comparison.seed);

    let losses = comparisons
        .iter()
        .filter_map(RandomComparison::loss)
        .count();
    let (hit_rate_ratio, upholds_i13) = RandomComparison::events_ratio(&comparisons);
    if is_json {
        print_json(&comparisons);
    } else {
        print(&format!(
            "{} seeds, {losses} lost. With KV events, the mean cache hit rate is {hit_rate_ratio:.3} times as high \
             (I13: at least 0.99).\n",
            comparisons.len()
        ));
    }

    let passed = losses == 0 && (upholds_i13 || comparisons.len() < SIGNIFICANT_SEEDS);
    Ok(exit_code(passed))
}

/// Runs one seed and prints its outcome. If Covey loses, the scenario is saved in `folder`.
fn run_seed(seed: u64, folder: &Path, is_json: bool) -> Result<RandomComparison> {
    let comparison = compare_random_scenario(seed)?;

    let outcome = if let Some(loss) = comparison.loss() {
        let file = save_loss(&comparison, &loss, folder)?;
        format!("LOSS: {loss}\n  repeat: covey-sim run {}", file.display())
    } else {
        let covey_goodput = comparison.covey.goodput_ratio.unwrap_or_default();
        let (baseline, baseline_goodput) = comparison.best_simple();
        format!(
            "goodput {:.1} %, and {:.1} % with {baseline}",
            covey_goodput * 100.0,
            baseline_goodput * 100.0
        )
    };

    // With --json, standard output must contain only the JSON document.
    let load_percent = comparison.load * 100.0;
    let line = format!("seed {seed}, {load_percent:.0} % of capacity: {outcome}\n");
    if is_json {
        eprint!("{line}");
    } else {
        print(&line);
    }
    Ok(comparison)
}

/// Writes the comparison's scenario file, with the loss described in a comment, and returns its path.
fn save_loss(comparison: &RandomComparison, loss: &str, folder: &Path) -> Result<PathBuf> {
    let file = folder.join(format!("workload-{}.toml", comparison.seed));
    let toml = format!("# Covey had {loss}.\n{}", comparison.scenario);

    if let Err(error) = std::fs::create_dir_all(folder).and_then(|()| std::fs::write(&file, toml)) {
        bail!(
            "cannot write {}: {error}; choose another folder with --save",
            file.display()
        );
    }
    Ok(file)
}
