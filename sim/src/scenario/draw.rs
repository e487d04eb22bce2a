//! Generates a random [`Plan`] from a seed, for swarm testing.
//!
//! In swarm testing, each run enables a random subset of the fault classes. Most classes are enabled with probability
//! ½, and their sizes are log-uniform. Classes that make a run less informative while they are active, such as cloned
//! gateways and frozen clocks, are rarer.
//!
//! Each class draws from a separate, labelled random stream. Changing a label or the order of draws changes the plan
//! that a seed produces.
//!
//! Every third seed simulates clients, real routers and engines. The other seeds feed generated operations directly to
//! the gateways' mesh nodes. Half of the seeds with clients concentrate on the scheduler instead of the mesh. One
//! seed in fifteen lets gateways with different [histories](meetings) meet.
//!
//! The last hundred seeds of every thousand all have clients, and spread the fleet over zones. Two thirds of them
//! concentrate on the scheduler.

mod links;
mod meetings;
mod newcomers;
mod nodes;
mod scheduling;
mod serving;
mod workers;
mod zones;

use super::{Event, Fault, NetworkPlan, Plan};
use crate::kernel::Random;

/// Gateway counts to choose from uniformly. Repeated entries make small meshes more likely.
const NODES: [usize; 13] = [2, 2, 3, 3, 3, 3, 5, 5, 5, 5, 9, 9, 17];
/// Long runs exercise slow timers, such as the removal of departed workers after a minute, and long partitions.
const LONG_RUN_MS_MIN: u64 = 90_000;
const LONG_RUN_MS_MAX: u64 = 240_000;

impl Plan {
    /// Generates a fleet and its faults. The same seed always produces the same plan.
    #[must_use]
    pub fn from_seed(seed: u64) -> Self {
        if Self::is_newcomer_seed(seed) {
            return Self::draw_newcomers(seed);
        }
        if Self::is_meeting_seed(seed) {
            return Self::draw_meeting(seed);
        }
        if Self::is_scheduling_seed(seed) {
            return Self::draw_scheduling(seed);
        }

        let mut plan = Self::draw_fleet(seed);
        plan.draw_serving();

        // Network faults.
        plan.draw_network();
        plan.draw_loss();
        plan.draw_zones();
        plan.draw_send_queues();
        plan.draw_partitions();

        // Gateway faults.
        plan.draw_clocks();
        plan.draw_crashes();
        plan.draw_pauses();
        plan.draw_restarts();
        plan.draw_saves();
        plan.draw_restores_and_clones();
        plan.draw_names_and_versions();
        plan.draw_membership();
        plan.draw_broken();

        // Worker faults.
        plan.draw_engine_restarts();
        plan.draw_removals();
        plan.draw_capacities();
        plan.draw_labels();

        // Reduced protocol limits and optional features.
        plan.draw_unused_block_limit();
        plan.draw_transfer_limits();
        plan.draw_state_limits();
        plan.draw_feeds();
        plan.draw_partial_discovery();
        plan.draw_long_cut();
        plan.draw_pending();
        plan.draw_serving_faults();
        plan.draw_scheduling_features();
        plan.draw_missing_start_times();
        plan.draw_maintenance();
        plan.draw_worker_zones(plan.faults_ms);
        plan.draw_disabled_workers();

        plan.events.sort_by_key(|event| event.at_ms);
        plan
    }

    /// Returns whether a seed generates a long run that concentrates on the scheduler.
    pub(crate) const fn is_scheduling_seed(seed: u64) -> bool {
        if Self::is_zoned_seed(seed) {
            return seed % 3 != 2;
        }
        seed % 6 == 5
    }

    /// Returns whether a seed has a partition of minutes, provided that its mesh is small and has no clients.
    fn has_long_cut(seed: u64) -> bool {
        Random::new(seed, "has long cut").chance(0.15)
    }

    /// Draws the fleet size, the run length and the generated load, without any faults.
    fn draw_fleet(seed: u64) -> Self {
        let mut random = Random::new(seed, "size");
        let nodes = NODES[random.index(NODES.len())];
        let workers = if random.chance(0.15) {
            random.between(13, 64)
        } else {
            random.log_uniform_int(1, 12)
        };

        // Long runs and large meshes get a lower operation rate, which keeps them cheap to simulate.
        let mut faults_ms = random.between(4_000, 12_000);
        let mut ops_per_min = 60 * random.log_uniform_int(200, 2_500);
        if nodes <= 3 && (random.chance(0.1) || Self::has_long_cut(seed)) {
            faults_ms = random.between(LONG_RUN_MS_MIN, LONG_RUN_MS_MAX);
            ops_per_min = ops_per_min.div_ceil(25);
        }
        ops_per_min = ops_per_min * 5 / nodes.max(5) as u64;

        Self {
            seed,
            nodes,
            workers: workers as usize,
            capacity_tokens: random.log_uniform_int(64, 300_000),
            sessions: random.between(1, 24),
            depth_max: random.log_uniform_int(2, 80),
            ops_per_min,
            faults_ms,
            quiet_ms: 2_000,
            responses_ppm: 20_000,
            // Short hashes force collisions.
            hash_bits: if random.chance(0.2) { 6 } else { 64 },
            // A short idle timeout makes replicated entries expire during the run.
            idle_ms: if random.chance(0.3) {
                random.between(1_500, 6_000)
            } else {
                3_600_000
            },
            network: NetworkPlan {
                delay_ms: 1,
                ..NetworkPlan::default()
            },
            ..Self::default()
        }
    }

    /// Enables a fault class with the given probability. Returns the class's random stream if it is enabled.
    fn enable_with_chance(&self, label: &str, probability: f64) -> Option<Random> {
        let mut random = self.random_stream(label);
        random.chance(probability).then_some(random)
    }

    fn random_stream(&self, label: &str) -> Random {
        Random::new(self.seed, label)
    }

    /// Adds a fault at `at_ms`, or at the end of the fault phase if that is earlier.
    fn schedule(&mut self, at_ms: u64, fault: Fault) {
        let at_ms = at_ms.min(self.faults_ms);
        self.events.push(Event { at_ms, fault });
    }

    /// Draws a time within the fault phase.
    fn draw_time_ms(&self, random: &mut Random) -> u64 {
        random.below(self.faults_ms)
    }

    /// Sometimes lowers the number of unused blocks that a replica keeps, so that garbage collection runs.
    fn draw_unused_block_limit(&mut self) {
        let Some(mut random) = self.enable_with_chance("unused", 0.4) else {
            return;
        };
        self.sizes.unused_blocks = random.log_uniform_int(1, 100) - 1;

        // With few conversations, some worker always has each one cached, and no block becomes unused.
        if random.chance(0.4) {
            self.sessions *= 20;
        }
    }

    /// Lowers a random subset of the limits on logs, frames and anti-entropy repair. Low limits let a small mesh reach
    /// states that otherwise need a large one.
    fn draw_transfer_limits(&mut self) {
        const REPLY_BYTES_PER_ENTRY_MIN: u64 = 2;

        let mut random = self.random_stream("sizes");
        let sizes = &mut self.sizes;

        if random.chance(0.5) {
            // Scale the minimum reply size with the state. A repair with hundreds of round trips only slows the run.
            let ops = self.ops_per_min * self.faults_ms / 60_000;
            let blocks = (self.capacity_tokens / 64 + 1) * self.workers as u64;
            let bytes_min = (ops.min(blocks) * REPLY_BYTES_PER_ENTRY_MIN).max(1);
            sizes.reply_bytes = random.log_uniform_int(1, 8_000).max(bytes_min) as usize;
        }

        if random.chance(0.5) {
            sizes.log_bytes = random.log_uniform_int(300, 60_000) as usize;
        }
        if random.chance(0.3) {
            sizes.log_age_ms = random.log_uniform_int(200, 8_000);
        }
        if random.chance(0.3) {
            let bytes_min = if self.nodes > 5 { 256 } else { 1 };
            sizes.frame_bytes = random.log_uniform_int(bytes_min, 2_000) as usize;
        }

        // Make repairs compare state in smaller pieces, and throttle them.
        if random.chance(0.5) {
            sizes.bucket_segments = random.log_uniform_int(1, 16) as usize;
            sizes.buckets = random.log_uniform_int(1, 16) as usize;
            sizes.window_workers = random.log_uniform_int(1, 32) as usize;
        }
        if random.chance(0.3) {
            sizes.permits = 1;
            sizes.repair_bytes_per_s = random.log_uniform_int(200_000, 4_000_000);
        }
    }

    /// Lowers a random subset of the limits on retained state, and sometimes shortens the periodic repair interval.
    fn draw_state_limits(&mut self) {
        let mut random = self.random_stream("bounds");
        let sizes = &mut self.sizes;

        if random.chance(0.3) {
            sizes.held_bytes = random.log_uniform_int(2_000, 200_000) as usize;
        }
        if random.chance(0.4) {
            // The version vector must fit all live gateways, or they would keep taking new replica IDs forever.
            let ids_min = self.nodes as u64 + 2;
            sizes.replica_ids = random.between(ids_min, 2 * ids_min) as usize;
        }
        if random.chance(0.4) {
            sizes.tombstones = random.log_uniform_int(1, 4) as usize;
        }
        if random.chance(0.5) {
            sizes.periodic_repair_ms = random.log_uniform_int(1_500, 20_000);
        }
    }
}
