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

mod limits;
mod links;
mod meetings;
mod newcomers;
mod nodes;
mod scheduling;
mod seeds;
mod serving;
mod workers;
mod zones;

use std::ops::RangeInclusive;

use super::{Event, Fault, NetworkPlan, Plan};
use crate::kernel::Random;

pub(crate) use scheduling::draw_scheduling;
pub(crate) use seeds::is_scheduling_seed;

/// Gateway counts to choose from uniformly. Repeated entries make small meshes more likely.
const NODES: [usize; 13] = [2, 2, 3, 3, 3, 3, 5, 5, 5, 5, 9, 9, 17];
/// Long runs exercise slow timers, such as the removal of departed workers after a minute, and long partitions.
const LONG_RUN_MS_MIN: u64 = 90_000;
const LONG_RUN_MS_MAX: u64 = 240_000;

/// Draws a fault's targets and sizes. The fields of a struct literal are drawn in the order in which they are written.
type DrawFault = fn(&Plan, &mut Random) -> Fault;

impl Plan {
    /// Generates a fleet and its faults. The same seed always produces the same plan.
    #[must_use]
    pub fn from_seed(seed: u64) -> Self {
        if seeds::is_newcomer_seed(seed) {
            newcomers::draw_newcomers(seed)
        } else if seeds::is_meeting_seed(seed) {
            meetings::draw_meeting(seed)
        } else if is_scheduling_seed(seed) {
            draw_scheduling(seed)
        } else {
            draw_mesh_faults(seed)
        }
    }

    /// Enables a fault class with the given probability. Returns the class's random stream if it is enabled.
    fn enable_with_chance(&self, label: &str, probability: f64) -> Option<Random> {
        let mut random = self.random_stream(label);
        random.chance(probability).then_some(random)
    }

    /// With the given probability, adds one fault at a random time. The time is drawn before the fault.
    fn maybe_add(&mut self, label: &str, probability: f64, draw: DrawFault) {
        if let Some(mut random) = self.enable_with_chance(label, probability) {
            let at_ms = self.draw_time_ms(&mut random);
            self.schedule(at_ms, draw(self, &mut random));
        }
    }

    /// Like [`Self::maybe_add`], but first draws the number of faults from `count`.
    fn maybe_add_some(
        &mut self,
        label: &str,
        probability: f64,
        count: RangeInclusive<u64>,
        draw: DrawFault,
    ) {
        if let Some(mut random) = self.enable_with_chance(label, probability) {
            for _ in 0..random.between(*count.start(), *count.end()) {
                let at_ms = self.draw_time_ms(&mut random);
                self.schedule(at_ms, draw(self, &mut random));
            }
        }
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
}

/// Generates a plan that concentrates on the mesh, and that can have every fault class.
fn draw_mesh_faults(seed: u64) -> Plan {
    let mut plan = draw_fleet(seed);
    serving::draw_serving(&mut plan);

    // Network faults.
    links::draw_network(&mut plan);
    links::draw_loss(&mut plan);
    links::draw_zones(&mut plan);
    links::draw_send_queues(&mut plan);
    links::draw_partitions(&mut plan);

    // Gateway faults.
    nodes::draw_clocks(&mut plan);
    nodes::draw_crashes(&mut plan);
    nodes::draw_pauses(&mut plan);
    nodes::draw_restarts(&mut plan);
    nodes::draw_saves(&mut plan);
    nodes::draw_restores_and_clones(&mut plan);
    nodes::draw_names_and_versions(&mut plan);
    nodes::draw_membership(&mut plan);
    nodes::draw_broken(&mut plan);

    // Worker faults.
    workers::draw_engine_restarts(&mut plan);
    workers::draw_removals(&mut plan);
    workers::draw_capacities(&mut plan);
    workers::draw_labels(&mut plan);

    // Reduced protocol limits and optional features.
    limits::draw_unused_block_limit(&mut plan);
    limits::draw_transfer_limits(&mut plan);
    limits::draw_state_limits(&mut plan);
    workers::draw_feeds(&mut plan);
    workers::draw_partial_discovery(&mut plan);
    workers::draw_long_cut(&mut plan);
    workers::draw_pending(&mut plan);
    serving::draw_serving_faults(&mut plan);
    scheduling::draw_scheduling_features(&mut plan);
    serving::draw_missing_start_times(&mut plan);
    serving::draw_maintenance(&mut plan);
    let until_ms = plan.faults_ms;
    zones::draw_worker_zones(&mut plan, until_ms);
    workers::draw_disabled_workers(&mut plan);

    plan.events.sort_by_key(|event| event.at_ms);
    plan
}

/// Draws the fleet size, the run length and the generated load, without any faults.
fn draw_fleet(seed: u64) -> Plan {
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
    if nodes <= 3 && (random.chance(0.1) || seeds::has_long_cut(seed)) {
        faults_ms = random.between(LONG_RUN_MS_MIN, LONG_RUN_MS_MAX);
        ops_per_min = ops_per_min.div_ceil(25);
    }
    ops_per_min = ops_per_min * 5 / nodes.max(5) as u64;

    Plan {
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
        ..Plan::default()
    }
}

/// With the given probability, draws a log-uniform integer between `from` and `to`.
fn maybe_log_uniform(random: &mut Random, probability: f64, from: u64, to: u64) -> Option<u64> {
    let is_set = random.chance(probability);
    is_set.then(|| random.log_uniform_int(from, to))
}
