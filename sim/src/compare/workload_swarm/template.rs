//! [`ScenarioTemplate`]: combines a random fleet and its traffic with a load, and renders them as a scenario file.
//!
//! A load of 1 is the traffic whose conversations just fit into the caches, or into the slots if those fill first. A short
//! *pilot run* measures the throughput at that load, from which the arrival rate and the run's length follow.

use std::fmt::Write as _;

use super::fleet::RandomFleet;
use super::traffic::RandomTraffic;
use crate::compare::method::Method;
use crate::kernel::Random;

/// The SLO of every generated scenario, which is typical for interactive use.
const SLO: &str = r#"slo = { ttft = "1s", ttft_per_1000_tokens = "62.5ms", tpot = "50ms" }"#;
/// The warm-up lasts this many session lifetimes, so that conversations of all ages are present afterwards.
const WARMUP_LIFETIMES: f64 = 2.0;
/// The shortest warm-up in seconds, which gives the gateways time to measure the engines.
const WARMUP_S_MIN: f64 = 60.0;
/// The measurement lasts this many session lifetimes.
const MEASURED_LIFETIMES: f64 = 3.0;
const MEASURED_S_MIN: f64 = 90.0;

/// A random scenario whose arrival rate and duration have yet to be chosen.
pub(super) struct ScenarioTemplate {
    /// The load, relative to the load at which the conversations just fit into the caches or the slots.
    pub(super) load: f64,
    seed: u64,
    traffic: RandomTraffic,
    fleet: RandomFleet,
    is_open_loop: bool,
    has_session_ids: bool,
    /// After how many seconds without output a client abandons its task.
    timeout_s: Option<f64>,
    /// The prompt length of short questions that share the main workload's tenant.
    question_tokens: Option<u64>,
}

impl ScenarioTemplate {
    /// Draws a scenario. Two in three overload the caches.
    pub(super) fn from_seed(seed: u64) -> Self {
        let random = &mut Random::new(seed, "slot-bound workload");
        if random.chance(0.12) {
            return Self::draw_slot_bound(seed, random);
        }

        let random = &mut Random::new(seed, "workload swarm");
        let traffic = RandomTraffic::draw(random);
        let fleet = RandomFleet::draw(random, &traffic);

        let is_open_loop = random.chance(0.35);
        let load = if random.chance(0.25) {
            random.log_uniform(0.4, 1.0)
        } else if is_open_loop {
            random.log_uniform(1.0, 2.0)
        } else {
            random.log_uniform(1.3, 3.5)
        };

        // An overloaded open loop only has a steady state if its clients give up.
        let has_timeout = is_open_loop || random.chance(0.2);
        let mut timeout_s = random.log_uniform(15.0, 60.0);
        if traffic.has_non_streaming_clients {
            timeout_s += 3.0 * traffic.response_s();
        }

        Self {
            load,
            seed,
            traffic,
            fleet,
            is_open_loop,
            has_session_ids: random.chance(0.5),
            timeout_s: has_timeout.then_some(timeout_s),
            question_tokens: random.chance(0.2).then(|| random.log_uniform_int(50, 500)),
        }
    }

    /// Draws long responses at an arrival rate that almost fills the slots. An uneven load then shows in the p99 TTFT.
    fn draw_slot_bound(seed: u64, random: &mut Random) -> Self {
        let traffic = RandomTraffic::draw_long_chats(random);
        let fleet = RandomFleet::draw_slot_bound(random, &traffic);

        Self {
            load: random.log_uniform(0.75, 0.98),
            seed,
            traffic,
            fleet,
            is_open_loop: true,
            has_session_ids: random.chance(0.5),
            timeout_s: None,
            question_tokens: None,
        }
    }

    /// Lists what distinguishes the scenario.
    pub(super) fn features(&self) -> Vec<&'static str> {
        let mut features = Vec::new();
        if self.is_open_loop {
            features.push("open loop");
        }
        if self.timeout_s.is_some() {
            features.push("timeouts");
        }
        if self.question_tokens.is_some() {
            features.push("short questions");
        }

        features.extend(&self.traffic.features);
        features.extend(&self.fleet.features);
        features
    }

    /// Renders the pilot run: a closed loop at a load of 1.
    pub(super) fn pilot_toml(&self) -> String {
        let lifetime_s = (self.traffic.turns as f64 * self.traffic.turn_s()).max(15.0);

        let mut toml = self.common_toml(lifetime_s, 1.5 * lifetime_s);
        let _ = writeln!(toml, "clients = {}", self.clients_at(1.0));
        toml
    }

    /// Renders the scenario that compares Covey with `methods`, given the pilot run's throughput.
    pub(super) fn to_toml(&self, pilot_turns_per_s: f64, methods: &[Method]) -> String {
        // Little's law gives the lifetime of a session. Excess load makes sessions last longer.
        let sessions_per_s = pilot_turns_per_s / self.traffic.turns_per_session();
        let lifetime_s = self.clients_at(self.load.max(1.0)) as f64 / sessions_per_s;

        let mut warmup_s = (WARMUP_LIFETIMES * lifetime_s).max(WARMUP_S_MIN);
        if self.is_open_loop && self.load > 1.0 {
            // The queue keeps growing until its wait reaches the timeout.
            warmup_s += 2.0 * self.timeout_s.unwrap_or_default();
        }
        let measured_s = (MEASURED_LIFETIMES * lifetime_s).max(MEASURED_S_MIN);

        let mut toml = compare_key(methods) + "admission_control = true\n";
        toml += &self.common_toml(warmup_s, measured_s);
        let _ = writeln!(toml, "session_ids = {}", self.has_session_ids);
        if self.is_open_loop {
            let _ = writeln!(
                toml,
                "sessions = \"{:.2}/min\"",
                self.load * sessions_per_s * 60.0
            );
        } else {
            let _ = writeln!(toml, "clients = {}", self.clients_at(self.load));
        }
        if let Some(timeout_s) = self.timeout_s {
            let _ = writeln!(
                toml,
                "timeout = \"{timeout_s:.0}s\"\non_failure = \"abandon\""
            );
        }

        if let Some(tokens) = self.question_tokens {
            toml += "\n[[workload]]\nname = \"questions\"\nkind = \"uniform\"\n";
            let _ = writeln!(toml, "prompt_tokens = {tokens}");
            let _ = writeln!(
                toml,
                "sessions = \"{:.2}/min\"",
                0.05 * pilot_turns_per_s * 60.0
            );
        }
        toml
    }

    fn clients_at(&self, load: f64) -> u64 {
        (load * self.fleet.fitting_sessions).ceil() as u64
    }

    /// Renders TOML that ends inside the main workload's table, so that more of its keys can be appended.
    fn common_toml(&self, warmup_s: f64, measured_s: f64) -> String {
        let mut toml = format!("seed = {}\nseeds = 1\n{SLO}\n", self.seed);
        let _ = writeln!(toml, "gateways = {}", self.fleet.gateways);
        let _ = writeln!(toml, "workers = {}", self.fleet.workers);
        let _ = writeln!(toml, "warmup = \"{warmup_s:.0}s\"");
        let _ = writeln!(toml, "duration = \"{:.0}s\"", warmup_s + measured_s);

        toml += &self.fleet.toml;
        toml += "\n[[workload]]\nname = \"main\"\n";
        toml + &self.traffic.toml
    }
}

/// Renders the `compare` key with Covey first, and without duplicates.
fn compare_key(methods: &[Method]) -> String {
    let mut names = vec![Method::Covey.to_string()];
    for name in methods.iter().map(Method::to_string) {
        if !names.contains(&name) {
            names.push(name);
        }
    }
    format!("compare = [\"{}\"]\n", names.join("\", \""))
}
