//! Runs a scenario with every routing method and seed, in parallel. Results do not depend on the execution order.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use rayon::prelude::*;
use serde::Serialize;

use super::CheckResults;
use super::measure::{InvariantError, measure};
use super::results::Results;
use crate::scenario::Method;
use crate::scenario::file::{Expectation, Scenario, Verdict};
use crate::world::World;

/// All results of a scenario.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Comparison {
    /// Results per method, in file order.
    pub methods: Vec<MethodResults>,
    /// Whether the first method meets each expectation.
    pub expectations: Vec<Verdict>,
}

impl Comparison {
    /// Returns the runs whose checks found a violation.
    pub fn failures(&self) -> impl Iterator<Item = Failure<'_>> {
        self.methods.iter().flat_map(|results| {
            results.runs.iter().filter_map(|run| {
                let failure = Failure {
                    method: results.method,
                    seed: run.seed,
                    checks: run.results.checks.as_ref()?,
                };
                (!failure.checks.violations.is_empty()).then_some(failure)
            })
        })
    }

    /// Returns whether all invariants held and all expectations were met.
    #[must_use]
    pub fn has_passed(&self) -> bool {
        self.failures().next().is_none() && self.expectations.iter().all(|verdict| verdict.is_met)
    }
}

/// A run whose checks found a violation.
#[derive(Clone, Copy, Debug)]
pub struct Failure<'a> {
    /// The run's method.
    pub method: Method,
    /// The run's seed.
    pub seed: u64,
    /// The results of the checks, with at least one violation.
    pub checks: &'a CheckResults,
}

/// The runs of one method.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct MethodResults {
    /// The method.
    pub method: Method,
    /// The mean over all runs.
    pub mean: Results,
    /// The individual runs, in seed order.
    pub runs: Vec<SeedResults>,
}

impl MethodResults {
    pub(super) fn new(method: Method, runs: Vec<SeedResults>) -> Self {
        let mean = Results::mean(&runs.iter().map(|run| &run.results).collect::<Vec<_>>());
        Self { method, mean, runs }
    }

    /// Evaluates an expectation for the mean, or for the worst seed if it limits a worst case.
    fn judge(&self, expectation: &Expectation) -> Verdict {
        if !expectation.applies_to_every_seed() {
            return expectation.judge(self.mean.value(expectation));
        }

        let verdicts = self.runs.iter().map(|run| Verdict {
            seed: Some(run.seed),
            ..expectation.judge(run.results.value(expectation))
        });
        let value = |verdict: &Verdict| verdict.result.unwrap_or(f64::INFINITY);
        let worst = verdicts.max_by(|left, right| {
            let by_outcome = right.is_met.cmp(&left.is_met);
            by_outcome.then(value(left).total_cmp(&value(right)))
        });
        worst.expect("a method should have at least one run")
    }
}

/// One run.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct SeedResults {
    /// The run's seed.
    pub seed: u64,
    /// The run's results.
    #[serde(flatten)]
    pub results: Results,
}

/// An invariant violation, together with the method and seed that reproduce it.
#[derive(Debug, thiserror::Error)]
#[error("{method} with seed {seed}: {violation}")]
pub struct RunError {
    pub(super) method: Method,
    pub(super) seed: u64,
    pub(super) violation: InvariantError,
}

/// Runs a scenario with every method and seed, and evaluates its expectations.
///
/// Each run calls `on_tick` with its index every 10 virtual milliseconds. Run 0 uses the first method and seed.
///
/// # Errors
/// Fails if a run without checks notices a violation. With checks, see [`Comparison::failures`].
pub fn compare(
    scenario: &Scenario,
    on_tick: &(dyn Fn(usize, &World) + Sync),
) -> Result<Comparison, RunError> {
    let mut all_runs = run_all(scenario, on_tick).into_iter();
    let mut methods = Vec::new();
    for &method in &scenario.methods {
        let runs = all_runs
            .by_ref()
            .take(scenario.seeds as usize)
            .collect::<Result<_, _>>()?;
        methods.push(MethodResults::new(method, runs));
    }

    let verdicts = scenario
        .expectations
        .iter()
        .map(|expectation| methods[0].judge(expectation));
    Ok(Comparison {
        expectations: verdicts.collect(),
        methods,
    })
}

/// Simulates all runs in parallel. The results are ordered by method, then by seed.
fn run_all(
    scenario: &Scenario,
    on_tick: &(dyn Fn(usize, &World) + Sync),
) -> Vec<Result<SeedResults, RunError>> {
    let seeds = scenario.seeds as usize;

    // Start the slowest runs first, so that no cores sit idle at the end. Runs with a mesh are slow because every
    // gateway applies every other gateway's operations.
    let mut start_order: Vec<usize> = (0..scenario.methods.len() * seeds).collect();
    start_order.sort_by_key(|run| {
        let method = scenario.methods[run / seeds];
        Reverse((method == Method::CoveyEvents, method.has_mesh()))
    });

    // Unlike `into_par_iter`, `par_bridge` starts the items in order.
    let finished = start_order.into_iter().par_bridge().map(|run| {
        let method = scenario.methods[run / seeds];
        let plan = scenario.plan_of(method, (run % seeds) as u64);
        let seed = plan.seed;
        let results = measure(scenario, plan, |world| on_tick(run, world))
            .map(|results| SeedResults { seed, results })
            .map_err(|violation| RunError {
                method,
                seed,
                violation,
            });
        (run, results)
    });
    finished.collect::<BTreeMap<_, _>>().into_values().collect()
}
