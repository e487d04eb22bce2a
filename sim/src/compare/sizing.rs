//! [`size`]: finds the fewest workers, or the highest load, at which each method meets the SLO of a file.
//!
//! The first seed finds the limit roughly, and all seeds then settle it. The pools of different models hardly affect
//! each other, so one run tests a size for each of them.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use rayon::prelude::*;
use serde::Serialize;

use super::Method;
use super::measure::Run;
use super::results::{Results, WorkloadResults};
use super::run::{MethodResults, SeedResults};
use super::search::Search;
use super::statistics::{deviation, mean};
use crate::scenario::file::{Description, Scenario, WORKERS_MAX};

/// Ratio of two neighbouring loads.
const LOAD_STEP: f64 = 1.01;
/// The loads from 100 times that of the file to a hundredth of it.
const LOAD_LEVELS: RangeInclusive<i64> = -463..=463;
/// A pool grows to at most this multiple of its size in the file, or to [`POOL_WORKERS`].
const GROWTH_MAX: usize = 8;
const POOL_WORKERS: usize = 128;
/// A number of workers must meet the SLO by this many standard deviations, so that it does with other seeds, too.
const DEVIATIONS: f64 = 2.0;

/// What is searched for.
#[derive(Clone, Copy, Debug)]
pub enum Goal<'a> {
    /// The fewest workers. Only the groups with these names change; all of them if there is none.
    Workers(&'a [String]),
    /// The highest load.
    Load,
}

/// How a fleet relates to the SLO.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Fit {
    /// It misses it with every seed.
    Misses,
    /// It depends on the seed.
    Borderline,
    /// It meets it with every seed.
    Meets,
}

/// The answer for one method.
#[derive(Clone, Debug, Serialize)]
pub struct Sizing {
    /// Whether the SLO is met. If not, the other fields describe the largest fleet or the lowest load that was tried.
    pub is_met: bool,
    /// Number of all workers.
    pub workers: usize,
    /// The load as a multiple of that in the file.
    pub load: f64,
    /// The best fit with one worker fewer in a pool; `None` if no pool can be smaller, or the load was searched for.
    pub one_fewer: Option<Fit>,
    /// What was tried, in the order of the workers or the load.
    pub trials: Vec<Trial>,
    /// The runs of the answer.
    #[serde(flatten)]
    pub results: MethodResults,
    /// The scenario of the answer.
    #[serde(skip)]
    pub scenario: Scenario,
}

/// One size of a pool, or one load.
#[derive(Clone, Debug, Serialize)]
pub struct Trial {
    /// The model of the pool; `None` for the whole fleet.
    pub model: Option<String>,
    /// Number of the workers that change, or the multiple of the load.
    pub value: f64,
    /// Mean over the seeds of the lowest goodput of a workload and a period; 0 if the warm-up was far from the SLO.
    pub goodput_share_min: f64,
}

/// A number that is searched for. Its levels meet the SLO more easily as they rise.
struct Dimension {
    /// The model whose workloads decide; `None` for all.
    model: Option<String>,
    /// The groups that share the level as their workers. Without any, the level stands for the load.
    groups: Vec<usize>,
    levels: RangeInclusive<i64>,
    /// The level of the file.
    stated: i64,
}

/// The runs of one method by their levels, in the order of their seeds. `None` is a run that was given up as hopeless.
type Runs = BTreeMap<Vec<i64>, Vec<Option<Results>>>;

struct Sizer<'a> {
    description: &'a Description,
    scenario: Scenario,
    dimensions: Vec<Dimension>,
    on_run: &'a (dyn Fn(Method, &Scenario) + Sync),
}

/// Returns the answer for each method of a file. `on_run` sees the start of each run.
///
/// # Errors
/// If the file or the goal is invalid, or a run has ended early because of a bug.
pub fn size(
    description: &Description,
    goal: Goal<'_>,
    on_run: &(dyn Fn(Method, &Scenario) + Sync),
) -> Result<Vec<Sizing>, String> {
    let scenario = description.scenario().map_err(|why| why.to_string())?;
    if scenario.is_checked {
        return Err("a file with `check = true` measures no requests; remove that key".to_owned());
    }
    let dimensions = match goal {
        Goal::Workers(names) => pools(description, &scenario, names)?,
        Goal::Load => vec![Dimension {
            model: None,
            groups: Vec::new(),
            levels: LOAD_LEVELS,
            stated: 0,
        }],
    };
    let sizer = Sizer {
        description,
        scenario,
        dimensions,
        on_run,
    };
    // Rules without gateways run several times faster. Their answers are the first guesses for the other methods.
    let starts: Vec<_> = sizer
        .dimensions
        .iter()
        .map(|it| it.search(it.stated, 0.2))
        .collect();
    let guess = |method| sizer.search(method, &mut Runs::new(), starts.clone(), 1);
    let (by_session, by_prefix) =
        rayon::join(|| guess(Method::StickTable), || guess(Method::Lmetric));
    let (by_session, by_prefix) = (by_session?, by_prefix?);
    let better = |(one, other): (&Search, &Search)| {
        std::cmp::min_by_key(one, other, |it| it.level()).clone()
    };
    let best: Vec<_> = by_session.iter().zip(&by_prefix).map(better).collect();
    let size = |method: &Method| match (method, method.has_mesh()) {
        (_, true) => sizer.size(*method, &best),
        (Method::StickTable, _) => sizer.size(*method, &by_session),
        _ => sizer.size(*method, &by_prefix),
    };
    sizer
        .scenario
        .methods
        .par_iter()
        .with_max_len(1)
        .map(size)
        .collect()
}

/// Returns a dimension for each model that has a workload and a group that may change.
fn pools(
    description: &Description,
    scenario: &Scenario,
    names: &[String],
) -> Result<Vec<Dimension>, String> {
    let (all, mut dimensions) = (description.groups(), Vec::<Dimension>::new());
    let traffic = scenario.plan.traffic();
    for (nth, group) in all.iter().enumerate() {
        let is_used = group.workers > 0 && traffic.iter().any(|it| it.client.model == group.model);
        if is_used && (names.is_empty() || names.contains(&group.name)) {
            let model = Some(group.model.clone());
            match dimensions.iter_mut().find(|it| it.model == model) {
                Some(dimension) => dimension.groups.push(nth),
                None => dimensions.push(Dimension {
                    model,
                    groups: vec![nth],
                    levels: 0..=0,
                    stated: 0,
                }),
            }
        }
    }
    let changed = || dimensions.iter().flat_map(|it| &it.groups);
    if let Some(name) = names
        .iter()
        .find(|name| !changed().any(|nth| all[*nth].name == **name))
    {
        return Err(format!(
            "--group {name}: write the `name` of a [[group]] that has workers and a workload"
        ));
    }
    let room = (WORKERS_MAX - scenario.plan.workers) / dimensions.len();
    for dimension in &mut dimensions {
        let stated: usize = dimension.groups.iter().map(|nth| all[*nth].workers).sum();
        let most = (GROWTH_MAX * stated).max(POOL_WORKERS).min(stated + room);
        (dimension.levels, dimension.stated) =
            (dimension.groups.len() as i64..=most as i64, stated as i64);
    }
    Ok(dimensions)
}

impl Dimension {
    /// Starts a search at a guess whose relative error is about `error`.
    fn search(&self, guess: i64, error: f64) -> Search {
        let step = if self.is_load() {
            error / (LOAD_STEP - 1.0)
        } else {
            error * guess as f64
        };
        Search::new(self.levels.clone(), guess, (step.round() as i64).max(1))
    }

    const fn is_load(&self) -> bool {
        self.groups.is_empty()
    }

    fn value(&self, level: i64) -> f64 {
        if self.is_load() {
            LOAD_STEP.powi(-level as i32)
        } else {
            level as f64
        }
    }

    fn has(&self, model: &str) -> bool {
        self.model.as_ref().is_none_or(|own| own == model)
    }

    fn workloads<'a>(&'a self, run: &'a Results) -> impl Iterator<Item = &'a WorkloadResults> {
        run.workloads.iter().filter(|it| self.has(&it.model))
    }

    /// Returns the lowest goodput of each run. A run without requests proves nothing, and has none.
    fn goodputs(&self, runs: &[Option<Results>]) -> Vec<f64> {
        let lowest = |run| {
            self.workloads(run)
                .filter_map(|it| it.goodput_share_min)
                .reduce(f64::min)
        };
        runs.iter()
            .map(|run| run.as_ref().and_then(lowest).unwrap_or(0.0))
            .collect()
    }
}

impl Sizer<'_> {
    fn size(&self, method: Method, guesses: &[Search]) -> Result<Sizing, String> {
        let (mut runs, seeds) = (Runs::new(), self.scenario.seeds);
        let from = |earlier: &[Search], error| {
            self.dimensions
                .iter()
                .zip(earlier)
                .map(|(it, search)| it.search(search.level(), error))
                .collect()
        };
        let rough = self.search(method, &mut runs, from(guesses, 0.04), 1)?;
        let mut exact = self.search(method, &mut runs, from(&rough, 0.0), seeds)?;
        // The pools share their warm-up, so a size that has passed can fail next to the final sizes of the others.
        loop {
            let again = self.search(
                method,
                &mut runs,
                exact.iter().map(Search::upwards).collect(),
                seeds,
            )?;
            if std::mem::replace(&mut exact, again)
                .iter()
                .map(Search::level)
                .eq(exact.iter().map(Search::level))
            {
                break;
            }
        }
        let levels: Vec<_> = exact.iter().map(Search::level).collect();
        let one_fewer = self.one_fewer(method, &mut runs, &levels)?;
        let scenario = self.scenario_at(&levels)?;
        let answer = (0..seeds).into_par_iter().map(|nth| {
            let plan = scenario.plan_of(method, nth);
            let seed = plan.seed;
            let known = runs
                .get(&levels)
                .and_then(|all| all.get(nth as usize)?.clone());
            let results = known.map_or_else(|| super::measure(&scenario, plan, |_| ()), Ok)?;
            Ok(SeedResults { seed, results })
        });
        let results = MethodResults::new(method, answer.collect::<Result<_, String>>()?);
        if results.mean.whole.requests == 0.0 && !self.dimensions[0].is_load() {
            return Err("no request arrives after the warm-up; raise the load or `duration`, or shorten `warmup`".to_owned());
        }
        let mut unchanged = results.mean.workloads.iter().filter(|it| {
            !self
                .dimensions
                .iter()
                .any(|dimension| dimension.has(&it.model))
        });
        Ok(Sizing {
            is_met: exact.iter().all(|search| search.passed().is_some())
                && unchanged.all(|it| it.meets_slo(&scenario) != Some(false)),
            workers: scenario.plan.workers,
            load: self.load_at(&levels),
            one_fewer,
            trials: self.trials(&runs),
            results,
            scenario,
        })
    }

    fn search(
        &self,
        method: Method,
        runs: &mut Runs,
        mut searches: Vec<Search>,
        seeds: u64,
    ) -> Result<Vec<Search>, String> {
        while searches.iter().any(|search| search.next().is_some()) {
            let levels: Vec<_> = searches.iter().map(Search::level).collect();
            let runs = self.run(method, runs, &levels, seeds)?;
            for (dimension, search) in self.dimensions.iter().zip(&mut searches) {
                search.record(self.fit(dimension, runs) == Fit::Meets);
            }
        }
        Ok(searches)
    }

    fn one_fewer(
        &self,
        method: Method,
        runs: &mut Runs,
        levels: &[i64],
    ) -> Result<Option<Fit>, String> {
        let all = || self.dimensions.iter().zip(levels);
        let can_shrink =
            |(it, level): &(&Dimension, &i64)| !it.is_load() && *level > it.levels.start();
        let fewer: Vec<_> = all()
            .map(|pair| pair.1 - i64::from(can_shrink(&pair)))
            .collect();
        let runs = self.run(method, runs, &fewer, self.scenario.seeds)?;
        // The search has seen this size fail, possibly next to other sizes of the other pools.
        Ok(all()
            .filter(can_shrink)
            .map(|(it, _)| self.fit(it, runs).min(Fit::Borderline))
            .max())
    }

    /// Returns the runs of the first seeds at these levels. Only those are simulated that are not known.
    fn run<'r>(
        &self,
        method: Method,
        runs: &'r mut Runs,
        levels: &[i64],
        seeds: u64,
    ) -> Result<&'r [Option<Results>], String> {
        let (scenario, known) = (
            self.scenario_at(levels)?,
            runs.entry(levels.to_vec()).or_default(),
        );
        let traffic = scenario.plan.traffic();
        let more = (known.len() as u64..seeds).into_par_iter().map(|nth| {
            (self.on_run)(method, &scenario);
            let gives_up = |hopeless: &[bool]| {
                let is_lost = |dimension: &Dimension| {
                    traffic
                        .iter()
                        .zip(hopeless)
                        .any(|(it, is_hopeless)| *is_hopeless && dimension.has(&it.client.model))
                };
                self.dimensions.iter().all(is_lost)
            };
            let run = Run::warm_up(
                &scenario,
                scenario.plan_of(method, nth),
                &mut |_| (),
                &gives_up,
            );
            run.map(|run| run.finish(&mut |_| ())).transpose()
        });
        known.extend(more.collect::<Result<Vec<_>, _>>()?);
        Ok(&known[..seeds as usize])
    }

    fn fit(&self, dimension: &Dimension, runs: &[Option<Results>]) -> Fit {
        let (goodputs, target) = (dimension.goodputs(runs), self.scenario.limits.share.0);
        let is_sound = |run: &Option<Results>| {
            run.as_ref().is_some_and(|run| {
                dimension
                    .workloads(run)
                    .all(|it| it.meets_slo(&self.scenario) != Some(false))
            })
        };
        let met = runs
            .iter()
            .zip(&goodputs)
            .filter(|(run, goodput)| is_sound(run) && **goodput >= target)
            .count();
        let mean = mean(goodputs.iter().copied()).unwrap_or_default();
        let margin = DEVIATIONS * deviation(&goodputs).unwrap_or_default();
        // A capacity is an estimate and no promise. The median does not fall with more seeds, as the minimum would.
        if (dimension.is_load() && 2 * met > runs.len())
            || (met == runs.len() && mean - margin >= target)
        {
            Fit::Meets
        } else if met > 0 || (mean..=mean + margin).contains(&target) {
            Fit::Borderline
        } else {
            Fit::Misses
        }
    }

    fn load_at(&self, levels: &[i64]) -> f64 {
        let first = &self.dimensions[0];
        if first.is_load() {
            first.value(levels[0])
        } else {
            1.0
        }
    }

    fn scenario_at(&self, levels: &[i64]) -> Result<Scenario, String> {
        let stated: Vec<_> = self
            .description
            .groups()
            .iter()
            .map(|group| group.workers)
            .collect();
        let mut workers = stated.clone();
        for (dimension, level) in self
            .dimensions
            .iter()
            .zip(levels)
            .filter(|(it, _)| !it.is_load())
        {
            dimension.groups.iter().for_each(|nth| workers[*nth] = 1);
            // Sainte-Laguë's method keeps the proportions, and no group shrinks while the pool grows.
            for _ in dimension.groups.len()..*level as usize {
                let claim = |nth: &&usize| (stated[**nth] << 20) / (2 * workers[**nth] + 1);
                let next = *dimension
                    .groups
                    .iter()
                    .max_by_key(claim)
                    .expect("a pool has a group");
                workers[next] += 1;
            }
        }
        let load = self.load_at(levels);
        self.description
            .resized(&workers, self.dimensions[0].is_load().then_some(load))
            .map_err(|why| {
                format!(
                    "with {} workers and {load:.2} times the load: {why}",
                    workers.iter().sum::<usize>()
                )
            })
    }

    fn trials(&self, runs: &Runs) -> Vec<Trial> {
        let mut trials = Vec::new();
        for (nth, dimension) in self.dimensions.iter().enumerate() {
            let mut goodputs = BTreeMap::<i64, Vec<f64>>::new();
            for (levels, runs) in runs {
                goodputs
                    .entry(levels[nth])
                    .or_default()
                    .extend(dimension.goodputs(runs));
            }
            trials.extend(goodputs.into_iter().map(|(level, goodputs)| {
                Trial {
                    model: dimension
                        .model
                        .clone()
                        .filter(|_| self.dimensions.len() > 1),
                    value: dimension.value(level),
                    goodput_share_min: mean(goodputs.into_iter()).unwrap_or_default(),
                }
            }));
        }
        trials.sort_by(|one, other| one.value.total_cmp(&other.value));
        trials
    }
}
