//! [`RandomFleet`]: the gateways and engines of a random scenario.
//!
//! Fleets and caches are small, because the time to simulate an overload grows with the conversations that fit.

use std::fmt::Write as _;

use super::traffic::RandomTraffic;
use crate::kernel::Random;

/// Engine presets with full attention, for which the cache size alone determines how many conversations fit.
const PRESETS: [&str; 4] = [
    "llama-3.1-8b-h100",
    "qwen3-32b-2xh100",
    "llama-3.1-70b-fp8-4xh200",
    "qwen3-30b-a3b-fp8-2xh100",
];
/// The fraction of a cache that live conversations can fill without evicting each other. Ended ones occupy the rest.
const USABLE_CACHE_SHARE: f64 = 0.75;
/// The start of every `[engine]` table. Large blocks are faster to simulate, and the swarm compares neither mesh traffic
/// nor memory.
const ENGINE_TABLE: &str = "\n[engine]\nblock_tokens = 64\n";

/// A fleet whose caches are sized for some traffic.
pub(super) struct RandomFleet {
    pub(super) gateways: u64,
    pub(super) workers: u64,
    /// The `[engine]` table and any `[[group]]` tables.
    pub(super) toml: String,
    pub(super) features: Vec<&'static str>,
    /// An estimate of the concurrent sessions that fit into all GPU caches together, or into all slots.
    pub(super) fitting_sessions: f64,
}

impl RandomFleet {
    /// Draws a fleet in which every cache can hold at least two of the longest conversations.
    pub(super) fn draw(random: &mut Random, traffic: &RandomTraffic) -> Self {
        let gateways = match random.below(10) {
            0 => random.between(4, 8),
            1..=3 => 3,
            4..=6 => 2,
            _ => 1,
        };
        let workers = if random.chance(0.2) {
            random.between(3, 4)
        } else {
            2
        };

        let sessions = random.log_uniform_int(18, 40) / traffic.rollouts;
        let session_tokens =
            (sessions * traffic.session_tokens() / workers).max(2 * traffic.longest_context());
        let cache_tokens = session_tokens + traffic.popular_prefix_tokens();
        let usable_tokens = USABLE_CACHE_SHARE * (workers * session_tokens) as f64;

        let mut fleet = Self {
            gateways,
            workers,
            toml: ENGINE_TABLE.to_owned(),
            features: Vec::new(),
            fitting_sessions: usable_tokens / traffic.session_tokens() as f64,
        };
        fleet.draw_speeds(random);
        if random.chance(0.25) {
            fleet.features.push("cached_tokens");
            fleet.toml += "omit_cached_tokens = false\n";
        }
        fleet.draw_variant(random, cache_tokens);
        fleet
    }

    /// Draws a fleet whose slots fill before its caches. A step takes the same time whatever the batch, so only the
    /// number of requests on a worker matters.
    pub(super) fn draw_slot_bound(random: &mut Random, traffic: &RandomTraffic) -> Self {
        let workers = random.between(3, 4);
        let slots = random.log_uniform_int(12, 32);
        let sessions = slots as f64 * traffic.turn_s() / traffic.response_s();
        let cache_tokens = 2 * sessions as u64 * traffic.longest_context();

        let mut toml =
            format!("{ENGINE_TABLE}attention_tokens = 0\ndecode_read_tokens_per_s = 0\n");
        let prefill_rate = random.log_uniform_int(8_000, 16_000);
        let _ = writeln!(toml, "prefill_tokens_per_s = {prefill_rate}");
        let _ = writeln!(toml, "decode_step = \"{}ms\"", random.between(20, 30));
        let _ = writeln!(toml, "slots = {slots}\ncache_tokens = {cache_tokens}");

        Self {
            gateways: random.between(1, 2),
            workers,
            toml,
            features: vec!["slots fill first"],
            fitting_sessions: workers as f64 * sessions,
        }
    }

    fn draw_speeds(&mut self, random: &mut Random) {
        if random.chance(0.25) {
            self.features.push("GPU preset");
            let preset = PRESETS[random.index(PRESETS.len())];
            let _ = writeln!(self.toml, "preset = \"{preset}\"");
            return;
        }

        let prefill_rate = random.log_uniform_int(4_000, 16_000);
        let _ = writeln!(self.toml, "prefill_tokens_per_s = {prefill_rate}");
        let _ = writeln!(self.toml, "decode_step = \"{}ms\"", random.between(12, 25));
    }

    /// Writes the cache size, and gives most fleets one peculiarity.
    fn draw_variant(&mut self, random: &mut Random, mut cache_tokens: u64) {
        let keys = match random.below(10) {
            0 => {
                self.features.push("few slots");
                format!("slots = {}\n", random.log_uniform_int(6, 24))
            }
            1 => {
                self.features.push("CPU offloading");
                format!("host_tokens = {}\n", random.between(2, 6) * cache_tokens)
            }
            2 => {
                self.features.push("hybrid attention");
                // Both attention groups allocate from the same cache.
                cache_tokens *= 2;
                "groups = [\"sliding:1024\", \"full\"]\n".to_owned()
            }
            3 => {
                self.features.push("external store");
                let tokens = 20 * self.workers * cache_tokens;
                let rate = random.log_uniform_int(50_000, 200_000);
                format!("external_store_tokens = {tokens}\nexternal_store_tokens_per_s = {rate}\n")
            }
            4 => {
                self.features.push("misreported cache");
                let percent = [50, 70, 150, 200][random.index(4)];
                format!("reported_cache_tokens = {}\n", cache_tokens * percent / 100)
            }
            5 => self.draw_unequal_worker(random, cache_tokens),
            _ => String::new(),
        };
        let _ = write!(self.toml, "cache_tokens = {cache_tokens}\n{keys}");
    }

    /// Returns worker groups in which one worker has a larger cache and its own prefill rate.
    fn draw_unequal_worker(&mut self, random: &mut Random, cache_tokens: u64) -> String {
        self.features.push("unequal workers");
        let factor = random.log_uniform(1.5, 4.0);
        self.fitting_sessions *= 1.0 + (factor - 1.0) / self.workers as f64;

        format!(
            "\n[[group]]\nname = \"small\"\n\n[[group]]\nname = \"large\"\nworkers = 1\n\
             engine = {{ cache_tokens = {:.0}, prefill_tokens_per_s = {} }}\n",
            cache_tokens as f64 * factor,
            random.log_uniform_int(3_000, 12_000)
        )
    }
}
