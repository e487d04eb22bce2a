//! [`MeshSnapshot`]: the state of all gateways and workers at one moment, for the dashboard and for recordings.
//!
//! Snapshots are JSON objects in the order of `seq`. Unknown values are `null` (I12). Times are milliseconds since
//! 1970, or since the start of a simulation.

use std::collections::BTreeMap;

/// Sizes of a replica.
pub use covey_mesh::summary::ReplicaCounts as ReplicaView;

use covey_mesh::feed::FeedHealth;
use covey_mesh::status::{LAST_SEEN_MS_MAX, Phase};
use serde::{Deserialize, Serialize};

use crate::incident::Incident;
use crate::models::{ModelView, TenantView};
use crate::results::view::ResultsView;
use crate::verdict::{ServingView, Verdict};
use crate::worker::WorkerView;

/// Name of the schema in each snapshot.
pub const SCHEMA: &str = "covey-mesh-snapshot";
/// Version of the schema. It increases if a field is removed or changes its meaning, but not for new fields.
pub const VERSION: u32 = 5;
/// Largest number of workers in a snapshot.
pub const WORKERS_MAX: usize = 64;
/// Largest age of a usable report in milliseconds. Gateways send one each second.
pub(crate) const REPORT_MS_MAX: u64 = 2_500;

/// State of the mesh at one moment.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct MeshSnapshot {
    /// [`SCHEMA`].
    pub schema: String,
    /// [`VERSION`].
    pub version: u32,
    /// Number of the snapshot, from 1. It restarts with the gateway.
    pub seq: u64,
    /// Time of the snapshot.
    pub t_ms: u64,
    /// Origin of the snapshot.
    pub source: Source,
    /// Whether requests are served.
    pub serving: ServingView,
    /// Whether the replicas have converged.
    pub verdict: VerdictView,
    /// All current problems, the worst first.
    pub incidents: Vec<Incident>,
    /// Recent results of all requests.
    pub results: ResultsView,
    /// Pools in the order of their names.
    pub models: Vec<ModelView>,
    /// Up to 64 keys, each with one pool: those with the most requests in flight, then those with the most problems.
    pub tenants: Vec<TenantView>,
    /// Number of other such pairs that had requests in the last minute.
    pub tenants_hidden: u64,
    /// Gateways in the order of their names.
    pub gateways: Vec<GatewayView>,
    /// Up to [`WORKERS_MAX`] workers: first those that fail or are slow, then those on which replicas differ, then those that get
    /// no requests.
    pub workers: Vec<ListedWorker>,
    /// Number of other workers.
    pub workers_hidden: u64,
    /// Number of feeds by state, over all workers.
    #[serde(default)]
    pub feeds: FeedCounts,
    /// Events since the last snapshot, oldest first.
    pub events: Vec<EventView>,
    /// Present faults (simulator only).
    pub faults: Vec<FaultView>,
    /// Upper bounds of the propagation buckets in milliseconds. The last bucket has none.
    pub propagation_bounds_ms: Vec<u64>,
}

/// Origin of a snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Source {
    /// `live` or `simulated`.
    pub kind: String,
    /// Gateway that built the snapshot; `None` if the simulator built it from the reports of all gateways.
    pub viewer: Option<String>,
    /// Name of the cluster.
    pub cluster: String,
    /// Version of Covey.
    pub package_version: String,
    /// Seed of the simulation.
    pub seed: Option<u64>,
}

/// Verdict about the mesh.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerdictView {
    /// The verdict.
    pub word: Verdict,
    /// Its reason, as a sentence.
    pub why: String,
    /// Time of the last change of `word`.
    pub since_ms: u64,
    /// Last time at which the replicas were known to be equal; `None` before the first one.
    pub converged_ms: Option<u64>,
    /// Largest number of ops that a gateway is missing from another one; `None` if unknown.
    pub worst_lag_ops: Option<u64>,
    /// Longest time for which a gateway has been missing ops, in milliseconds.
    pub worst_lag_ms: Option<u64>,
    /// While converging: estimated milliseconds until no ops are missing; `None` if the lag does not decrease.
    pub eta_ms: Option<u64>,
    /// Number of gateways that this one reaches over any links, including itself. For the simulator: the largest such
    /// group.
    pub seen: u64,
    /// Number of other gateways, except those that have left.
    pub missing: u64,
}

/// A gateway.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct GatewayView {
    /// Its name.
    pub name: String,
    /// Its replica ID: 32 hex digits.
    pub replica_id: String,
    /// Whether it built the snapshot.
    pub me: bool,
    /// Whether it shut down gracefully.
    pub left: bool,
    /// Age of its report in milliseconds, and thus of the following fields; `None` without a report.
    pub age_ms: Option<u64>,
    /// Phase of its replica.
    pub phase: Option<Phase>,
    /// Root digest of its replica: 32 hex digits. Only clean replicas have one.
    pub digest: Option<String>,
    /// Hash of its vector: 16 hex digits.
    pub vector: Option<String>,
    /// Number of its state group; 0 is the largest group, `None` means unknown. The replicas of a group are equal,
    /// except for ops in flight.
    pub group: Option<u32>,
    /// `good`, `ahead` or `behind`.
    pub clock: Option<String>,
    /// Offset of its clock from the median of the gateways, in milliseconds.
    pub clock_ahead_ms: Option<i64>,
    /// Sizes of its replica.
    pub replica: Option<ReplicaView>,
    /// Traffic sent in its replica ID.
    pub traffic: Option<TrafficView>,
    /// Repair sessions and redundant ops in its replica ID.
    pub repair: Option<RepairView>,
    /// Ops of peers that it applied in its replica ID, by their age at that time: one count per bucket.
    pub propagation: Option<Vec<u64>>,
    /// Results of routing since its process started; `None` without routing.
    pub routing: Option<RoutingView>,
    /// State of its link to each gateway, in the order of `gateways`; `None` for itself and for unknown gateways.
    pub links: Vec<Option<LinkView>>,
}

/// Link from one gateway to another. In JSON: `[linked, last_seen_ms, lag_ops, lag_ms, rtt_us, offset_ms]`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "LinkRow", into = "LinkRow")]
pub struct LinkView {
    /// Whether it is connected.
    pub linked: bool,
    /// Milliseconds since its last exchange.
    pub last_seen_ms: Option<u64>,
    /// Ops that the other gateway has applied and this one has not.
    pub lag_ops: Option<u64>,
    /// Milliseconds for which this gateway has been missing ops of the other one.
    pub lag_ms: Option<u64>,
    /// Round-trip time of the last exchange in microseconds.
    pub rtt_us: Option<u64>,
    /// Offset of the other clock in milliseconds, with an error of up to half a round trip.
    pub offset_ms: Option<i64>,
}

impl LinkView {
    /// Returns whether it is connected, and has had a recent exchange.
    #[must_use]
    pub fn is_up(&self) -> bool {
        self.linked && self.last_seen_ms.is_some_and(|ms| ms <= LAST_SEEN_MS_MAX)
    }
}

type LinkRow = (
    bool,
    Option<u64>,
    Option<u64>,
    Option<u64>,
    Option<u64>,
    Option<i64>,
);

impl From<LinkRow> for LinkView {
    fn from((linked, last_seen_ms, lag_ops, lag_ms, rtt_us, offset_ms): LinkRow) -> Self {
        Self {
            linked,
            last_seen_ms,
            lag_ops,
            lag_ms,
            rtt_us,
            offset_ms,
        }
    }
}

impl From<LinkView> for LinkRow {
    fn from(link: LinkView) -> Self {
        (
            link.linked,
            link.last_seen_ms,
            link.lag_ops,
            link.lag_ms,
            link.rtt_us,
            link.offset_ms,
        )
    }
}

/// Traffic of one class.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sent {
    /// Frames.
    pub frames: u64,
    /// Bytes.
    pub bytes: u64,
}

/// Traffic that a gateway sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrafficView {
    /// New ops and load registers.
    pub push: Sent,
    /// Exchanges, pulls and their replies, reports.
    pub control: Sent,
    /// Repair sessions.
    pub repair: Sent,
}

/// Repair sessions and redundant ops of a gateway.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepairView {
    /// Ops of peers applied.
    pub applied_ops: u64,
    /// Ops received that were already applied.
    pub duplicate_ops: u64,
    /// Logs requested because of a gap.
    pub pulled_logs: u64,
    /// Repair sessions started.
    pub started: u64,
    /// Sessions completed.
    pub done: u64,
    /// Sessions aborted.
    pub aborted: u64,
    /// Requests that a donor deferred because it was busy.
    pub deferred: u64,
    /// Segments received in sessions.
    pub segments: u64,
    /// Segments of these that changed the replica.
    pub segments_new: u64,
    /// Peers with the same ops and another digest. Must be 0.
    pub mismatches: u64,
}

/// Results of routing. Token counts refer to measured requests.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoutingView {
    /// Requests with reported cached tokens.
    pub measured: u64,
    /// Prompt tokens.
    pub prompt_tokens: u64,
    /// Prompt tokens that were predicted to be cached.
    pub predicted_tokens: u64,
    /// Prompt tokens that were reported as cached.
    pub cached_tokens: u64,
    /// Requests in flight.
    pub in_flight: u64,
    /// Decisions about all requests, by outcome.
    pub outcomes: BTreeMap<String, u64>,
}

/// A worker with the reports of all gateways about it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ListedWorker {
    /// Its state at this gateway.
    #[serde(flatten)]
    pub view: WorkerView,
    /// Its attempts from all gateways, without their time in the queue; `None` if there were none in the last minute.
    pub results: Option<ResultsView>,
    /// If it is slow: its time for a token, divided by the median of its pool.
    pub slowness: Option<f64>,
    /// Whether replicas differ on it.
    pub differs: bool,
    /// Its feed; `None` if there are no events of it.
    pub feed: Option<FeedView>,
    /// Its coverage in each replica, in the order of `gateways`.
    pub coverage: Vec<Option<CoverageView>>,
}

/// Feed of a worker: its subscribers and its state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeedView {
    /// Gateways that publish its events: normally one.
    pub publishers: Vec<String>,
    /// Standbys.
    pub standbys: Vec<String>,
    /// State by the last report of a publisher, or of a standby; `stale` without a recent report.
    pub state: FeedHealth,
    /// Milliseconds in this state at the time of the report.
    pub for_ms: Option<u64>,
    /// Milliseconds between the creation of an event and its reading.
    pub lag_ms: Option<u64>,
    /// Number of the next batch of the engine.
    pub position: Option<u64>,
    /// Blocks of the worker by its events.
    pub stored_blocks: Option<u64>,
    /// Whether these are all its blocks.
    pub is_complete: Option<bool>,
    /// Age of the report in milliseconds; `None` without subscribers.
    pub age_ms: Option<u64>,
}

/// Number of workers by the state of their feeds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeedCounts {
    /// The blocks are those of the cache at the last event.
    pub exact: u64,
    /// An event is missing and is being fetched.
    pub gap: u64,
    /// Blocks that were cached before the first event are unknown.
    pub bootstrapping: u64,
    /// There are no recent reports.
    pub stale: u64,
    /// There are no events of the worker.
    pub unread: u64,
}

impl FeedCounts {
    /// Counts the feed of a worker.
    pub(super) const fn add(&mut self, feed: Option<&FeedView>) {
        let count = match feed {
            None => &mut self.unread,
            Some(feed) => match feed.state {
                FeedHealth::Exact => &mut self.exact,
                FeedHealth::Gap => &mut self.gap,
                FeedHealth::Bootstrapping => &mut self.bootstrapping,
                FeedHealth::Stale => &mut self.stale,
            },
        };
        *count += 1;
    }
}

/// Coverage of a worker in one replica. In JSON: `[incarnation, blocks, digest, watermark_ms, newest_ms, age_ms]`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "CoverageRow", into = "CoverageRow")]
pub struct CoverageView {
    /// Counter of the incarnation.
    pub incarnation: u64,
    /// Number of blocks.
    pub blocks: u64,
    /// Digest of record and coverage: 16 hex digits.
    pub digest: String,
    /// Highest watermark: blocks last used before it are cut. `None` before the first cut.
    pub watermark_ms: Option<u64>,
    /// Time of the last placement.
    pub newest_ms: Option<u64>,
    /// Age of this report in milliseconds.
    pub age_ms: u64,
}

type CoverageRow = (u64, u64, String, Option<u64>, Option<u64>, u64);

impl From<CoverageRow> for CoverageView {
    fn from((incarnation, blocks, digest, watermark_ms, newest_ms, age_ms): CoverageRow) -> Self {
        Self {
            incarnation,
            blocks,
            digest,
            watermark_ms,
            newest_ms,
            age_ms,
        }
    }
}

impl From<CoverageView> for CoverageRow {
    fn from(of: CoverageView) -> Self {
        (
            of.incarnation,
            of.blocks,
            of.digest,
            of.watermark_ms,
            of.newest_ms,
            of.age_ms,
        )
    }
}

/// An event.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventView {
    /// Time of the event.
    pub t_ms: u64,
    /// The gateway; `None` for the whole mesh.
    pub gateway: Option<String>,
    /// `verdict`, `incident`, `link`, `phase`, `repair`, `clock`, `replica_id`, `mismatch`, `worker`, `feed` or
    /// `fault`.
    pub kind: String,
    /// `info`, `warn` or `bad`.
    pub level: String,
    /// Description.
    pub text: String,
}

/// A fault of the simulation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FaultView {
    /// `partition`, `crash`, `pause`, `clock`, `loss` …
    pub kind: String,
    /// Affected gateways; empty for all.
    pub gateways: Vec<String>,
    /// Description.
    pub text: String,
    /// Start time.
    pub since_ms: u64,
}
