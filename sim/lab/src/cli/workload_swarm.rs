//! `covey-sim swarm --workloads`: searches for traffic with which a simple method beats Covey.

use std::path::Path;
use std::process::ExitCode;
use std::time::Instant;

use covey_sim::check::swarm::Batch;
use covey_sim::compare::{Contest, contest};
use rayon::prelude::*;

use super::{exit_code, print, print_json};

/// Fewest seeds whose mean decides I13.
const SIGNIFICANT_SEEDS: usize = 20;

/// Runs the seeds, prints a line for each, and saves each loss in `folder`.
pub(super) fn run(batch: &Batch, folder: &Path, is_json: bool) -> Result<ExitCode, String> {
    let run_seed = |seed| {
        let contest = contest(seed).map_err(|error| error.to_string())?;
        let line = format!(
            "seed {seed}, {:.0} % of the capacity: {}\n",
            contest.load * 100.0,
            conclude(&contest, folder)?
        );
        if is_json {
            eprint!("{line}")
        } else {
            print(&line)
        }
        Ok::<_, String>(contest)
    };
    let seeds = batch
        .seeds
        .clone()
        .take_while(|_| batch.until.is_none_or(|until| Instant::now() < until));
    let threads = rayon::ThreadPoolBuilder::new()
        .num_threads(batch.jobs)
        .build()
        .map_err(|why| format!("cannot start threads: {why}"))?;
    let mut all: Vec<_> =
        threads.install(|| seeds.par_bridge().map(run_seed).collect::<Result<_, _>>())?;
    all.sort_by_key(|it| it.seed);
    let (losses, (ratio, upholds_i13)) = (
        all.iter().filter_map(Contest::loss).count(),
        Contest::events_ratio(&all),
    );
    if is_json {
        print_json(&all);
    } else {
        print(&format!(
            "{} seeds, {losses} lost. With KV events, the mean cache hit rate is {ratio:.3} times as high (I13: at least 0.99).\n",
            all.len()
        ));
    }
    Ok(exit_code(
        losses == 0 && (upholds_i13 || all.len() < SIGNIFICANT_SEEDS),
    ))
}

/// Describes the result of a seed, and saves it if it is a loss.
fn conclude(contest: &Contest, folder: &Path) -> Result<String, String> {
    let Some(loss) = contest.loss() else {
        let ((best, goodput), own) = (
            contest.best_simple(),
            contest.covey.goodput_ratio.unwrap_or_default(),
        );
        return Ok(format!(
            "goodput {:.1} %, and {:.1} % with {best}",
            own * 100.0,
            goodput * 100.0
        ));
    };
    let file = folder.join(format!("workload-{}.toml", contest.seed));
    let saved = std::fs::create_dir_all(folder)
        .and_then(|()| std::fs::write(&file, format!("# Covey had {loss}.\n{}", contest.scenario)));
    saved.map_err(|why| {
        format!(
            "cannot write {}: {why}; name another folder with --save",
            file.display()
        )
    })?;
    Ok(format!(
        "LOSS: {loss}\n  repeat: covey-sim run {}",
        file.display()
    ))
}
