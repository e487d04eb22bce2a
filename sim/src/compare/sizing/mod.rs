//! Capacity planning: finds the fewest workers, or the highest load, at which each routing method meets the SLO.
//!
//! Each quantity to search for is a [`Dimension`]: either the load, or the size of one *pool* (the workers that serve a
//! model). Its candidate values are numbered as *levels*, where a higher level makes the SLO easier to meet. Pools
//! barely affect each other, so one simulation tests a level for every pool simultaneously.
//!
//! A search with one seed finds the approximate threshold, and a search with all seeds refines it.
//!
//! The *goodput ratio* is the fraction of requests that meet the SLO.

mod sensitivity;
mod variation;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use rayon::prelude::*;
use serde::Serialize;

use super::measure::{InvariantError, Run, measure, run_options};
use super::results::{Results, WorkloadResults};
use super::run::{MethodResults, SeedResults};
use super::search::Search;
use super::statistics::{deviation, mean};
use crate::scenario::Method;
use crate::scenario::file::{Description, FileError, Scenario, WORKERS_MAX};
use crate::workload::Traffic;

pub use sensitivity::{Capacity, ErrorRange, Outcome, Sensitivity, add_sensitivity};
pub use variation::CACHE_REDUCTION_PERCENT;
use variation::Variation;

/// The ratio between adjacent load levels.
const LOAD_STEP: f64 = 1.01;
/// Load levels from 100 times the configured load down to a hundredth of it.
const LOAD_LEVELS: RangeInclusive<i64> = -463..=463;
/// A pool can grow to this multiple of its configured size.
const GROWTH_MAX: usize = 8;
/// A small pool can grow to this size regardless of [`GROWTH_MAX`].
const SMALL_POOL_WORKERS_MAX: usize = 128;
/// A fleet must exceed the SLO target by this many standard deviations, so that the result holds for other seeds.
const MARGIN_DEVIATIONS: f64 = 2.0;
/// The expected relative error when a search starts from the configured value.
const CONFIGURED_GUESS_ERROR: f64 = 0.2;
/// The expected relative error when a search starts from a baseline's result.
const BASELINE_GUESS_ERROR: f64 = 0.04;

/// What to search for.
#[derive(Clone, Copy, Debug)]
pub enum Goal<'a> {
    /// The fewest workers. Only the named groups are resized, or all groups if the list is empty.
    Workers(&'a [String]),
    /// The highest load.
    Load,
}

/// How reliably a fleet meets the SLO.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum SloVerdict {
    /// The fleet misses the SLO with every seed.
    Misses,
    /// The outcome depends on the seed.
    Borderline,
    /// The fleet meets the SLO reliably.
    Meets,
}

/// The search result for one method.
#[derive(Clone, Debug, Serialize)]
pub struct Sizing {
    /// Whether the SLO is met. If not, the other fields describe the largest fleet or the lowest load that was tried.
    pub is_met: bool,
    /// Total number of workers.
    pub workers: usize,
    /// Number of GPUs by type. Empty unless every worker's GPUs are known.
    pub gpus: BTreeMap<String, usize>,
    /// The load as a multiple of the configured load.
    pub load: f64,
    /// The best fit that any pool reaches with one worker fewer. `None` in a load search, or if no pool can shrink.
    pub one_fewer: Option<SloVerdict>,
    /// The sizes or loads that were tried, in ascending order.
    pub trials: Vec<Trial>,
    /// How much the result depends on the engine model. Empty until [`add_sensitivity`] is called.
    #[serde(flatten)]
    pub sensitivity: Sensitivity,
    /// The runs at the final size and load.
    #[serde(flatten)]
    pub results: MethodResults,
    /// The scenario with the final size and load.
    #[serde(skip)]
    pub scenario: Scenario,
    /// The final level of each dimension.
    #[serde(skip)]
    levels: Vec<i64>,
}

impl Sizing {
    /// Returns the fleet and load that the search found, or `None` if the SLO cannot be met.
    #[must_use]
    pub fn capacity(&self) -> Option<Capacity> {
        self.is_met.then(|| Capacity {
            workers: self.workers,
            gpus: self.gpus.clone(),
            load: self.load,
            throughput_per_s: self.results.mean.whole.throughput_per_s.unwrap_or_default(),
        })
    }
}

/// A pool size or load that the search tried.
#[derive(Clone, Debug, Serialize)]
pub struct Trial {
    /// The pool's model. Only set if several pools are sized.
    pub model: Option<String>,
    /// The number of workers in the resized groups, or the load multiplier.
    pub value: f64,
    /// The lowest goodput ratio in any workload and period, averaged over the seeds. Aborted runs count as 0.
    pub goodput_ratio_min: f64,
    /// Whether the search settled on this size or load.
    pub is_answer: bool,
}

/// Why a capacity search failed. Except for [`Self::Invariant`], the user must correct the scenario or the goal.
#[derive(Debug, thiserror::Error)]
pub enum SizingError {
    /// The scenario file is invalid.
    #[error(transparent)]
    File(#[from] FileError),
    /// The scenario checks invariants instead of measuring requests.
    #[error("a file with `protocol_test = true` measures no requests; remove that key")]
    ProtocolTest,
    /// The goal refers to a group that does not exist, is empty, or receives no requests.
    #[error("--group {0}: expected the `name` of a [[group]] that has workers and a workload")]
    UnusableGroup(String),
    /// The scenario becomes invalid at a size or load that the search tried.
    #[error("with {workers} workers and {load:.2} times the load: {error}")]
    Resized {
        /// Total number of workers.
        workers: usize,
        /// The load multiplier.
        load: f64,
        /// The validation error.
        error: FileError,
    },
    /// The measurement window contains no requests.
    #[error(
        "no request arrives after the warm-up; raise the load or `duration`, or shorten `warmup`"
    )]
    NoRequests,
    /// A run found a bug in Covey or in the simulator.
    #[error(transparent)]
    Invariant(#[from] InvariantError),
}

/// A quantity to search for: one pool's size, or the load.
#[derive(Clone)]
struct Dimension {
    /// The model whose workloads must meet the SLO, or `None` for all models.
    model: Option<String>,
    /// Indices of the groups to resize. The level is their total worker count. Empty in a load search.
    groups: Vec<usize>,
    levels: RangeInclusive<i64>,
    /// The level that corresponds to the scenario file.
    configured_level: i64,
}

/// The inputs that the searches for all methods share.
#[derive(Clone)]
struct Sizer<'a> {
    description: &'a Description,
    scenario: Scenario,
    dimensions: Vec<Dimension>,
    /// The change to the engines in a sensitivity analysis.
    variation: Option<Variation>,
    on_run: &'a (dyn Fn(Method, &Scenario) + Sync),
}

/// One method's search, which memoizes its runs.
struct MethodSearch<'a> {
    sizer: &'a Sizer<'a>,
    method: Method,
    /// A key has one level per dimension, and a value has one result per seed. `None` marks a run that was aborted
    /// because it had no hope of meeting the SLO.
    cache: BTreeMap<Vec<i64>, Vec<Option<Results>>>,
}

/// Runs a capacity search for each method in a scenario file. `on_run` is called whenever a trial run starts.
///
/// # Errors
/// Fails if the file or the goal is invalid, or if a run violates an invariant.
pub fn size(
    description: &Description,
    goal: Goal<'_>,
    on_run: &(dyn Fn(Method, &Scenario) + Sync),
) -> Result<Vec<Sizing>, SizingError> {
    let sizer = Sizer::new(description, goal, on_run)?;

    // Baselines simulate several times faster than Covey's gateways, so two of them provide the initial guesses.
    let (stick_table, lmetric) = rayon::join(
        || sizer.initial_guess(Method::StickTable),
        || sizer.initial_guess(Method::Lmetric),
    );
    let stick_table = stick_table?;
    let lmetric = lmetric?;
    let best_of_both: Vec<_> = stick_table
        .iter()
        .zip(&lmetric)
        .map(|(left, right)| *left.min(right))
        .collect();

    let methods = sizer.scenario.methods.par_iter().with_max_len(1);
    methods
        .map(|&method| {
            let guess = if method.has_mesh() {
                &best_of_both
            } else if method == Method::StickTable {
                &stick_table
            } else {
                &lmetric
            };
            sizer.size(method, guess)
        })
        .collect()
}

/// Returns a dimension for each model that has a workload and a resizable group. If `group_names` is not empty, only
/// those groups are resizable.
fn pool_dimensions(
    description: &Description,
    scenario: &Scenario,
    group_names: &[String],
) -> Result<Vec<Dimension>, SizingError> {
    let groups = description.groups();
    let workloads = scenario.plan.traffic();

    let mut pools = Vec::<Dimension>::new();
    for (index, group) in groups.iter().enumerate() {
        let has_workload = workloads
            .iter()
            .any(|workload| workload.client.model == group.model);
        let is_selected = group_names.is_empty() || group_names.contains(&group.name);
        if group.workers == 0 || !has_workload || !is_selected {
            continue;
        }

        let model = Some(group.model.clone());
        match pools.iter_mut().find(|pool| pool.model == model) {
            Some(pool) => pool.groups.push(index),
            None => pools.push(Dimension {
                model,
                groups: vec![index],
                levels: 0..=0,
                configured_level: 0,
            }),
        }
    }

    for name in group_names {
        let mut resizable = pools.iter().flat_map(|pool| &pool.groups);
        if !resizable.any(|index| groups[*index].name == *name) {
            return Err(SizingError::UnusableGroup(name.clone()));
        }
    }

    // Every group keeps at least one worker, and all pools together must stay within the simulator's limit.
    let spare_workers_per_pool = (WORKERS_MAX - scenario.plan.workers) / pools.len();
    for pool in &mut pools {
        let configured: usize = pool.groups.iter().map(|index| groups[*index].workers).sum();
        let largest = (GROWTH_MAX * configured)
            .max(SMALL_POOL_WORKERS_MAX)
            .min(configured + spare_workers_per_pool);
        pool.levels = pool.groups.len() as i64..=largest as i64;
        pool.configured_level = configured as i64;
    }
    Ok(pools)
}

impl Dimension {
    /// Starts a search at `guess`, with a first step that matches the guess's expected error.
    fn start_search(&self, guess: i64, relative_error: f64) -> Search {
        let step = if self.is_load() {
            relative_error / (LOAD_STEP - 1.0)
        } else {
            relative_error * guess as f64
        };
        Search::new(self.levels.clone(), guess, (step.round() as i64).max(1))
    }

    const fn is_load(&self) -> bool {
        self.groups.is_empty()
    }

    /// Converts a level to a load multiplier or a worker count.
    fn value(&self, level: i64) -> f64 {
        if self.is_load() {
            LOAD_STEP.powi(-level as i32)
        } else {
            level as f64
        }
    }

    fn affects(&self, model: &str) -> bool {
        self.model
            .as_ref()
            .is_none_or(|pool_model| pool_model == model)
    }

    fn workloads<'a>(&'a self, run: &'a Results) -> impl Iterator<Item = &'a WorkloadResults> {
        run.workloads
            .iter()
            .filter(|workload| self.affects(&workload.model))
    }

    /// Returns each run's lowest goodput ratio. Aborted runs and runs without requests count as 0.
    fn goodput_ratios(&self, runs: &[Option<Results>]) -> Vec<f64> {
        runs.iter()
            .map(|run| {
                self.workloads(run.as_ref()?)
                    .filter_map(|workload| workload.goodput_ratio_min)
                    .reduce(f64::min)
            })
            .map(Option::unwrap_or_default)
            .collect()
    }
}

impl<'a> Sizer<'a> {
    fn new(
        description: &'a Description,
        goal: Goal<'_>,
        on_run: &'a (dyn Fn(Method, &Scenario) + Sync),
    ) -> Result<Self, SizingError> {
        let scenario = description.scenario()?;
        if scenario.is_protocol_test {
            return Err(SizingError::ProtocolTest);
        }

        let dimensions = match goal {
            Goal::Workers(group_names) => pool_dimensions(description, &scenario, group_names)?,
            Goal::Load => vec![Dimension {
                model: None,
                groups: Vec::new(),
                levels: LOAD_LEVELS,
                configured_level: 0,
            }],
        };
        Ok(Self {
            description,
            scenario,
            dimensions,
            variation: None,
            on_run,
        })
    }

    fn search(&self, method: Method) -> MethodSearch<'_> {
        MethodSearch {
            sizer: self,
            method,
            cache: BTreeMap::new(),
        }
    }

    /// Estimates the levels that a method needs, using one seed and starting from the configured values.
    fn initial_guess(&self, method: Method) -> Result<Vec<i64>, SizingError> {
        let dimensions = self.dimensions.iter();
        let configured: Vec<_> = dimensions
            .map(|dimension| dimension.configured_level)
            .collect();
        let mut searches = self.start_searches(&configured, CONFIGURED_GUESS_ERROR);
        self.search(method).complete(&mut searches, 1)?;
        Ok(current_levels(&searches))
    }

    /// Finds the levels that one method needs, and assembles its report.
    fn size(&self, method: Method, guess: &[i64]) -> Result<Sizing, SizingError> {
        let mut search = self.search(method);
        let searches = search.refine_guess(guess, BASELINE_GUESS_ERROR)?;
        let one_fewer = search.verdict_with_one_fewer(current_levels(&searches))?;

        let mut sizing = search.report(&searches)?;
        if sizing.results.mean.whole.requests == 0.0 && !self.dimensions[0].is_load() {
            return Err(SizingError::NoRequests);
        }
        sizing.one_fewer = one_fewer;
        Ok(sizing)
    }

    /// Returns whether the workloads on pools that were not resized meet the SLO.
    fn fixed_pools_meet_slo(&self, results: &Results) -> bool {
        results.workloads.iter().all(|workload| {
            let was_searched = self
                .dimensions
                .iter()
                .any(|dimension| dimension.affects(&workload.model));
            was_searched || workload.meets_slo(&self.scenario) != Some(false)
        })
    }

    fn start_searches(&self, guess: &[i64], relative_error: f64) -> Vec<Search> {
        self.dimensions
            .iter()
            .zip(guess)
            .map(|(dimension, level)| dimension.start_search(*level, relative_error))
            .collect()
    }

    /// Judges how reliably a dimension's workloads meet the SLO, given one run per seed.
    fn slo_verdict(&self, dimension: &Dimension, runs: &[Option<Results>]) -> SloVerdict {
        let target = self.scenario.slo.target;
        let goodput_ratios = dimension.goodput_ratios(runs);

        let mut passed = 0;
        for (run, goodput_ratio) in runs.iter().zip(&goodput_ratios) {
            let Some(run) = run else { continue };
            let has_miss = dimension
                .workloads(run)
                .any(|workload| workload.meets_slo(&self.scenario) == Some(false));
            if !has_miss && *goodput_ratio >= target {
                passed += 1;
            }
        }

        // The maximum load is an estimate rather than a guarantee, so a majority of the seeds is enough. Requiring all
        // of them would lower the result as seeds are added.
        if dimension.is_load() && 2 * passed > runs.len() {
            return SloVerdict::Meets;
        }

        let mean = mean(goodput_ratios.iter().copied()).unwrap_or_default();
        let margin = MARGIN_DEVIATIONS * deviation(&goodput_ratios).unwrap_or_default();
        if passed == runs.len() && mean - margin >= target {
            SloVerdict::Meets
        } else if passed > 0 || (mean..=mean + margin).contains(&target) {
            SloVerdict::Borderline
        } else {
            SloVerdict::Misses
        }
    }

    /// Returns the load multiplier at the given levels. A load search has exactly one dimension.
    fn load_at(&self, levels: &[i64]) -> f64 {
        let first = &self.dimensions[0];
        if first.is_load() {
            first.value(levels[0])
        } else {
            1.0
        }
    }

    /// Builds the scenario with the pool sizes or the load that `levels` represents.
    fn scenario_at(&self, levels: &[i64]) -> Result<Scenario, SizingError> {
        let groups = self.description.groups();
        let mut workers: Vec<_> = groups.iter().map(|group| group.workers).collect();
        for (dimension, level) in self.dimensions.iter().zip(levels) {
            if !dimension.is_load() {
                apportion_workers(&mut workers, &dimension.groups, *level as usize);
            }
        }

        let load = self.load_at(levels);
        let load_override = self.dimensions[0].is_load().then_some(load);
        let mut scenario = self
            .description
            .resized(&workers, load_override)
            .map_err(|error| SizingError::Resized {
                workers: workers.iter().sum(),
                load,
                error,
            })?;

        if let Some(variation) = self.variation {
            variation.apply(&mut scenario);
        }
        Ok(scenario)
    }
}

impl MethodSearch<'_> {
    /// Searches from `guess` with one seed, then with all seeds. Returns the completed search for each dimension.
    /// `error` is the guess's expected relative error.
    fn refine_guess(&mut self, guess: &[i64], error: f64) -> Result<Vec<Search>, SizingError> {
        let mut rough = self.sizer.start_searches(guess, error);
        self.complete(&mut rough, 1)?;

        let seeds = self.sizer.scenario.seeds;
        let mut searches = self.sizer.start_searches(&current_levels(&rough), 0.0);
        self.complete(&mut searches, seeds)?;

        // Pools share one warm-up, so a size that passed earlier can fail alongside the other pools' final sizes.
        // Retest the combination until no pool has to grow.
        loop {
            let previous_levels = current_levels(&searches);
            searches = searches.iter().map(Search::upwards).collect();
            self.complete(&mut searches, seeds)?;
            if current_levels(&searches) == previous_levels {
                return Ok(searches);
            }
        }
    }

    /// Advances the searches for all dimensions in lockstep until each one is complete.
    fn complete(&mut self, searches: &mut [Search], seeds: u64) -> Result<(), SizingError> {
        while searches.iter().any(|search| search.next().is_some()) {
            let verdicts = self.verdicts(&current_levels(searches), seeds)?;
            for (search, verdict) in searches.iter_mut().zip(verdicts) {
                search.record(verdict == SloVerdict::Meets);
            }
        }
        Ok(())
    }

    /// Removes one worker from each pool that can shrink, and returns the best fit among those pools.
    fn verdict_with_one_fewer(
        &mut self,
        mut levels: Vec<i64>,
    ) -> Result<Option<SloVerdict>, SizingError> {
        let mut shrunk_pools = Vec::new();
        for (index, dimension) in self.sizer.dimensions.iter().enumerate() {
            if !dimension.is_load() && levels[index] > *dimension.levels.start() {
                levels[index] -= 1;
                shrunk_pools.push(index);
            }
        }
        let verdicts = self.verdicts(&levels, self.sizer.scenario.seeds)?;

        // The search already saw this size fail, perhaps while other pools had different sizes, so it is borderline at
        // best.
        let best = shrunk_pools.into_iter().map(|pool| verdicts[pool]).max();
        Ok(best.map(|verdict| verdict.min(SloVerdict::Borderline)))
    }

    /// Judges each dimension at the given levels with one run per seed, simulating the runs that are not cached.
    fn verdicts(&mut self, levels: &[i64], seeds: u64) -> Result<Vec<SloVerdict>, SizingError> {
        let sizer = self.sizer;
        let scenario = sizer.scenario_at(levels)?;

        // A run is useless once every dimension has a workload that cannot meet the SLO.
        let should_abort = |hopeless: &[&Traffic]| {
            sizer.dimensions.iter().all(|dimension| {
                let mut workloads = hopeless.iter();
                workloads.any(|workload| dimension.affects(&workload.client.model))
            })
        };

        let runs = self.cache.entry(levels.to_vec()).or_default();
        let missing_seeds = (runs.len() as u64..seeds).into_par_iter();
        let new_runs = missing_seeds.map(|seed_index| {
            (sizer.on_run)(self.method, &scenario);
            let plan = scenario.plan_of(self.method, seed_index);
            let options = run_options(&scenario, &plan);
            let warmed_up = Run::warm_up(&scenario, plan, options, &mut |_| (), &should_abort);
            warmed_up.map(|run| run.finish(&mut |_| ())).transpose()
        });
        runs.extend(new_runs.collect::<Result<Vec<_>, _>>()?);

        let judge = |dimension| sizer.slo_verdict(dimension, &runs[..seeds as usize]);
        Ok(sizer.dimensions.iter().map(judge).collect())
    }

    /// Describes where the `searches` ended, without [`Sizing::one_fewer`]. Runs that are not cached or were aborted are
    /// simulated in full.
    fn report(&self, searches: &[Search]) -> Result<Sizing, SizingError> {
        let levels = current_levels(searches);
        let scenario = self.sizer.scenario_at(&levels)?;
        let known_runs = self.cache.get(&levels).map_or(&[][..], Vec::as_slice);

        let seed_indices = (0..self.sizer.scenario.seeds).into_par_iter();
        let runs = seed_indices.map(|seed_index| {
            let plan = scenario.plan_of(self.method, seed_index);
            let seed = plan.seed;
            let results = match known_runs.get(seed_index as usize) {
                Some(Some(results)) => results.clone(),
                _ => measure(&scenario, plan, |_| ())?,
            };
            Ok(SeedResults { seed, results })
        });
        let runs = runs.collect::<Result<_, InvariantError>>()?;
        let results = MethodResults::new(self.method, runs);

        Ok(Sizing {
            is_met: searches.iter().all(|search| search.passed.is_some())
                && self.sizer.fixed_pools_meet_slo(&results.mean),
            workers: scenario.plan.workers,
            gpus: count_gpus(&scenario),
            load: self.sizer.load_at(&levels),
            one_fewer: None,
            trials: self.trials(searches),
            sensitivity: Sensitivity::default(),
            results,
            scenario,
            levels,
        })
    }

    /// Summarizes the cached runs as one trial per dimension and level.
    fn trials(&self, searches: &[Search]) -> Vec<Trial> {
        let dimensions = &self.sizer.dimensions;
        let mut trials = Vec::new();
        for (index, dimension) in dimensions.iter().enumerate() {
            let mut ratios_by_level = BTreeMap::<i64, Vec<f64>>::new();
            for (levels, runs) in &self.cache {
                ratios_by_level
                    .entry(levels[index])
                    .or_default()
                    .extend(dimension.goodput_ratios(runs));
            }

            let model = dimension.model.as_ref().filter(|_| dimensions.len() > 1);
            for (level, goodput_ratios) in ratios_by_level {
                trials.push(Trial {
                    model: model.cloned(),
                    value: dimension.value(level),
                    goodput_ratio_min: mean(goodput_ratios.into_iter()).unwrap_or_default(),
                    is_answer: searches[index].passed == Some(level),
                });
            }
        }

        trials.sort_by(|left, right| left.value.total_cmp(&right.value));
        trials
    }
}

/// Counts a fleet's GPUs by type. Returns nothing if some are unknown, because a partial count would mislead.
fn count_gpus(scenario: &Scenario) -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::new();
    for (group, engine) in scenario.groups_with_engines() {
        let Some(gpus) = &engine.gpus else {
            return BTreeMap::new();
        };
        *counts.entry(gpus.name.clone()).or_default() += group.workers * gpus.per_worker;
    }
    counts
}

fn current_levels(searches: &[Search]) -> Vec<i64> {
    searches.iter().map(Search::level).collect()
}

/// Resizes the given groups to `total` workers, with at least one in each. `workers` holds every group's size.
///
/// The Sainte-Laguë method preserves the groups' proportions, and never shrinks a group when the total grows.
fn apportion_workers(workers: &mut [usize], groups: &[usize], total: usize) {
    const FIXED_POINT_BITS: u32 = 20;

    let weights = workers.to_vec();
    for &group in groups {
        workers[group] = 1;
    }

    for _ in groups.len()..total {
        let most_underserved = groups
            .iter()
            .copied()
            .max_by_key(|&group| (weights[group] << FIXED_POINT_BITS) / (2 * workers[group] + 1))
            .expect("a pool should have at least one group");
        workers[most_underserved] += 1;
    }
}
