//! Plans: the complete description of a simulated run. A plan is drawn from a seed, printed as JSON and replayed.
//!
//! Each class of fault is a separate field or kind of event. It is off if it is absent, empty or zero. Each class uses
//! its own random numbers, so that the removal of one class does not change the others. Shrinking depends on this.
//!
//! Here: the fields of a plan.

mod check;
mod draw;
mod fault;
pub mod file;
mod links;
pub mod presets;
mod serving;

use covey_mesh::limits::Sizes;
use serde::{Deserialize, Serialize};

use crate::workload::Traffic;
use covey_engine::Group;

pub use check::InvalidPlan;
pub(crate) use fault::has_node;
pub use fault::{Cut, Event, Fault};
pub use links::{LinkPlan, NetworkPlan, SendQueuePlan};
pub use serving::{EnginePlan, Serving, WorkerGroup, WorkerRole};

/// A gateway that repeatedly stops for a short time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Slow {
    /// The gateway.
    pub node: usize,
    /// Period of the stops in milliseconds.
    pub every_ms: u64,
    /// Duration of each stop in milliseconds.
    pub for_ms: u64,
}

/// A defect that remains after the faults have ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum Defect {
    /// The gateway has stopped and does not return.
    Dead,
    /// The gateway cannot exchange frames with any other.
    Isolated,
    /// The gateway receives no frames.
    NoInbound,
    /// Frames from the gateway do not arrive.
    NoOutbound,
    /// The wall clock is wrong.
    Clock {
        /// Milliseconds ahead of true time; negative if behind.
        ms: i64,
    },
    /// The gateway repeatedly stops for a short time.
    Slow {
        /// Period of the stops in milliseconds.
        every_ms: u64,
        /// Duration of each stop in milliseconds.
        for_ms: u64,
    },
}

/// A gateway of the minority that stays defective. The others must converge without it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Broken {
    /// The gateway.
    pub node: usize,
    /// Its defect.
    pub defect: Defect,
}

/// The complete description of a run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Plan {
    /// Seed of the plan and of all random numbers during the run.
    pub seed: u64,
    /// Number of gateways, 2 to 320.
    pub nodes: usize,
    /// Number of workers.
    pub workers: usize,
    /// Capacity of each worker in tokens. Blocks have 64 tokens.
    pub capacity_tokens: u64,
    /// Number of conversations. Their chains share prefixes.
    pub sessions: u64,
    /// Largest number of blocks in a chain.
    pub depth_max: u64,
    /// Placements per minute, summed over all gateways.
    pub ops_per_min: u64,
    /// Duration of faults and workload in milliseconds.
    pub faults_ms: u64,
    /// After convergence, the mesh must stay equal and quiet for this time, in milliseconds.
    #[serde(default)]
    pub quiet_ms: u64,
    /// Number of bits kept of each block hash. With few bits, different paths often share a 64-bit hash.
    pub hash_bits: u32,
    /// Largest set of pending prompts that a gateway announces for a worker; 0: none. Above the mesh's bound, gateways
    /// also exceed the bound for all workers.
    #[serde(default)]
    pub pending_hashes_max: u64,
    /// Reduced limits of the core.
    #[serde(default)]
    pub sizes: Sizes,
    /// Placements expire after this idle time, in milliseconds.
    pub idle_ms: u64,
    /// Start time of each gateway in milliseconds. If empty, all start within 300 ms.
    #[serde(default)]
    pub starts_ms: Vec<u64>,
    /// Initial error of each wall clock in milliseconds. If empty, all clocks are right.
    #[serde(default)]
    pub offsets_ms: Vec<i64>,
    /// Drift of each wall clock in parts per million. If empty, there is no drift.
    #[serde(default)]
    pub drifts_ppm: Vec<i64>,
    /// Delays and faults of the network.
    #[serde(default)]
    pub network: NetworkPlan,
    /// Gateways that repeatedly stop for a short time.
    #[serde(default)]
    pub slow: Vec<Slow>,
    /// Additional delay of all membership reports in milliseconds.
    #[serde(default)]
    pub member_delay_ms: u64,
    /// Largest additional delay of replies to worker probes in milliseconds.
    #[serde(default)]
    pub probe_delay_ms: u64,
    /// The minority that stays defective.
    #[serde(default)]
    pub broken: Vec<Broken>,
    /// Faults in the order of their time.
    #[serde(default)]
    pub events: Vec<Event>,
    /// Behaviour of connections.
    #[serde(default)]
    pub links: LinkPlan,
    /// Engine events; `None` if the gateways read none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub feeds: Option<FeedPlan>,
    /// Kinds of the engines' caches, for plans with events. Workers take them round robin, and an engine takes the next
    /// one when it restarts. If empty, all caches are plain.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub caches: Vec<CachePlan>,
    /// Blocks that each turn adds to a conversation; 0 for chains of random length.
    #[serde(default)]
    pub turn_blocks: u64,
    /// Warm restarts; `None` if gateways do not save their replicas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub saves: Option<SavePlan>,
    /// Clients and engines; `None` if gateways write generated ops instead of routing requests.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub serving: Option<Serving>,
    /// End of the run in virtual microseconds; `None` if it ends after convergence. Shrinking sets it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub end_us: Option<u64>,
}

/// How gateways save their replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SavePlan {
    /// Time between two saves in milliseconds.
    pub interval_ms: u64,
    /// Time between two sections of a save in milliseconds.
    pub section_ms: u64,
    /// Bit set of the gateways that lose their disks when they restart.
    #[serde(default)]
    pub lost_disks: u64,
}

/// Engine events and the faults of their delivery.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FeedPlan {
    /// Mean time between two batches of an engine in milliseconds.
    pub batch_ms: u64,
    /// Blocks that fit into an engine's cache, counting copies.
    pub copies: u64,
    /// Batches that an engine retains for replays.
    pub kept: u64,
    /// Delay of every message in milliseconds.
    #[serde(default)]
    pub delay_ms: u64,
    /// Largest additional delay of a message in milliseconds. Messages stay in order.
    #[serde(default)]
    pub jitter_ms: u64,
    /// Probability that a message of a subscription is lost.
    #[serde(default)]
    pub loss: f64,
    /// Probability that a message arrives twice.
    #[serde(default)]
    pub duplicate: f64,
    /// Probability that a replay ends too early, without its end marker.
    #[serde(default)]
    pub replay_cut: f64,
    /// Probability that a replay request has no reply.
    #[serde(default)]
    pub replay_lost: f64,
}

/// Attention groups and the host tier of an engine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CachePlan {
    /// The groups in the order of their numbers.
    pub groups: Vec<Group>,
    /// Blocks that fit into host memory; 0 if the engine does not offload.
    #[serde(default)]
    pub host_blocks: u64,
    /// Whether events of the host tier contain tokens.
    #[serde(default)]
    pub has_self_describing_events: bool,
}

impl CachePlan {
    /// Returns whether the engine has only one lane, with full attention.
    #[must_use]
    pub fn is_plain(&self) -> bool {
        self.groups == [Group::Full] && self.host_blocks == 0
    }
}

impl Default for CachePlan {
    fn default() -> Self {
        Self {
            groups: vec![Group::Full],
            host_blocks: 0,
            has_self_describing_events: false,
        }
    }
}

impl FeedPlan {
    /// Events of engines that serve requests, over a network without faults.
    pub const RELIABLE: Self = Self {
        batch_ms: 1,
        copies: 1,
        kept: 100,
        delay_ms: 1,
        jitter_ms: 0,
        loss: 0.0,
        duplicate: 0.0,
        replay_cut: 0.0,
        replay_lost: 0.0,
    };
}

impl Default for Plan {
    /// Returns a small fleet without faults, with the product's settings and the fewest generated ops.
    fn default() -> Self {
        Self {
            seed: 0,
            nodes: 2,
            workers: 1,
            capacity_tokens: 100_000,
            sessions: 1,
            depth_max: 1,
            ops_per_min: 1,
            faults_ms: 10_000,
            quiet_ms: 0,
            hash_bits: 64,
            pending_hashes_max: 0,
            sizes: Sizes::default(),
            // The default of the gateway.
            idle_ms: 3_600_000,
            starts_ms: Vec::new(),
            offsets_ms: Vec::new(),
            drifts_ppm: Vec::new(),
            network: NetworkPlan::default(),
            slow: Vec::new(),
            member_delay_ms: 0,
            probe_delay_ms: 0,
            broken: Vec::new(),
            events: Vec::new(),
            links: LinkPlan::default(),
            feeds: None,
            caches: Vec::new(),
            turn_blocks: 0,
            saves: None,
            serving: None,
            end_us: None,
        }
    }
}

impl Plan {
    /// Returns whether the gateways connect to each other.
    #[must_use]
    pub fn has_mesh(&self) -> bool {
        self.nodes > 1 && self.serving.as_ref().is_none_or(|it| it.method.has_mesh())
    }

    /// Returns the groups of all workers, in the order of their numbers. A plan without clients has none.
    #[must_use]
    pub fn groups(&self) -> Vec<WorkerGroup> {
        let Some(serving) = &self.serving else {
            return Vec::new();
        };
        let mut groups = serving.groups.clone();
        groups.push(WorkerGroup::new(
            self.workers,
            self.capacity_tokens,
            serving.engine.clone(),
        ));
        let mut left = self.workers;
        for group in &mut groups {
            group.workers = group.workers.min(left);
            left -= group.workers;
        }
        groups.retain(|group| group.workers > 0);
        groups
    }

    /// Returns the workloads.
    #[must_use]
    pub fn traffic(&self) -> Vec<Traffic> {
        self.serving
            .as_ref()
            .map(|it| it.workload.traffic())
            .unwrap_or_default()
    }

    /// Returns the defect that a gateway keeps after the faults, if any.
    #[must_use]
    pub fn defect(&self, node: usize) -> Option<Defect> {
        self.broken
            .iter()
            .find(|broken| broken.node == node)
            .map(|broken| broken.defect)
    }
}
