//! The workload swarm: draws a fleet, its traffic and a load from a seed, and tests whether a simple method beats Covey.
//!
//! A seed becomes the text of a scenario file, so each loss can be saved and run again.

use std::fmt::Write as _;
use std::path::Path;

use serde::Serialize;

use super::search::Search;
use super::{Method, Period, measure};
use crate::kernel::Random;
use crate::scenario::file::{Overrides, Scenario};

/// The methods that need no coverage.
const SIMPLE: [Method; 4] = [
    Method::RoundRobin,
    Method::LeastLoad,
    Method::Hash,
    Method::StickTable,
];
/// Requests in the measured time.
const REQUESTS: f64 = 1_500.0;
/// Ratio between two rates that the search for the capacity tries, and its bounds in such steps from its guess.
const RATE_STEP: f64 = 1.1;
const RATE_STEPS: std::ops::RangeInclusive<i64> = -12..=24;
/// Goodput that Covey may lack. Near the capacity, chance decides more.
const GOODPUT_MARGIN: f64 = 0.05;
const GOODPUT_MARGIN_NEAR_CAPACITY: f64 = 0.1;
/// Factor by which its median time per output token may be longer, below the capacity.
const TIME_PER_TOKEN_FACTOR: f64 = 1.2;
/// Part of the cached share that must remain with KV events (I13). It is about the mean of all seeds.
const EVENTS_FACTOR: f64 = 0.99;

/// The result of one seed.
#[derive(Clone, Debug, Serialize)]
pub struct Contest {
    /// The seed.
    pub seed: u64,
    /// The load as a share of the capacity with a stick table.
    pub load: f64,
    /// Text of its scenario file.
    pub scenario: String,
    /// Results of Covey with its defaults.
    pub mesh: Period,
    /// The same with KV events.
    pub mesh_events: Period,
    /// Results of the simple methods.
    pub simple: Vec<(Method, Period)>,
}

impl Contest {
    /// Returns the simple method with the highest goodput, and that goodput.
    #[must_use]
    pub fn best_simple(&self) -> (Method, f64) {
        let goodputs = self
            .simple
            .iter()
            .map(|(method, it)| (*method, it.goodput_share.unwrap_or_default()));
        goodputs
            .max_by(|one, other| one.1.total_cmp(&other.1))
            .unwrap_or_default()
    }

    /// Describes how Covey has lost, if it has.
    #[must_use]
    pub fn loss(&self) -> Option<String> {
        let ((best, goodput), own) = (
            self.best_simple(),
            self.mesh.goodput_share.unwrap_or_default(),
        );
        let margin = if (0.8..=1.2).contains(&self.load) {
            GOODPUT_MARGIN_NEAR_CAPACITY
        } else {
            GOODPUT_MARGIN
        };
        if own < goodput - margin {
            return Some(format!(
                "goodput {:.1} %, but {:.1} % with {best}",
                own * 100.0,
                goodput * 100.0
            ));
        }
        let own_s = self
            .mesh
            .time_per_output_token_median_s
            .filter(|_| self.load < 1.0)?;
        let times = self
            .simple
            .iter()
            .filter_map(|(method, it)| Some((method, it.time_per_output_token_median_s?)));
        let (best, best_s) = times.min_by(|one, other| one.1.total_cmp(&other.1))?;
        (own_s > TIME_PER_TOKEN_FACTOR * best_s).then(|| {
            format!(
                "{:.1} ms per output token, but {:.1} ms with {best}",
                own_s * 1e3,
                best_s * 1e3
            )
        })
    }

    /// Returns the mean cached share with KV events divided by that without them, and whether that upholds I13.
    #[must_use]
    pub fn events_ratio(all: &[Self]) -> (f64, bool) {
        let sum = |of: fn(&Self) -> Option<f64>| all.iter().filter_map(of).sum::<f64>();
        let (with, without) = (sum(|it| it.mesh_events.cached), sum(|it| it.mesh.cached));
        let ratio = if without > 0.0 { with / without } else { 1.0 };
        (ratio, ratio >= EVENTS_FACTOR)
    }
}

/// Runs the scenario of a seed with each method.
///
/// # Errors
/// If a run has ended early because of a bug in Covey or in the simulator.
pub fn contest(seed: u64) -> Result<Contest, String> {
    let drawn = Drawn::new(seed);
    let run = |text: &str, method| {
        let scenario = Scenario::parse(text, Path::new("drawn.toml"), Overrides::default())
            .map_err(|why| why.to_string())?;
        let results = measure(&scenario, scenario.plan_of(method, 0), |_| {})
            .map_err(|why| format!("{method} with seed {seed}: {why}"))?;
        Ok::<_, String>((
            results.whole,
            results.workloads[0].meets_slo(&scenario) == Some(true),
        ))
    };
    let rate = |level: i64| drawn.guessed_per_s * RATE_STEP.powi(-level as i32);
    let mut search = Search::new(RATE_STEPS, 0, 4);
    while let Some(level) = search.next() {
        search.record(run(&drawn.text(rate(level), true), Method::StickTable)?.1);
    }
    let capacity = rate(search.passed().unwrap_or(*RATE_STEPS.end()));
    let scenario = drawn.text(capacity * drawn.load, drawn.has_session_ids);
    let simple = SIMPLE
        .iter()
        .map(|method| Ok((*method, run(&scenario, *method)?.0)));
    Ok(Contest {
        seed,
        load: drawn.load,
        simple: simple.collect::<Result<_, String>>()?,
        mesh: run(&scenario, Method::Mesh)?.0,
        mesh_events: run(&scenario, Method::MeshEvents)?.0,
        scenario,
    })
}

/// A scenario without its rate.
struct Drawn {
    /// Its keys, of which those of the workload are the last.
    keys: String,
    load: f64,
    has_session_ids: bool,
    mean_turns: f64,
    /// A rough estimate of the capacity, in sessions.
    guessed_per_s: f64,
}

impl Drawn {
    fn new(seed: u64) -> Self {
        let random = &mut Random::new(seed, "workload swarm");
        let (gateways, workers) = (random.magnitude(1, 6), random.magnitude(2, 8));
        let shared = if random.chance(0.8) {
            random.magnitude(200, 16_000)
        } else {
            0
        };
        let (first, next, output) = (
            random.magnitude(200, 8_000),
            random.magnitude(100, 1_500),
            random.magnitude(20, 600),
        );
        let turns_max = if random.chance(0.8) {
            random.magnitude(2, 16)
        } else {
            1
        };
        let mean_turns = (1 + turns_max) as f64 / 2.0;
        let longest = shared + 3 * (first + turns_max * (next + output)) / 2;
        let (cache, speed) = (
            random.magnitude(60_000, 400_000).max(4 * longest),
            random.magnitude(12_000, 40_000),
        );
        let mut keys = format!(
            "seed = {seed}\nseeds = 1\ngateways = {gateways}\nworkers = {workers}\n\n[engine]\nprefill_tokens_per_s = {speed}\n"
        );
        let _ = match random.below(8) {
            0 => writeln!(
                keys,
                "cache_tokens = {cache}\nslots = {}",
                random.magnitude(8, 32)
            ),
            1 => writeln!(keys, "cache_tokens = {cache}\nhost_tokens = {}", 3 * cache),
            2 => writeln!(
                keys,
                "cache_tokens = {}\ngroups = [\"sliding:1024\", \"full\"]",
                2 * cache
            ),
            _ => writeln!(keys, "cache_tokens = {cache}"),
        };
        let (prefixes, zipf) = (random.magnitude(1, 200), random.unit());
        let _ = writeln!(
            keys,
            "\n[workload]\nprefixes = {prefixes}\nzipf = {zipf:.2}\nshared_tokens = {shared}"
        );
        for (key, tokens) in [("prompt", first), ("followup", next), ("output", output)] {
            let _ = writeln!(
                keys,
                "{key}_tokens = \"{}..{}\"",
                tokens / 2,
                3 * tokens / 2
            );
        }
        let (pause_ms, streaming) = (
            random.magnitude(200, 30_000),
            [0, 50, 90, 100, 100][random.index(5)],
        );
        let _ = writeln!(
            keys,
            "turns = \"1..{turns_max}\"\npause = {{ mean = \"{pause_ms}ms\" }}\nstreaming = \"{streaming}%\""
        );
        // The time of a session at a worker: its new tokens, and its part of all steps of decoding.
        let prefill_s =
            (first as f64 + (mean_turns - 1.0) * next as f64 + shared as f64 / 4.0) / speed as f64;
        let decode_s = mean_turns * output as f64 * (shared + first + longest) as f64 / 2.0 / 15e6;
        Self {
            keys,
            load: random.log_uniform(0.2, 3.0),
            has_session_ids: random.chance(0.7),
            mean_turns,
            guessed_per_s: 0.6 * workers as f64 / (prefill_s + decode_s),
        }
    }

    fn text(&self, sessions_per_s: f64, has_session_ids: bool) -> String {
        let duration_s = (REQUESTS / self.mean_turns / sessions_per_s).clamp(20.0, 1_800.0);
        let methods = SIMPLE.map(|method| format!("\"{method}\"")).join(", ");
        format!(
            "compare = [\"mesh\", \"mesh-events\", {methods}]\nduration = \"{duration_s:.0}s\"\n{}session_ids = {has_session_ids}\nsessions = \"{:.2}/min\"\n",
            self.keys,
            sessions_per_s * 60.0
        )
    }
}
