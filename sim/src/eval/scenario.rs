//! A scenario: one arm on one workload, with one run for each seed.
//!
//! Not here: the selection of scenarios (`run`, `suite`), their report (`report`).

use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};

use indicatif::ProgressBar;

use super::arms::{Arm, Fault, Setting};
use super::fleet::FleetConfig;
use super::generate::{Shape, sessions};
use super::play::play;
use super::results::{Interval, Results};
use super::trace::{Request, spread};

/// Source of the requests of a scenario.
#[derive(Clone, Debug)]
pub(super) enum Workload {
    Trace(Vec<Request>),
    Sessions {
        shape: Shape,
        per_s: f64,
        seconds: f64,
    },
}

/// One arm on one workload.
#[derive(Clone, Debug)]
pub(super) struct Scenario<'a> {
    /// Name of the workload. Only scenarios with equal names are compared.
    pub(super) name: String,
    pub(super) workload: &'a Workload,
    pub(super) arm: Arm,
    pub(super) fleet: FleetConfig,
    pub(super) gateways: usize,
    pub(super) fault: Option<Fault>,
    /// Results of the runs, in the order of the seeds.
    pub(super) runs: Vec<Results>,
}

impl Scenario<'_> {
    fn play(&self, seed: u64) -> Results {
        let trace = match self.workload {
            Workload::Trace(trace) => {
                let mut trace = trace.clone();
                spread(&mut trace, seed);
                trace
            }
            Workload::Sessions {
                shape,
                per_s,
                seconds,
            } => sessions(shape, *per_s, *seconds, self.fleet.block_tokens, seed),
        };
        play(
            self.arm,
            &trace,
            self.fleet,
            &Setting {
                seed,
                gateways: self.gateways,
                fault: self.fault,
            },
        )
    }

    /// Returns the mean of a result.
    pub(super) fn mean(&self, metric: impl Fn(&Results) -> f64) -> Interval {
        Interval::of(&self.runs.iter().map(metric).collect::<Vec<_>>())
    }
}

/// Runs all scenarios with all seeds in parallel and stores the results.
pub(super) fn run_all(scenarios: &mut [Scenario<'_>], seeds: Range<u64>) {
    let seeds: Vec<u64> = seeds.collect();
    let jobs = scenarios.len() * seeds.len();
    let bar = ProgressBar::new(jobs as u64).with_prefix("runs");
    bar.tick();
    let (next, results) = (
        AtomicUsize::new(0),
        Mutex::new(vec![Results::default(); jobs]),
    );
    let take = || Some(next.fetch_add(1, Ordering::Relaxed)).filter(|job| *job < jobs);
    let work = || {
        while let Some(job) = take() {
            let played = scenarios[job / seeds.len()].play(seeds[job % seeds.len()]);
            results.lock().unwrap_or_else(PoisonError::into_inner)[job] = played;
            bar.inc(1);
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(work);
        }
    });
    bar.finish_and_clear();
    let results = results.into_inner().unwrap_or_else(PoisonError::into_inner);
    scenarios
        .iter_mut()
        .zip(results.chunks(seeds.len()))
        .for_each(|(scenario, runs)| scenario.runs = runs.to_vec());
}
