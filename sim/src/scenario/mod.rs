//! Describes what to simulate. A [`Plan`] fully determines one run, and comes from a seed or a scenario file.
//!
//! Each fault class is a separate field or event kind, and is disabled when absent, empty or zero. Each class also has
//! a separate random stream, so removing one class does not affect the others. Test case shrinking relies on this.
//!
//! A plan either simulates clients and engines ([`Serving`]), or tests only replication. In the latter case, the
//! gateways generate synthetic *placements*: records that a worker accepted a prompt.
//!
//! Users save plans as scenario files. Every field and variant in a plan therefore states its key in the file with
//! `serde(rename)`. A Rust name can change freely, but a key cannot, and a new field needs a default.

mod autoscaler;
mod checks;
mod cut;
mod draw;
mod fault;
pub mod file;
mod links;
mod method;
pub mod presets;
mod serving;
mod validate;
mod zone;

use std::collections::BTreeSet;

use covey_crdt::limits::TOMBSTONES_MAX;
use covey_engine::Group;
use covey_mesh::limits::Sizes;
use serde::{Deserialize, Serialize};

use crate::workload::{Traffic, is_default};

pub use autoscaler::{AutoscalerPlan, ScalingMetric};
pub use checks::Checks;
pub(crate) use checks::{AGREEMENT_US, PENDING_NUMBERS};
pub(crate) use cut::has_node;
pub use cut::{Cut, Span};
pub(crate) use draw::{draw_scheduling, is_scheduling_seed};
pub use fault::{Event, Fault, PathFault, Process};
pub use links::{LinkPlan, MILLION, NetworkPlan, PathOverride, SendQueuePlan};
pub use method::Method;
pub use serving::{DescriptionPlan, EnginePlan, Serving, WorkerGroup, WorkerRole};
pub use validate::InvalidPlan;
pub use zone::Zone;

/// A gateway that stalls periodically.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Slow {
    /// The gateway.
    #[serde(rename = "node")]
    pub node: usize,
    /// Interval between stalls in milliseconds.
    #[serde(rename = "every_ms")]
    pub every_ms: u64,
    /// Duration of each stall in milliseconds.
    #[serde(rename = "for_ms")]
    pub for_ms: u64,
}

/// A defect that remains after the faults have ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum Defect {
    /// The gateway has stopped and does not return.
    #[serde(rename = "dead")]
    Dead,
    /// The gateway cannot exchange frames with any other.
    #[serde(rename = "isolated")]
    Isolated,
    /// The gateway receives no frames.
    #[serde(rename = "no-inbound")]
    NoInbound,
    /// Frames from the gateway do not arrive.
    #[serde(rename = "no-outbound")]
    NoOutbound,
    /// The wall clock steps when the faults end. The gateway must converge like a healthy one.
    #[serde(rename = "clock")]
    Clock {
        /// Milliseconds ahead of true time; negative if behind.
        #[serde(rename = "ms")]
        ms: i64,
    },
    /// The gateway stalls periodically.
    #[serde(rename = "slow")]
    Slow {
        /// Interval between stalls in milliseconds.
        #[serde(rename = "every_ms")]
        every_ms: u64,
        /// Duration of each stall in milliseconds.
        #[serde(rename = "for_ms")]
        for_ms: u64,
    },
}

/// A gateway with a permanent defect. The healthy majority must converge without it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Broken {
    /// The gateway.
    #[serde(rename = "node")]
    pub node: usize,
    /// What is wrong with the gateway.
    #[serde(rename = "defect")]
    pub defect: Defect,
}

/// The complete description of a run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Plan {
    /// The seed for all randomness in the run.
    #[serde(rename = "seed")]
    pub seed: u64,
    /// Number of gateways, up to 320. A plan without clients needs at least two.
    #[serde(rename = "nodes")]
    pub nodes: usize,
    /// Number of workers.
    #[serde(rename = "workers")]
    pub workers: usize,
    /// Each worker's cache size in tokens. Blocks have 64 tokens.
    #[serde(rename = "capacity_tokens")]
    pub capacity_tokens: u64,
    /// Number of conversations that generated placements are drawn from. Conversations share prefixes.
    #[serde(rename = "sessions")]
    pub sessions: u64,
    /// Maximum length of a generated placement, in blocks.
    #[serde(rename = "depth_max")]
    pub depth_max: u64,
    /// Placements per minute, summed over all gateways.
    #[serde(rename = "ops_per_min")]
    pub ops_per_min: u64,
    /// Length of the fault phase, during which faults and load are injected, in milliseconds.
    #[serde(rename = "faults_ms")]
    pub faults_ms: u64,
    /// How long replicas must stay equal and idle after converging, in milliseconds.
    #[serde(rename = "quiet_ms", default)]
    pub quiet_ms: u64,
    /// How many bits of each block hash to keep. Low values force hash collisions.
    #[serde(rename = "hash_bits")]
    pub hash_bits: u32,
    /// Maximum number of in-flight prompt hashes that a gateway announces per worker, or 0 for none. If this exceeds
    /// the mesh's per-worker limit, gateways also exceed the overall limit.
    #[serde(rename = "pending_hashes_max", default)]
    pub pending_hashes_max: u64,
    /// The mesh protocol's limits, which a plan can lower.
    #[serde(rename = "sizes", default)]
    pub sizes: Sizes,
    /// Placements expire after this idle time, in milliseconds.
    #[serde(rename = "idle_ms")]
    pub idle_ms: u64,
    /// Start time of each gateway in milliseconds. If empty, all start within 300 ms.
    #[serde(rename = "starts_ms", default)]
    pub starts_ms: Vec<u64>,
    /// Each wall clock's initial error in milliseconds. If empty, all clocks are correct.
    #[serde(rename = "offsets_ms", default)]
    pub offsets_ms: Vec<i64>,
    /// Drift of each machine's oscillator, and so of both its clocks, in parts per million. If empty, there is no drift.
    #[serde(rename = "drifts_ppm", default)]
    pub drifts_ppm: Vec<i64>,
    /// Network delays and failures.
    #[serde(rename = "network", default)]
    pub network: NetworkPlan,
    /// Gateways that stall periodically.
    #[serde(rename = "slow", default)]
    pub slow: Vec<Slow>,
    /// Additional delay of all membership reports in milliseconds.
    #[serde(rename = "member_delay_ms", default)]
    pub member_delay_ms: u64,
    /// Maximum extra delay for responses to worker probes, in milliseconds.
    #[serde(rename = "probe_delay_ms", default)]
    pub probe_delay_ms: u64,
    /// Gateways with permanent defects. They must be a minority.
    #[serde(rename = "broken", default)]
    pub broken: Vec<Broken>,
    /// Faults in chronological order.
    #[serde(rename = "events", default)]
    pub events: Vec<Event>,
    /// Connection setup and timeouts.
    #[serde(rename = "links", default)]
    pub links: LinkPlan,
    /// KV event delivery, or `None` if the gateways do not subscribe to KV events.
    #[serde(rename = "feeds", default, skip_serializing_if = "Option::is_none")]
    pub feeds: Option<FeedPlan>,
    /// Cache layouts for plans with KV events. They are assigned to workers round robin, and an engine switches to the
    /// next one when it restarts. If empty, all caches use the default layout.
    #[serde(rename = "caches", default, skip_serializing_if = "Vec::is_empty")]
    pub caches: Vec<CachePlan>,
    /// Blocks that each turn adds to a conversation; 0 for chains of random length.
    #[serde(rename = "turn_blocks", default)]
    pub turn_blocks: u64,
    /// How many of a million generated placements record a stored response.
    #[serde(rename = "responses_ppm", default, skip_serializing_if = "is_default")]
    pub responses_ppm: u64,
    /// Warm restarts; `None` if gateways do not save their replicas.
    #[serde(rename = "saves", default, skip_serializing_if = "Option::is_none")]
    pub saves: Option<SavePlan>,
    /// Clients and engines; `None` if gateways write generated ops instead of routing requests.
    #[serde(rename = "serving", default, skip_serializing_if = "Option::is_none")]
    pub serving: Option<Serving>,
    /// End of the run in virtual microseconds; `None` if it ends after convergence. Shrinking sets it.
    #[serde(rename = "end_us", default, skip_serializing_if = "Option::is_none")]
    pub end_us: Option<u64>,
}

/// How gateways save their replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SavePlan {
    /// Time between two saves in milliseconds.
    #[serde(rename = "interval_ms")]
    pub interval_ms: u64,
    /// Time between two sections of a save in milliseconds.
    #[serde(rename = "section_ms")]
    pub section_ms: u64,
    /// Bitmask of the gateways that lose their disks when they restart.
    #[serde(rename = "lost_disks", default)]
    pub lost_disks: u64,
    /// Bitmask of the gateways that cannot use their saved replica, and restart with only the operators' commands.
    #[serde(rename = "lost_replicas", default, skip_serializing_if = "is_default")]
    pub lost_replicas: u64,
}

/// How engines publish KV events, and how unreliable their delivery is.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FeedPlan {
    /// Mean time between an engine's event batches, in milliseconds.
    #[serde(rename = "batch_ms")]
    pub batch_ms: u64,
    /// An engine's cache size in blocks. Duplicate copies of a block count separately.
    #[serde(rename = "copies")]
    pub copies: u64,
    /// Batches that an engine retains for replays.
    #[serde(rename = "kept")]
    pub retained_batches: u64,
    /// Delay of every message in milliseconds.
    #[serde(rename = "delay_ms", default)]
    pub delay_ms: u64,
    /// Maximum random extra delay in milliseconds. Messages stay in order.
    #[serde(rename = "jitter_ms", default)]
    pub jitter_ms: u64,
    /// Probability that a published message is lost.
    #[serde(rename = "loss", default)]
    pub loss: f64,
    /// Probability that a message arrives twice.
    #[serde(rename = "duplicate", default)]
    pub duplicate: f64,
    /// Probability that a replay ends too early, without its end marker.
    #[serde(rename = "replay_cut", default)]
    pub replay_cut: f64,
    /// Probability that a replay request gets no reply.
    #[serde(rename = "replay_lost", default)]
    pub replay_lost: f64,
}

/// An engine's KV cache layout: its attention groups and host memory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CachePlan {
    /// The attention groups, indexed by group number.
    #[serde(rename = "groups")]
    pub groups: Vec<Group>,
    /// Blocks that fit into host memory; 0 if the engine does not offload.
    #[serde(rename = "host_blocks", default)]
    pub host_blocks: u64,
    /// Whether KV events for host memory include the blocks' tokens.
    #[serde(rename = "has_self_describing_events", default)]
    pub has_self_describing_events: bool,
}

impl CachePlan {
    /// Returns whether the cache has a single full-attention group and no host memory.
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
    /// Fault-free event delivery, for plans whose engines serve requests.
    pub const RELIABLE: Self = Self {
        batch_ms: 1,
        copies: 1,
        retained_batches: 100,
        delay_ms: 1,
        jitter_ms: 0,
        loss: 0.0,
        duplicate: 0.0,
        replay_cut: 0.0,
        replay_lost: 0.0,
    };
}

impl Default for Plan {
    /// Returns a minimal fleet with production settings, no faults and almost no load.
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
            // Matches the real gateway's default.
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
            responses_ppm: 0,
            saves: None,
            serving: None,
            end_us: None,
        }
    }
}

impl Plan {
    /// Returns whether replicas may have to drop tombstones, because the plan lowers their limit or its deployments
    /// replace more workers than that.
    pub(crate) fn may_cut_tombstones(&self) -> bool {
        let mut replaced = 0;
        for event in &self.events {
            if let Fault::Deploy { count, .. } = event.fault {
                replaced += count;
            }
        }
        self.sizes.tombstones < TOMBSTONES_MAX || replaced > TOMBSTONES_MAX
    }

    /// Returns whether the gateways connect to each other.
    #[must_use]
    pub fn has_mesh(&self) -> bool {
        self.nodes > 1
            && self
                .serving
                .as_ref()
                .is_none_or(|serving| serving.method.has_mesh())
    }

    /// Returns non-empty groups that cover every worker exactly once, in worker order. A plan without clients has no
    /// groups.
    #[must_use]
    pub fn groups(&self) -> Vec<WorkerGroup> {
        let Some(serving) = &self.serving else {
            return Vec::new();
        };

        // A final default group takes the workers that the explicit groups leave over.
        let mut groups = serving.groups.clone();
        groups.push(WorkerGroup::new(
            self.workers,
            self.capacity_tokens,
            serving.engine.clone(),
        ));

        let mut unassigned = self.workers;
        for group in &mut groups {
            group.workers = group.workers.min(unassigned);
            unassigned -= group.workers;
        }

        groups.retain(|group| group.workers > 0);
        groups
    }

    /// Returns the zones. Every zone has gateways, and may also have workers and clients.
    #[must_use]
    pub fn zones(&self) -> &[Zone] {
        self.serving.as_ref().map_or(&[], |serving| &serving.zones)
    }

    /// Returns whether workers or clients are in zones. Otherwise, zones affect only the mesh.
    pub(crate) fn has_zoned_requests(&self) -> bool {
        let is_zoned = |workload: &Traffic| workload.client.zone.is_some();
        self.groups().iter().any(|group| group.zone.is_some())
            || self.traffic().iter().any(is_zoned)
    }

    /// Returns the workloads.
    #[must_use]
    pub fn traffic(&self) -> Vec<Traffic> {
        self.serving
            .as_ref()
            .map(|serving| serving.workload.traffic())
            .unwrap_or_default()
    }

    /// Returns whether the requests come from more than one tenant.
    pub(crate) fn has_several_tenants(&self) -> bool {
        let traffic = self.traffic();
        let tenants: BTreeSet<u64> = traffic.iter().flat_map(Traffic::tenant_ids).collect();
        let names_tenants = |workload: &Traffic| workload.client.named_tenants.is_some();
        tenants.len() > 1 || traffic.iter().any(names_tenants)
    }

    /// Returns the engines' block size in tokens.
    #[must_use]
    pub fn block_tokens(&self) -> u32 {
        self.serving
            .as_ref()
            .and_then(|serving| serving.block_tokens)
            .unwrap_or_else(|| Traffic::common_block_tokens(&self.traffic()))
    }

    /// Returns the defect that a gateway keeps after the faults, if any. A wrong clock does not count, because it
    /// must make no difference.
    #[must_use]
    pub fn defect(&self, node: usize) -> Option<Defect> {
        self.broken
            .iter()
            .find(|broken| broken.node == node)
            .map(|broken| broken.defect)
            .filter(|defect| !matches!(defect, Defect::Clock { .. }))
    }
}
