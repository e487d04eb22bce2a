//! Randomized performance testing: generates a fleet and a workload from a seed, and checks whether a simple load
//! balancing method beats Covey.
//!
//! Each seed is rendered as a scenario file, so any loss can be saved and reproduced. The results also test invariant
//! I13: enabling KV events must not lower the cache hit rate by more than 1 %.
//!
//! The *goodput ratio* is the fraction of requests that meet the SLO.

use std::fmt::Write as _;
use std::ops::RangeInclusive;
use std::path::Path;

use serde::Serialize;

use super::search::Search;
use super::{Method, Period, Results, RunError, measure};
use crate::kernel::Random;
use crate::scenario::file::{FileError, Overrides, Scenario};

/// The SLO of every generated scenario, which is typical for interactive use.
const SLO: &str = r#"slo = { ttft = "1s", ttft_per_1000_tokens = "62.5ms", tpot = "50ms" }"#;
/// The methods that route without knowing cache contents.
const SIMPLE_METHODS: [Method; 4] = [
    Method::RoundRobin,
    Method::LeastLoad,
    Method::Hash,
    Method::StickTable,
];
/// The number of requests to measure per run.
const REQUESTS: f64 = 1_500.0;
/// The ratio between adjacent session rates in the capacity search.
const RATE_STEP: f64 = 1.1;
/// How many steps the capacity search can move from its guess. Positive steps lower the rate.
const RATE_STEPS: RangeInclusive<i64> = -12..=24;
/// How far Covey's goodput ratio may fall below the best simple method's.
const GOODPUT_MARGIN: f64 = 0.05;
/// Relative loads at which results are noisy enough to need a wider margin.
const NEAR_CAPACITY: RangeInclusive<f64> = 0.8..=1.2;
const GOODPUT_MARGIN_NEAR_CAPACITY: f64 = 0.1;
/// Below capacity, Covey's median TPOT may exceed the best simple method's by this factor.
const TPOT_FACTOR_MAX: f64 = 1.2;
/// The fraction of the cache hit rate that must remain with KV events, averaged over all seeds (I13).
const EVENTS_RATIO_MIN: f64 = 0.99;

/// The results of Covey and the simple methods in one random scenario.
#[derive(Clone, Debug, Serialize)]
pub struct RandomComparison {
    /// The seed that generated the scenario.
    pub seed: u64,
    /// The load relative to the fleet's capacity with a stick table.
    pub load: f64,
    /// The scenario as TOML.
    pub scenario: String,
    /// Covey's results with default settings.
    pub covey: Period,
    /// Covey's results with KV events.
    pub covey_events: Period,
    /// The simple methods' results.
    pub simple: Vec<(Method, Period)>,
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
    /// Returns the simple method with the highest goodput ratio, together with that ratio.
    #[must_use]
    pub fn best_simple(&self) -> (Method, f64) {
        self.simple
            .iter()
            .map(|(method, results)| (*method, results.goodput_ratio.unwrap_or_default()))
            .max_by(|(_, left), (_, right)| left.total_cmp(right))
            .unwrap_or_default()
    }

    /// Describes how a simple method beat Covey, or returns `None` if none did.
    #[must_use]
    pub fn loss(&self) -> Option<String> {
        self.goodput_loss().or_else(|| self.tpot_loss())
    }

    /// Describes the gap if a simple method served clearly more requests within the SLO.
    fn goodput_loss(&self) -> Option<String> {
        let covey = self.covey.goodput_ratio.unwrap_or_default();
        let (method, best) = self.best_simple();
        let margin = if NEAR_CAPACITY.contains(&self.load) {
            GOODPUT_MARGIN_NEAR_CAPACITY
        } else {
            GOODPUT_MARGIN
        };
        if covey >= best - margin {
            return None;
        }

        Some(format!(
            "goodput {:.1} %, but {:.1} % with {method}",
            covey * 100.0,
            best * 100.0
        ))
    }

    /// Describes the gap if a simple method had a clearly lower median TPOT. Only applies below capacity.
    fn tpot_loss(&self) -> Option<String> {
        if self.load >= 1.0 {
            return None;
        }

        let covey_s = self.covey.tpot_median_s?;
        let (method, best_s) = self
            .simple
            .iter()
            .filter_map(|(method, results)| Some((method, results.tpot_median_s?)))
            .min_by(|(_, left), (_, right)| left.total_cmp(right))?;
        if covey_s <= TPOT_FACTOR_MAX * best_s {
            return None;
        }

        Some(format!(
            "{:.1} ms per output token, but {:.1} ms with {method}",
            covey_s * 1e3,
            best_s * 1e3
        ))
    }

    /// Returns the ratio between the mean cache hit rates with and without KV events, and whether it is high enough to
    /// satisfy I13.
    #[must_use]
    pub fn events_ratio(comparisons: &[Self]) -> (f64, bool) {
        let with_events: f64 = comparisons
            .iter()
            .filter_map(|comparison| comparison.covey_events.cache_hit_rate)
            .sum();
        let without_events: f64 = comparisons
            .iter()
            .filter_map(|comparison| comparison.covey.cache_hit_rate)
            .sum();

        let ratio = if without_events > 0.0 {
            with_events / without_events
        } else {
            1.0
        };
        (ratio, ratio >= EVENTS_RATIO_MIN)
    }
}

/// Generates a scenario from a seed, and runs it with Covey and each simple method.
///
/// # Errors
/// Fails only because of a bug in Covey or in the simulator.
pub fn compare_random_scenario(seed: u64) -> Result<RandomComparison, RandomComparisonError> {
    let template = ScenarioTemplate::from_seed(seed);
    let sessions_per_s = template.stick_table_capacity()? * template.load;
    let text = template.to_toml(sessions_per_s, template.has_session_ids);
    let scenario = parse(&text)?;

    let mut simple = Vec::new();
    for method in SIMPLE_METHODS {
        simple.push((method, run(&scenario, method)?.whole));
    }

    Ok(RandomComparison {
        seed,
        load: template.load,
        simple,
        covey: run(&scenario, Method::Covey)?.whole,
        covey_events: run(&scenario, Method::CoveyEvents)?.whole,
        scenario: text,
    })
}

fn parse(text: &str) -> Result<Scenario, FileError> {
    Scenario::parse(text, Path::new("drawn.toml"), Overrides::default())
}

fn run(scenario: &Scenario, method: Method) -> Result<Results, RunError> {
    measure(scenario, scenario.plan_of(method, 0), |_| {}).map_err(|violation| RunError {
        method,
        seed: scenario.plan.seed,
        violation,
    })
}

/// A random scenario whose session rate has yet to be chosen.
struct ScenarioTemplate {
    /// TOML that ends inside the `[workload]` table, so that more workload keys can be appended.
    toml: String,
    /// The load to test, relative to the capacity with a stick table.
    load: f64,
    has_session_ids: bool,
    mean_turns: f64,
    /// A rough capacity estimate in sessions per second.
    estimated_capacity: f64,
}

impl ScenarioTemplate {
    /// Draws a fleet and a workload. Sizes are log-uniform.
    fn from_seed(seed: u64) -> Self {
        /// Rough figures for the capacity estimate, which is only the starting point of a search.
        const DECODE_READ_TOKENS_PER_S: f64 = 15e6;
        const SUSTAINABLE_UTILIZATION: f64 = 0.6;

        let random = &mut Random::new(seed, "workload swarm");
        let gateways = random.log_uniform_int(1, 6);
        let workers = random.log_uniform_int(2, 8);

        // Mean lengths in tokens. Individual messages vary by ±50 %.
        let shared = if random.chance(0.8) {
            random.log_uniform_int(200, 16_000)
        } else {
            0
        };
        let prompt = random.log_uniform_int(200, 8_000);
        let followup = random.log_uniform_int(100, 1_500);
        let output = random.log_uniform_int(20, 600);
        let turns_max = if random.chance(0.8) {
            random.log_uniform_int(2, 16)
        } else {
            1
        };
        let longest_context = shared + 3 * (prompt + turns_max * (followup + output)) / 2;

        let cache_tokens = random
            .log_uniform_int(60_000, 400_000)
            .max(4 * longest_context);
        let prefill_rate = random.log_uniform_int(12_000, 40_000);
        let mut toml =
            format!("seed = {seed}\nseeds = 1\ngateways = {gateways}\nworkers = {workers}\n");
        let _ = writeln!(toml, "\n[engine]\nprefill_tokens_per_s = {prefill_rate}");
        let _ = writeln!(toml, "{}", draw_engine_keys(random, cache_tokens));

        let prefixes = random.log_uniform_int(1, 200);
        let zipf = random.next_f64();
        let _ = writeln!(
            toml,
            "\n[workload]\nprefixes = {prefixes}\nzipf = {zipf:.2}\nshared_tokens = {shared}"
        );
        for (key, mean) in [
            ("prompt", prompt),
            ("followup", followup),
            ("output", output),
        ] {
            let _ = writeln!(toml, "{key}_tokens = \"{}..{}\"", mean / 2, 3 * mean / 2);
        }

        let pause_ms = random.log_uniform_int(200, 30_000);
        let streaming_percent = [0, 50, 90, 100, 100][random.index(5)];
        let _ = writeln!(toml, "turns = \"1..{turns_max}\"");
        let _ = writeln!(toml, "pause = {{ mean = \"{pause_ms}ms\" }}");
        let _ = writeln!(toml, "streaming = \"{streaming_percent}%\"");

        // Estimate the worker time per session: prefilling its uncached tokens, and reading its average context once
        // per output token.
        let mean_turns = (1 + turns_max) as f64 / 2.0;
        let uncached_tokens =
            prompt as f64 + (mean_turns - 1.0) * followup as f64 + shared as f64 / 4.0;
        let prefill_s = uncached_tokens / prefill_rate as f64;
        let read_tokens =
            mean_turns * output as f64 * (shared + prompt + longest_context) as f64 / 2.0;
        let decode_s = read_tokens / DECODE_READ_TOKENS_PER_S;

        Self {
            toml,
            load: random.log_uniform(0.2, 3.0),
            has_session_ids: random.chance(0.7),
            mean_turns,
            estimated_capacity: SUSTAINABLE_UTILIZATION * workers as f64 / (prefill_s + decode_s),
        }
    }

    /// Searches for the highest session rate at which a stick table meets the SLO.
    fn stick_table_capacity(&self) -> Result<f64, RandomComparisonError> {
        let rate_at = |level: i64| self.estimated_capacity * RATE_STEP.powi(-level as i32);

        let mut search = Search::new(RATE_STEPS, 0, 4);
        while let Some(level) = search.next() {
            let scenario = parse(&self.to_toml(rate_at(level), true))?;
            let results = run(&scenario, Method::StickTable)?;
            search.record(results.workloads[0].meets_slo(&scenario) == Some(true));
        }

        Ok(rate_at(search.passed().unwrap_or(*RATE_STEPS.end())))
    }

    /// Renders the complete scenario file for a session rate.
    fn to_toml(&self, sessions_per_s: f64, has_session_ids: bool) -> String {
        let duration_s = (REQUESTS / self.mean_turns / sessions_per_s).clamp(20.0, 1_800.0);
        let methods = SIMPLE_METHODS
            .map(|method| format!("\"{method}\""))
            .join(", ");

        let mut toml = format!("compare = [\"covey\", \"covey-events\", {methods}]\n");
        let _ = writeln!(toml, "duration = \"{duration_s:.0}s\"");
        let _ = writeln!(toml, "{SLO}");
        toml += &self.toml;
        let _ = writeln!(toml, "session_ids = {has_session_ids}");
        let _ = writeln!(toml, "sessions = \"{:.2}/min\"", sessions_per_s * 60.0);
        toml
    }
}

/// Draws the remaining `[engine]` keys. Some engines get a low concurrency limit, host memory, or hybrid attention.
fn draw_engine_keys(random: &mut Random, cache_tokens: u64) -> String {
    match random.below(8) {
        0 => format!(
            "cache_tokens = {cache_tokens}\nslots = {}",
            random.log_uniform_int(8, 32)
        ),
        1 => format!(
            "cache_tokens = {cache_tokens}\nhost_tokens = {}",
            3 * cache_tokens
        ),
        2 => format!(
            "cache_tokens = {}\ngroups = [\"sliding:1024\", \"full\"]",
            2 * cache_tokens
        ),
        _ => format!("cache_tokens = {cache_tokens}"),
    }
}
