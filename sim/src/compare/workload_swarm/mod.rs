//! Twin runs, which judge what no exact invariant can, and the workload search, which draws their scenarios from seeds.
//!
//! Covey *loses* if its clients fare clearly worse than those of a [`Twin`]. A single run is noisy, so a loss only
//! counts if it persists in several reruns with other traffic, by more than their spread. Each seed is rendered as a scenario file, so
//! any loss can be saved and reproduced.
//!
//! The results also test invariant I13: enabling KV events must not lower the cache hit rate by more than 1 %.

mod fleet;
mod gap;
mod template;
mod traffic;
mod twin;
mod zones;

use std::ops::RangeInclusive;
use std::path::Path;

use serde::Serialize;

use super::run::SeedResults;
use super::{MethodResults, Period, Results, RunError, measure};
use crate::scenario::file::{Overrides, Scenario, to_toml};
use crate::scenario::{Method, Plan, draw_scheduling};
use template::ScenarioTemplate;

pub use gap::{Gap, Measure};
pub use twin::Twin;

/// The fraction of the cache hit rate that must remain with KV events, averaged over all seeds (I13).
const EVENTS_RATIO_MIN: f64 = 0.99;

/// The results of Covey and one of its twins.
#[derive(Clone, Debug, Serialize)]
pub struct TwinRun {
    /// How the twin run differs.
    pub twin: Twin,
    /// The results of Covey's clients.
    pub covey: Period,
    /// The results of the twin's clients.
    pub other: Period,
    /// Whether Covey lost with the scenario's own seed, so that these results are the means of the reruns.
    pub is_rerun: bool,
    /// Everything that was compared, starting with the measure in which Covey did worst.
    pub gaps: Vec<Gap>,
}

impl TwinRun {
    /// The number of reruns that decide a suspected loss. They use the seeds that follow the scenario's own.
    pub const RERUNS: u64 = 5;

    /// Runs a scenario with each of the `twins` that it has, and reruns those to which Covey loses.
    ///
    /// # Errors
    /// Fails if a run violates an invariant.
    pub fn all(scenario: &Scenario, twins: &[Twin]) -> Result<Vec<Self>, RunError> {
        let mut runs = Runs::default();
        let mut twin_runs = Vec::new();

        for &twin in twins {
            let Some(pair) = twin.pair(scenario) else {
                continue;
            };

            let mut twin_run = Self::confirmed(twin, &pair, &mut runs)?;

            // A fault can leave a backlog that no load balancer clears in time.
            let balancer = Twin::Method(Method::LeastConnections);
            if twin == Twin::NoFault
                && twin_run.loss().is_some()
                && let Some(pair) = balancer.pair(&pair[0])
            {
                twin_run = Self::new(balancer, &pair, 1..=Self::RERUNS, &mut runs)?;
                twin_run.twin = twin;
                for gap in &mut twin_run.gaps {
                    gap.is_after_faults = true;
                }
            }
            twin_runs.push(twin_run);
        }
        Ok(twin_runs)
    }

    /// Compares a pair with the scenario's own seed, and in the reruns if Covey loses there.
    fn confirmed(twin: Twin, pair: &[Scenario; 2], runs: &mut Runs) -> Result<Self, RunError> {
        let first = Self::new(twin, pair, 0..=0, runs)?;
        if first.loss().is_none() {
            return Ok(first);
        }
        Self::new(twin, pair, 1..=Self::RERUNS, runs)
    }

    fn new(
        twin: Twin,
        [scenario, twin_scenario]: &[Scenario; 2],
        seed_indices: RangeInclusive<u64>,
        runs: &mut Runs,
    ) -> Result<Self, RunError> {
        let is_rerun = *seed_indices.start() > 0;
        let covey = runs.with_seeds(scenario, seed_indices.clone())?;
        let other = runs.with_seeds(twin_scenario, seed_indices)?;

        Ok(Self {
            twin,
            covey: covey.mean.whole,
            other: other.mean.whole,
            is_rerun,
            gaps: Gap::all(scenario, twin, [&covey, &other]),
        })
    }

    /// Returns the measure in which Covey lost most clearly, or `None` if it did not lose.
    #[must_use]
    pub fn loss(&self) -> Option<&Gap> {
        self.gaps.first().filter(|gap| gap.is_loss())
    }

    /// Returns the ratio between the mean cache hit rates with and without KV events, and whether it is high enough to
    /// satisfy I13. Returns `None` if KV events were not compared, or nothing was cached.
    pub fn events_ratio<'a>(twin_runs: impl Iterator<Item = &'a Self>) -> Option<(f64, bool)> {
        let mut with_events = 0.0;
        let mut without_events = 0.0;
        for run in twin_runs.filter(|run| run.twin == Twin::Method(Method::CoveyEvents)) {
            with_events += run.other.cache_hit_rate.unwrap_or_default();
            without_events += run.covey.cache_hit_rate.unwrap_or_default();
        }

        let ratio = super::statistics::ratio(with_events, without_events)?;
        Some((ratio, ratio >= EVENTS_RATIO_MIN))
    }
}

/// The results so far. Covey's own run is often the same for several twins.
#[derive(Default)]
struct Runs(Vec<(Scenario, Results)>);

impl Runs {
    /// Returns a scenario's results with some seeds.
    fn with_seeds(
        &mut self,
        scenario: &Scenario,
        seed_indices: RangeInclusive<u64>,
    ) -> Result<MethodResults, RunError> {
        let mut runs = Vec::new();
        for index in seed_indices {
            let mut scenario = scenario.clone();
            let seed = scenario.plan.seed.wrapping_add(index);
            scenario.plan.seed = seed;
            let results = self.results(scenario)?;
            runs.push(SeedResults { seed, results });
        }
        Ok(MethodResults::new(method_of(&scenario.plan), runs))
    }

    fn results(&mut self, scenario: Scenario) -> Result<Results, RunError> {
        if let Some((_, results)) = self.0.iter().find(|(known, _)| *known == scenario) {
            return Ok(results.clone());
        }

        let plan = &scenario.plan;
        let results = measure(&scenario, plan.clone(), |_| {}).map_err(|violation| RunError {
            method: method_of(plan),
            seed: plan.seed,
            violation,
        })?;
        self.0.push((scenario, results.clone()));
        Ok(results)
    }
}

/// A scenario that was drawn from a seed.
#[derive(Clone, Debug, Serialize)]
pub struct RandomScenario {
    /// The seed that generated the scenario.
    pub seed: u64,
    /// The load, relative to the load at which the conversations just fit into the caches or the slots, if it is known.
    pub load: Option<f64>,
    /// What distinguishes the scenario, such as "open loop" or "side calls".
    pub features: Vec<&'static str>,
    /// The scenario as TOML.
    #[serde(rename = "scenario")]
    pub toml: String,
}

impl RandomScenario {
    /// Draws a scenario. Every third seed has the slow engines, tenants and faults with which the fault swarm tests the
    /// scheduler. The others have conversations, whose load is set by a pilot run. The pilot uses a stick table, so that
    /// changes to Covey's router do not change what a seed generates. If the only twin is [`Twin::SeparateZones`], every
    /// seed has two zones instead.
    ///
    /// # Errors
    /// Fails if the pilot run violates an invariant.
    pub fn from_seed(seed: u64, twins: &[Twin]) -> Result<Self, RunError> {
        if twins == [Twin::SeparateZones] {
            return Ok(zones::draw(seed));
        }
        if seed % 3 == 2 {
            return Ok(Self {
                seed,
                load: None,
                features: vec!["slow engines"],
                toml: to_toml(&draw_scheduling(seed), "Tenants on slow engines."),
            });
        }

        let template = ScenarioTemplate::from_seed(seed);
        let pilot = Runs::default().results(parse(&template.pilot_toml()))?;
        let turns_per_s = pilot.whole.turns_per_min.unwrap_or_default() / 60.0;

        Ok(Self {
            seed,
            load: Some(template.load),
            features: template.features(),
            toml: template.to_toml(turns_per_s),
        })
    }

    /// Parses the scenario.
    #[must_use]
    pub fn scenario(&self) -> Scenario {
        parse(&self.toml)
    }
}

fn method_of(plan: &Plan) -> Method {
    let serving = plan.serving.as_ref();
    serving.map(|serving| serving.method).unwrap_or_default()
}

fn parse(toml: &str) -> Scenario {
    let parsed = Scenario::parse(toml, Path::new("drawn.toml"), Overrides::default());
    parsed.expect("a drawn scenario should be valid")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn drawn_scenarios_are_valid_and_cover_all_features() {
        let mut features = BTreeSet::new();
        let mut gateway_counts = BTreeSet::new();
        let mut overloaded = 0;

        for seed in 0..500 {
            let template = ScenarioTemplate::from_seed(seed);
            parse(&template.pilot_toml());

            gateway_counts.insert(parse(&template.to_toml(5.0)).plan.nodes);
            features.extend(template.features());
            overloaded += usize::from(template.load > 1.0);
        }

        assert_eq!(features.len(), 29, "{features:?}");
        assert!(gateway_counts.into_iter().eq(1..=8));
        assert!((300..450).contains(&overloaded), "{overloaded}");
    }
}
