//! Randomized performance testing: generates a fleet and a workload from a seed, and checks whether a *baseline* beats
//! Covey with admission control. The default baselines are Covey without it, and the simple load balancing methods.
//!
//! Each seed is rendered as a scenario file, so any loss can be saved and reproduced. A single run is noisy, so a loss
//! only counts if it persists in the mean of several reruns with other traffic.
//!
//! The results also test invariant I13: enabling KV events must not lower the cache hit rate by more than 1 %.

mod fleet;
mod standings;
mod template;
mod traffic;

use std::ops::RangeInclusive;
use std::path::Path;

use serde::Serialize;

use super::{Method, Period, RunError, measure};
use crate::scenario::file::{FileError, Overrides, Scenario};
use template::ScenarioTemplate;

pub use standings::{Standings, TailLatency};

/// The fraction of the cache hit rate that must remain with KV events, averaged over all seeds (I13).
const EVENTS_RATIO_MIN: f64 = 0.99;

/// The results of Covey and the baselines in one random scenario.
#[derive(Clone, Debug, Serialize)]
pub struct RandomComparison {
    /// The seed that generated the scenario.
    pub seed: u64,
    /// The load, relative to the load at which the conversations just fit into the caches or the slots.
    pub load: f64,
    /// What distinguishes the scenario, such as "open loop" or "side calls".
    pub features: Vec<&'static str>,
    /// The scenario as TOML.
    pub scenario: String,
    /// The results with the scenario's own traffic seed.
    #[serde(flatten)]
    pub first_run: Standings,
    /// The mean results with other traffic seeds, if Covey lost the first run.
    pub reruns: Option<Standings>,
    /// Covey's results with KV events, if that method was compared.
    pub covey_events: Option<Period>,
}

/// Why a random scenario could not be run. Both cases are bugs in Covey or in the simulator.
#[derive(Debug, thiserror::Error)]
pub enum RandomComparisonError {
    /// The generated scenario is invalid.
    #[error(transparent)]
    Scenario(#[from] FileError),
    /// A run violated an invariant.
    #[error(transparent)]
    Run(#[from] RunError),
}

impl RandomComparison {
    /// The methods that Covey is compared with by default.
    pub const DEFAULT_METHODS: [Method; 6] = [
        Method::NoAdmission,
        Method::RoundRobin,
        Method::LeastLoad,
        Method::Hash,
        Method::StickTable,
        Method::CoveyEvents,
    ];
    /// The number of reruns that decide a suspected loss. They use the traffic seeds that follow the scenario's own.
    pub const RERUNS: u64 = 5;

    /// Returns the results that count: the mean of the reruns if there were any, and otherwise the first run.
    #[must_use]
    pub fn standings(&self) -> &Standings {
        self.reruns.as_ref().unwrap_or(&self.first_run)
    }

    /// Describes how Covey lost, or returns `None` if it did not.
    #[must_use]
    pub fn loss(&self) -> Option<String> {
        self.standings().loss(self.load)
    }

    /// Compares Covey's p99 TTFT with the best baseline's, or returns `None` if the fleet is overloaded.
    #[must_use]
    pub fn tail_latency(&self) -> Option<TailLatency> {
        self.standings().tail_latency(self.load)
    }

    /// Returns the ratio between the mean cache hit rates with and without KV events, and whether it is high enough to
    /// satisfy I13. Returns `None` if KV events were not compared, or nothing was cached.
    #[must_use]
    pub fn events_ratio(comparisons: &[Self]) -> Option<(f64, bool)> {
        let mut with_events = 0.0;
        let mut without_events = 0.0;
        for comparison in comparisons {
            with_events += comparison.covey_events?.cache_hit_rate.unwrap_or_default();
            without_events += comparison
                .first_run
                .covey
                .cache_hit_rate
                .unwrap_or_default();
        }

        let ratio = super::statistics::ratio(with_events, without_events)?;
        Some((ratio, ratio >= EVENTS_RATIO_MIN))
    }
}

/// Returns a seed's scenario as TOML, which compares Covey with `methods`.
///
/// # Errors
/// Fails only because of a bug in the simulator.
pub fn random_scenario(seed: u64, methods: &[Method]) -> Result<String, RandomComparisonError> {
    render(&ScenarioTemplate::from_seed(seed), methods)
}

/// Generates a scenario from a seed, and runs it with Covey and each of `methods`. Reruns it if Covey loses.
///
/// # Errors
/// Fails only because of a bug in Covey or in the simulator.
pub fn compare_random_scenario(
    seed: u64,
    methods: &[Method],
) -> Result<RandomComparison, RandomComparisonError> {
    let template = ScenarioTemplate::from_seed(seed);
    let text = render(&template, methods)?;
    let scenario = parse(&text)?;

    let mut baselines = scenario.methods.clone();
    baselines.retain(|method| !matches!(method, Method::Covey | Method::CoveyEvents));
    let first_run = run_standings(&scenario, &baselines, 0..=0)?;

    let mut reruns = None;
    if first_run.loss(template.load).is_some() {
        let contenders = first_run.contenders(template.load);
        reruns = Some(run_standings(
            &scenario,
            &contenders,
            1..=RandomComparison::RERUNS,
        )?);
    }

    let mut covey_events = None;
    if methods.contains(&Method::CoveyEvents) {
        covey_events = Some(run(&scenario, Method::CoveyEvents, 0..=0)?);
    }

    Ok(RandomComparison {
        seed,
        load: template.load,
        features: template.features(),
        scenario: text,
        first_run,
        reruns,
        covey_events,
    })
}

/// Completes a template by measuring its fleet in a pilot run. The pilot uses a stick table, so that changes to Covey's
/// router do not change what a seed generates.
fn render(
    template: &ScenarioTemplate,
    methods: &[Method],
) -> Result<String, RandomComparisonError> {
    let pilot = run(&parse(&template.pilot_toml())?, Method::StickTable, 0..=0)?;
    let turns_per_s = pilot.turns_per_min.unwrap_or_default() / 60.0;
    Ok(template.to_toml(turns_per_s, methods))
}

fn parse(text: &str) -> Result<Scenario, FileError> {
    Scenario::parse(text, Path::new("drawn.toml"), Overrides::default())
}

fn run_standings(
    scenario: &Scenario,
    methods: &[Method],
    seed_indices: RangeInclusive<u64>,
) -> Result<Standings, RunError> {
    let mut baselines = Vec::new();
    for &method in methods {
        baselines.push((method, run(scenario, method, seed_indices.clone())?));
    }

    let covey = run(scenario, Method::Covey, seed_indices)?;
    Ok(Standings { covey, baselines })
}

/// Returns a method's mean results over some traffic seeds.
fn run(
    scenario: &Scenario,
    method: Method,
    seed_indices: RangeInclusive<u64>,
) -> Result<Period, RunError> {
    let mut periods = Vec::new();
    for index in seed_indices {
        let plan = scenario.plan_of(method, index);
        let seed = plan.seed;
        let results = measure(scenario, plan, |_| {}).map_err(|violation| RunError {
            method,
            seed,
            violation,
        })?;

        // Every short question is a task too. Counting those would hide a loss among the main workload's tasks.
        periods.push(Period {
            tasks_finished: results.workloads[0].whole.tasks_finished,
            ..results.whole
        });
    }
    Ok(Period::mean(&periods))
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
            let text = template.to_toml(5.0, &RandomComparison::DEFAULT_METHODS);
            parse(&template.pilot_toml()).expect(&text);

            gateway_counts.insert(parse(&text).expect(&text).plan.nodes);
            features.extend(template.features());
            overloaded += usize::from(template.load > 1.0);
        }

        assert_eq!(features.len(), 20, "{features:?}");
        assert!(gateway_counts.into_iter().eq(1..=8));
        assert!((300..450).contains(&overloaded), "{overloaded}");
    }
}
