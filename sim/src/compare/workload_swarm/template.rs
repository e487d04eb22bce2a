//! [`ScenarioTemplate`]: combines a random fleet and its traffic with a load, and renders them as a scenario file.
//!
//! A load of 1 is the traffic whose conversations just fit into the caches, or into the slots if those fill first. A short
//! *pilot run* measures the throughput at that load, from which the arrival rate and the run's length follow.

use std::fmt::Write as _;

use super::fleet::RandomFleet;
use super::traffic::RandomTraffic;
use crate::kernel::Random;

/// The SLO of every generated scenario, which is typical for interactive use.
pub(super) const SLO: &str =
    r#"slo = { ttft = "1s", ttft_per_1000_tokens = "62.5ms", tpot = "50ms" }"#;
/// The warm-up lasts this many session lifetimes, so that conversations of all ages are present afterwards.
const WARMUP_LIFETIMES: f64 = 2.0;
/// The shortest warm-up in seconds, which gives the gateways time to measure the engines.
const WARMUP_S_MIN: f64 = 60.0;
/// The measurement lasts this many session lifetimes.
const MEASURED_LIFETIMES: f64 = 3.0;
const MEASURED_S_MIN: f64 = 90.0;
/// The faults that can be drawn, each with its name and its keys. The first four need several gateways.
const FAULTS: [(&str, &str); 7] = [
    ("partition", "partition = \"gw-0\""),
    (
        "bad links",
        "degrade = \"gw-0\"\ndelay = \"300ms\"\nloss = \"10%\"",
    ),
    ("killed gateway", "kill = \"gw-1\""),
    ("paused gateway", "pause = \"gw-1\""),
    ("killed worker", "kill = \"w0\""),
    ("slow worker", "slow = \"w0\"\nfactor = 4"),
    ("drained worker", "drain = \"w0\""),
];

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
    /// The prompt length of short questions, which have their own tenant if there are several.
    question_tokens: Option<u64>,
    setup: Setup,
}

/// What a scenario has besides its fleet and its traffic.
struct Setup {
    has_admission_control: bool,
    /// The keys of each tenant's workload. The tenants divide the traffic equally.
    tenants: Vec<String>,
    /// An entry of [`FAULTS`], which starts with the measurement.
    fault: Option<(&'static str, &'static str)>,
    fault_s: u64,
}

impl Setup {
    fn draw(seed: u64, gateways: u64) -> Self {
        let random = &mut Random::new(seed, "workload setup");
        let mut tenants = vec!["name = \"main\"\n".to_owned()];
        if random.chance(0.35) {
            tenants = ["a", "b", "c"][..random.between(2, 3) as usize]
                .iter()
                .map(|name| draw_tenant(random, name))
                .collect();
        }

        let faults = if gateways > 1 { &FAULTS } else { &FAULTS[4..] };
        Self {
            has_admission_control: random.chance(0.5),
            tenants,
            fault: random
                .chance(0.6)
                .then(|| faults[random.index(faults.len())]),
            fault_s: random.between(5, 40),
        }
    }
}

/// Draws a tenant's keys. Some tenants have a higher weight, and some use only one gateway.
fn draw_tenant(random: &mut Random, name: &str) -> String {
    let mut toml = format!("name = \"{name}\"\ntenant = \"{name}\"\n");
    if random.chance(0.3) {
        let _ = writeln!(toml, "weight = {}", random.between(2, 4));
    }
    if random.chance(0.3) {
        toml += "gateways = 1\n";
    }
    toml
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
            setup: Setup::draw(seed, fleet.gateways),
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
            setup: Setup::draw(seed, fleet.gateways),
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
        for (feature, is_present) in [
            ("open loop", self.is_open_loop),
            ("timeouts", self.timeout_s.is_some()),
            ("short questions", self.question_tokens.is_some()),
            ("admission control", self.setup.has_admission_control),
            ("tenants", self.setup.tenants.len() > 1),
        ] {
            if is_present {
                features.push(feature);
            }
        }

        features.extend(self.setup.fault.map(|(name, _)| name));
        features.extend(&self.traffic.features);
        features.extend(&self.fleet.features);
        features
    }

    /// Renders the pilot run: a closed loop at a load of 1.
    pub(super) fn pilot_toml(&self) -> String {
        let lifetime_s = (self.traffic.turns as f64 * self.traffic.turn_s()).max(15.0);

        let mut toml = "compare = [\"stick-table\"]\n".to_owned();
        toml += &self.common_toml(lifetime_s, 1.5 * lifetime_s);
        let _ = write!(toml, "\n[workload]\n{}", self.traffic.toml);
        let _ = writeln!(toml, "clients = {}", self.clients_at(1.0));
        toml
    }

    /// Renders the scenario, given the pilot run's throughput.
    pub(super) fn to_toml(&self, pilot_turns_per_s: f64) -> String {
        // Little's law gives the lifetime of a session. Excess load makes sessions last longer.
        let sessions_per_s = pilot_turns_per_s / self.traffic.turns_per_session();
        let lifetime_s = self.clients_at(self.load.max(1.0)) as f64 / sessions_per_s;

        let mut warmup_s = (WARMUP_LIFETIMES * lifetime_s).max(WARMUP_S_MIN);
        if self.is_open_loop && self.load > 1.0 {
            // The queue keeps growing until its wait reaches the timeout.
            warmup_s += 2.0 * self.timeout_s.unwrap_or_default();
        }
        let measured_s = (MEASURED_LIFETIMES * lifetime_s).max(MEASURED_S_MIN);

        let setup = &self.setup;
        let mut toml = "compare = [\"covey\", \"least-connections\"]\n".to_owned();
        let _ = writeln!(toml, "admission_control = {}", setup.has_admission_control);
        toml += &self.common_toml(warmup_s, measured_s);
        if let Some((_, keys)) = setup.fault {
            let _ = writeln!(toml, "\n[[fault]]\n{keys}\nat = \"{warmup_s:.0}s\"");
            let _ = writeln!(toml, "for = \"{}s\"", setup.fault_s);
        }
        for tenant in &setup.tenants {
            let _ = write!(toml, "\n[[workload]]\n{tenant}{}", self.traffic.toml);
            toml += &self.clients_toml(sessions_per_s);
        }

        if let Some(tokens) = self.question_tokens {
            toml += "\n[[workload]]\nname = \"questions\"\nkind = \"uniform\"\n";
            if setup.tenants.len() > 1 {
                toml += "tenant = \"questions\"\n";
            }
            let _ = writeln!(toml, "prompt_tokens = {tokens}");
            let per_min = 0.05 * pilot_turns_per_s * 60.0;
            let _ = writeln!(toml, "sessions = \"{per_min:.2}/min\"");
        }
        toml
    }

    /// Renders one tenant's clients, given the session rate at a load of 1.
    fn clients_toml(&self, sessions_per_s: f64) -> String {
        let load = self.load / self.setup.tenants.len() as f64;

        let mut toml = format!("session_ids = {}\n", self.has_session_ids);
        if self.is_open_loop {
            let per_min = load * sessions_per_s * 60.0;
            let _ = writeln!(toml, "sessions = \"{per_min:.2}/min\"");
        } else {
            let _ = writeln!(toml, "clients = {}", self.clients_at(load));
        }
        if let Some(timeout_s) = self.timeout_s {
            let _ = writeln!(
                toml,
                "timeout = \"{timeout_s:.0}s\"\non_failure = \"abandon\""
            );
        }
        toml
    }

    fn clients_at(&self, load: f64) -> u64 {
        (load * self.fleet.fitting_sessions).ceil() as u64
    }

    /// Renders the times and the fleet.
    fn common_toml(&self, warmup_s: f64, measured_s: f64) -> String {
        let mut toml = format!("seed = {}\nseeds = 1\n{SLO}\n", self.seed);
        let _ = writeln!(toml, "gateways = {}", self.fleet.gateways);
        let _ = writeln!(toml, "workers = {}", self.fleet.workers);
        let _ = writeln!(toml, "warmup = \"{warmup_s:.0}s\"");
        let _ = writeln!(toml, "duration = \"{:.0}s\"", warmup_s + measured_s);

        toml + &self.fleet.toml
    }
}
