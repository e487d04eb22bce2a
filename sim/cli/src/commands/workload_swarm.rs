//! `covey-sim swarm --workloads` searches for traffic on which a baseline does better than Covey.
//!
//! Each seed generates a fleet and a workload, and a [`RandomComparison`] holds every method's results. A *loss*
//! is a comparison in which Covey does clearly worse. The command also checks invariant I13: using KV
//! events must not lower the mean cache hit rate by more than 1%.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Instant;

use anyhow::{Context as _, Result, bail};
use covey_simulator::check::swarm::Batch;
use covey_simulator::compare::{Method, RandomComparison, compare_random_scenario};
use rayon::prelude::*;

use super::{exit_code, print, print_json};

/// I13 is about a mean, so it is only enforced for at least this many seeds.
const SIGNIFICANT_SEEDS: usize = 20;
/// How many seeds the summary lists as the worst for throughput, and for tail latency.
const WORST_SEEDS: usize = 3;

/// Runs the seeds in parallel, and saves each loss in `folder`. The exit code is 1 if Covey loses or I13 is violated.
pub(super) fn run(
    batch: &Batch,
    methods: &[Method],
    folder: &Path,
    is_json: bool,
) -> Result<ExitCode> {
    if methods.iter().all(|method| *method == Method::Covey) {
        bail!("--compare names only covey itself; add another method, such as no-admission");
    }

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
            .map(|seed| run_seed(seed, methods, folder, is_json))
            .collect::<Result<Vec<_>>>()
    })?;
    comparisons.sort_by_key(|comparison| comparison.seed);

    let losses = comparisons
        .iter()
        .filter_map(RandomComparison::loss)
        .count();
    if is_json {
        print_json(&comparisons);
    } else {
        print(&summarize(&comparisons, losses));
    }

    let upholds_i13 =
        RandomComparison::events_ratio(&comparisons).is_none_or(|(_, is_upheld)| is_upheld);
    let passed = losses == 0 && (upholds_i13 || comparisons.len() < SIGNIFICANT_SEEDS);
    Ok(exit_code(passed))
}

/// Runs one seed and prints its outcome. If Covey loses, the scenario is saved in `folder`.
fn run_seed(
    seed: u64,
    methods: &[Method],
    folder: &Path,
    is_json: bool,
) -> Result<RandomComparison> {
    let comparison = compare_random_scenario(seed, methods).with_context(|| {
        format!("cannot run seed {seed}; see its scenario with --print-scenario {seed}")
    })?;

    let mut text = describe(&comparison) + "\n";
    if let Some(loss) = comparison.loss() {
        let file = save_loss(&comparison, &loss, folder)?;
        let _ = writeln!(
            text,
            "  LOSS: {loss}\n  repeat: covey-sim run {} --set seed={} --set seeds={}",
            file.display(),
            seed + 1,
            RandomComparison::RERUNS
        );
    }

    // With --json, standard output must contain only the JSON document.
    if is_json {
        eprint!("{text}");
    } else {
        print(&text);
    }
    Ok(comparison)
}

/// Describes a seed's scenario, and compares Covey with the first baseline, in one line.
fn describe(comparison: &RandomComparison) -> String {
    let mut line = format!(
        "seed {} ({:.0} % load",
        comparison.seed,
        comparison.load * 100.0
    );
    for feature in &comparison.features {
        let _ = write!(line, ", {feature}");
    }
    line += ")";

    let standings = comparison.standings();
    if let Some((method, baseline)) = standings.baselines.first() {
        let _ = match standings.throughput_ratio() {
            Some(ratio) => write!(line, ": throughput {ratio:.3}x {method}"),
            None => write!(line, ": no throughput with {method}"),
        };
        let _ = write!(
            line,
            ", tasks {:.0} vs {:.0}, goodput {:.0} % vs {:.0} %",
            standings.covey.tasks_finished,
            baseline.tasks_finished,
            standings.covey.goodput_ratio.unwrap_or_default() * 100.0,
            baseline.goodput_ratio.unwrap_or_default() * 100.0
        );
    }

    if let Some(tail) = comparison.tail_latency() {
        let _ = write!(
            line,
            ", p99 TTFT {:.2} s vs {:.2} s with {}",
            tail.covey_s, tail.baseline_s, tail.baseline
        );
    }

    if comparison.reruns.is_some() {
        let _ = write!(line, " (mean of {} reruns)", RandomComparison::RERUNS);
    }
    line
}

/// Formats the totals, the effect of KV events, and the worst seeds for throughput and for tail latency.
fn summarize(comparisons: &[RandomComparison], losses: usize) -> String {
    let mut text = format!("{} seeds, {losses} lost.\n", comparisons.len());
    if let Some((ratio, _)) = RandomComparison::events_ratio(comparisons) {
        let _ = writeln!(
            text,
            "With KV events, the mean cache hit rate is {ratio:.3} times as high (I13: at least 0.99)."
        );
    }

    text += &list_worst("Lowest relative throughput", comparisons, |comparison| {
        comparison.standings().throughput_ratio()
    });
    text += &list_worst(
        "Highest relative p99 TTFT below capacity",
        comparisons,
        |comparison| Some(-comparison.tail_latency()?.share_of_limit()),
    );
    text
}

/// Lists the seeds with the lowest `score` under a heading. Seeds without a score are left out.
fn list_worst(
    heading: &str,
    comparisons: &[RandomComparison],
    score: impl Fn(&RandomComparison) -> Option<f64>,
) -> String {
    let mut ranked: Vec<_> = comparisons
        .iter()
        .filter_map(|comparison| Some((score(comparison)?, comparison)))
        .collect();
    ranked.sort_by(|(left, _), (right, _)| left.total_cmp(right));

    if ranked.is_empty() {
        return String::new();
    }

    let mut text = format!("{heading}:\n");
    for (_, comparison) in ranked.iter().take(WORST_SEEDS) {
        let _ = writeln!(text, "  {}", describe(comparison));
    }
    text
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
