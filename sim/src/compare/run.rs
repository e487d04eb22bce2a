//! [`compare`]: runs a scenario with each method and seed, in parallel. The order of the runs does not change a result.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use rayon::prelude::*;
use serde::Serialize;

use super::Method;
use super::measure::measure;
use super::results::Results;
use crate::scenario::file::{Scenario, Verdict};
use crate::world::World;

/// All results of a scenario.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Comparison {
    /// The methods in the order of the file.
    pub methods: Vec<MethodResults>,
    /// The expectations, for the mean of the first method.
    pub expectations: Vec<Verdict>,
}

/// The runs of one method.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct MethodResults {
    /// The method.
    pub method: Method,
    /// Means of its runs.
    pub mean: Results,
    /// Its runs in the order of their seeds.
    pub runs: Vec<SeedResults>,
}

impl MethodResults {
    pub(super) fn new(method: Method, runs: Vec<SeedResults>) -> Self {
        let mean = Results::mean(&runs.iter().map(|run| &run.results).collect::<Vec<_>>());
        Self { method, mean, runs }
    }
}

/// One run.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct SeedResults {
    /// Its seed.
    pub seed: u64,
    /// Its results.
    #[serde(flatten)]
    pub results: Results,
}

/// Runs a scenario. `on_tick` sees each run every 10 virtual milliseconds, with its number. Run 0 has the first method
/// and seed.
///
/// # Errors
/// If a run has ended early because of a bug in Covey or in the simulator.
pub fn compare(
    scenario: &Scenario,
    on_tick: &(dyn Fn(usize, &World) + Sync),
) -> Result<Comparison, String> {
    let mut runs = run_all(scenario, on_tick).into_iter();
    let mut methods = Vec::new();
    for method in scenario.methods.iter().copied() {
        let runs: Vec<SeedResults> = runs
            .by_ref()
            .take(scenario.seeds as usize)
            .collect::<Result<_, _>>()?;
        methods.push(MethodResults::new(method, runs));
    }
    let expectations = scenario.expectations.iter().map(|expectation| {
        let result = methods[0].mean.value(expectation.metric, expectation.unit);
        expectation.judge(result)
    });
    Ok(Comparison {
        expectations: expectations.collect(),
        methods,
    })
}

/// Returns the runs by method, and then by seed.
fn run_all(
    scenario: &Scenario,
    on_tick: &(dyn Fn(usize, &World) + Sync),
) -> Vec<Result<SeedResults, String>> {
    let seeds = scenario.seeds as usize;
    let method_of = |run: usize| scenario.methods[run / seeds];
    let mut order: Vec<usize> = (0..scenario.methods.len() * seeds).collect();
    // With a mesh, each gateway applies the ops of all others. If these runs started last, the other cores would be
    // idle at the end.
    order.sort_by_key(|run| {
        Reverse((
            method_of(*run) == Method::MeshEvents,
            method_of(*run).has_mesh(),
        ))
    });
    // Unlike a parallel iterator of the list, the bridge starts the runs in this order.
    let done = order.into_iter().par_bridge().map(|run| {
        let plan = scenario.plan_of(method_of(run), (run % seeds) as u64);
        let seed = plan.seed;
        let results = measure(scenario, plan, |world| on_tick(run, world))
            .map(|results| SeedResults { seed, results })
            .map_err(|why| format!("{} with seed {seed}: {why}", method_of(run)));
        (run, results)
    });
    done.collect::<BTreeMap<_, _>>().into_values().collect()
}
