//! Draws a plan from a seed. Most classes of faults are present with probability ½, and magnitudes are log-uniform.
//!
//! Some classes are rarer, because a run is less informative while they act: cloned and restored gateways (0.15 each),
//! equal names, newer versions and frozen clocks (0.25), clocks decades ahead (0.1), long runs (0.05).
//!
//! Every third seed has clients, real routers and engines (`serving`). In the others, the nodes receive generated ops.

mod links;
mod nodes;
mod serving;
mod workers;

use super::{Event, Fault, NetworkPlan, Plan};
use crate::kernel::Random;

/// Numbers of gateways. Each entry has the same probability.
const NODES: [usize; 13] = [2, 2, 3, 3, 3, 3, 5, 5, 5, 5, 9, 9, 17];
/// Duration of long runs in milliseconds: unlisted workers are removed after a minute.
const LONG_MS: (u64, u64) = (90_000, 240_000);

impl Plan {
    /// Returns the plan of a seed.
    #[must_use]
    pub fn from_seed(seed: u64) -> Self {
        let mut plan = Self::sized(seed);
        plan.draw_serving();
        plan.draw_network();
        plan.draw_send_queues();
        plan.draw_partitions();
        plan.draw_clocks();
        plan.draw_crashes();
        plan.draw_pauses();
        plan.draw_restarts();
        plan.draw_saves();
        plan.draw_copies();
        plan.draw_names_and_versions();
        plan.draw_membership();
        plan.draw_broken();
        plan.draw_engines();
        plan.draw_removals();
        plan.draw_capacities();
        plan.draw_labels();
        plan.draw_sizes();
        plan.draw_feeds();
        plan.draw_lists();
        plan.draw_pending();
        plan.draw_serving_faults();
        plan.events.sort_by_key(|event| event.at_ms);
        plan
    }

    fn sized(seed: u64) -> Self {
        let mut size = Random::new(seed, "size");
        let nodes = NODES[size.index(NODES.len())];
        let workers = if size.chance(0.15) {
            size.between(13, 64)
        } else {
            size.magnitude(1, 12)
        } as usize;
        let mut faults_ms = size.between(4_000, 12_000);
        let mut ops_per_min = 60 * size.magnitude(200, 2_500);
        if nodes <= 3 && size.chance(0.1) {
            faults_ms = size.between(LONG_MS.0, LONG_MS.1);
            ops_per_min = ops_per_min.div_ceil(25);
        }
        // The cost of a run grows with the number of gateways.
        ops_per_min = ops_per_min * 5 / nodes.max(5) as u64;
        Self {
            seed,
            nodes,
            workers,
            capacity_tokens: size.magnitude(64, 300_000),
            sessions: size.between(1, 24),
            depth_max: size.magnitude(2, 80),
            ops_per_min,
            faults_ms,
            quiet_ms: 2_000,
            hash_bits: if size.chance(0.2) { 6 } else { 64 },
            idle_ms: if size.chance(0.3) {
                size.between(1_500, 6_000)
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

    /// Returns the random numbers for a concern with probability `p`.
    fn random_if(&self, concern: &str, p: f64) -> Option<Random> {
        let mut random = self.random(concern);
        random.chance(p).then_some(random)
    }

    fn random(&self, concern: &str) -> Random {
        Random::new(self.seed, concern)
    }

    fn event(&mut self, at_ms: u64, fault: Fault) {
        let at_ms = at_ms.min(self.faults_ms);
        self.events.push(Event { at_ms, fault });
    }

    fn moment(&self, random: &mut Random) -> u64 {
        random.below(self.faults_ms)
    }

    /// Small limits let small meshes reach the states of large ones. Limits that would make a repair session take
    /// hundreds of round trips are avoided, because they only make runs longer.
    fn draw_sizes(&mut self) {
        let (mut random, mut bounds) = (self.random("sizes"), self.random("bounds"));
        let mut unused = self.random("unused");
        if unused.chance(0.4) {
            self.sizes.unused_blocks = unused.magnitude(1, 100) - 1;
            // With few conversations, each chain always has some holder.
            self.sessions *= if unused.chance(0.4) { 20 } else { 1 };
        }
        let sizes = &mut self.sizes;
        if random.chance(0.5) {
            let rows = self.ops_per_min * self.faults_ms / 60_000;
            let blocks = (self.capacity_tokens / 64 + 1) * self.workers as u64;
            let least = (rows.min(blocks) * 80 / 40).max(1);
            sizes.reply_bytes = random.magnitude(1, 8_000).max(least) as usize;
        }
        if random.chance(0.5) {
            sizes.log_bytes = random.magnitude(300, 60_000) as usize;
        }
        if random.chance(0.3) {
            sizes.log_age_ms = random.magnitude(200, 8_000);
        }
        if random.chance(0.3) {
            let least = if self.nodes > 5 { 256 } else { 1 };
            sizes.frame_bytes = random.magnitude(least, 2_000) as usize;
        }
        if random.chance(0.5) {
            sizes.bucket_segments = random.magnitude(1, 16) as usize;
            sizes.buckets = random.magnitude(1, 16) as usize;
            sizes.window_workers = random.magnitude(1, 32) as usize;
        }
        if random.chance(0.3) {
            sizes.permits = 1;
            sizes.repair_bytes_per_s = random.magnitude(200_000, 4_000_000);
        }
        if bounds.chance(0.3) {
            sizes.held_bytes = bounds.magnitude(2_000, 200_000) as usize;
        }
        if bounds.chance(0.4) {
            // All live gateways must fit, or they would take new replica IDs without end.
            let live = self.nodes as u64 + 2;
            sizes.replica_ids = bounds.between(live, 2 * live) as usize;
        }
        if bounds.chance(0.4) {
            sizes.tombstones = bounds.magnitude(1, 4) as usize;
        }
        if bounds.chance(0.5) {
            sizes.periodic_repair_ms = bounds.magnitude(1_500, 20_000);
        }
    }
}
