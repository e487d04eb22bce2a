//! A [`MeshSnapshot`] is the state of all gateways and workers at one moment, as used by the dashboard and recordings.
//!
//! Snapshots are serialized as JSON. Unknown values are `null` (I12: a displayed value is either current or shown as
//! unknown). Timestamps are milliseconds since the Unix epoch, or since the start of a simulation.
//!
//! Each gateway holds a *replica* of the *coverage*, which records the prompt blocks that each worker has cached.
//! Updates to it are called *ops*. A *feed* is a worker's stream of KV events.
//!
//! The dashboard's TypeScript types are generated from these structs. A test fails if they are out of date.

use std::collections::BTreeMap;

use covey_mesh::status::{LAST_SEEN_MS_MAX, Phase};
use covey_mesh::subscriber::FeedHealth;
use serde::{Deserialize, Serialize};

use crate::gateway_health::HealthView;
use crate::incident::Incident;
use crate::models::{ModelView, TenantView};
use crate::network::NetworkView;
use crate::results::view::ResultsView;
use crate::verdict::{ServingView, Verdict};
use crate::worker::WorkerView;
use crate::zones::ZoneView;

/// The schema name that every snapshot carries.
pub const SCHEMA: &str = "covey-mesh-snapshot";
/// The schema version. Increase it when a field is renamed, removed or changes meaning, but not when one is added.
/// [`crate::recording`] must then convert the previous version. An added field needs a default.
pub const VERSION: u32 = 7;
/// Maximum number of workers listed in a snapshot.
pub const WORKERS_MAX: usize = 64;
/// Maximum age of a usable report. Gateways send one every second.
pub(crate) const REPORT_MS_MAX: u64 = 2_500;

/// The state of the mesh at one moment.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub struct MeshSnapshot {
    /// Always [`SCHEMA`].
    pub schema: String,
    /// The schema [`VERSION`].
    pub version: u32,
    /// The sequence number, which starts again from 1 when the gateway restarts.
    pub seq: u64,
    /// When the snapshot was taken.
    pub t_ms: u64,
    /// Where the snapshot comes from.
    pub source: Source,
    /// Whether requests are being served.
    pub serving: ServingView,
    /// Whether the replicas have converged.
    pub verdict: VerdictView,
    /// The propagation delay, traffic and last recovery of the mesh.
    pub network: NetworkView,
    /// All ongoing problems, worst first.
    pub incidents: Vec<Incident>,
    /// Recent request results across all models and gateways.
    pub results: ResultsView,
    /// The models, sorted by name.
    pub models: Vec<ModelView>,
    /// Up to 64 rows, one per tenant and model: first the busiest, and then those with the most problems.
    pub tenants: Vec<TenantView>,
    /// The number of tenant rows left out.
    pub tenants_hidden: u64,
    /// The zones, sorted by name. Empty if no gateway or worker has one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(test, ts(as = "Option<Vec<ZoneView>>", optional))]
    pub zones: Vec<ZoneView>,
    /// The fraction of the last minute's valid requests that a worker in another zone served. `None` if there are no
    /// zones or no requests.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, ts(optional))]
    pub spillover_ratio: Option<f64>,
    /// The gateways, sorted by name.
    pub gateways: Vec<GatewayView>,
    /// Up to [`WORKERS_MAX`] workers. Failing and slow ones come first, then those that replicas disagree on, and then
    /// those that take no requests.
    pub workers: Vec<ListedWorker>,
    /// The number of workers left out.
    pub workers_hidden: u64,
    /// The feed states of all workers, including those left out.
    #[serde(default)]
    pub feeds: FeedCounts,
    /// The events since the previous snapshot, oldest first.
    pub events: Vec<EventView>,
    /// The currently injected faults (simulator only).
    pub faults: Vec<FaultView>,
    /// The upper bucket bounds for [`GatewayView::propagation`]. The last bucket is unbounded.
    pub propagation_bounds_ms: Vec<u64>,
}

/// Where a snapshot comes from.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub struct Source {
    /// `live` or `simulated`.
    pub kind: String,
    /// The gateway that built the snapshot, or `None` for the simulator's global view.
    pub viewer: Option<String>,
    /// The cluster name.
    pub cluster: String,
    /// The Covey version.
    pub package_version: String,
    /// The simulation's random seed.
    pub seed: Option<u64>,
}

/// The mesh verdict, with the numbers that support it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub struct VerdictView {
    /// The verdict.
    #[serde(rename = "word")]
    pub state: Verdict,
    /// A one-sentence reason for the verdict.
    #[serde(rename = "why")]
    pub reason: String,
    /// When the verdict last changed.
    pub since_ms: u64,
    /// When the replicas were last known to be in sync, if ever.
    pub converged_ms: Option<u64>,
    /// How many gateways this one reaches directly or indirectly, including itself. In the simulator's global view, the
    /// size of the largest connected group.
    pub seen: u64,
    /// How many gateways are unreachable, not counting those that left.
    pub missing: u64,
}

/// One gateway's state.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub struct GatewayView {
    /// The gateway's name.
    pub name: String,
    /// The gateway's zone, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, ts(optional))]
    pub zone: Option<String>,
    /// The replica ID, as 32 hex digits. A gateway takes a new one on every start.
    pub replica_id: String,
    /// Whether this gateway built the snapshot.
    pub me: bool,
    /// Whether the gateway is no longer a member: it shut down gracefully, or was dropped from DNS.
    pub left: bool,
    /// Whether the gateway is unreachable, and the seed name that used to list it now resolves without it.
    #[serde(default)]
    pub dropped_from_dns: bool,
    /// The gateway's condition.
    pub health: HealthView,
    /// The age of the report that the following fields come from. `None` if there is no report.
    pub age_ms: Option<u64>,
    /// Whether the replica is `joining`, in sync (`clean`) or syncing (`dirty`).
    #[cfg_attr(test, ts(type = "Phase | null"))]
    pub phase: Option<Phase>,
    /// A hash of the replica's state, as 32 hex digits. Only clean replicas have one.
    pub digest: Option<String>,
    /// A hash of the replica's version vector, as 16 hex digits.
    pub vector: Option<String>,
    /// The state group, if known. Replicas in one group are equal apart from ops in flight. Group 0 is the largest.
    pub group: Option<u32>,
    /// The wall clock's offset from the median of all gateways.
    pub clock_ahead_ms: Option<i64>,
    /// The mesh traffic sent under the current replica ID.
    pub traffic: Option<TrafficView>,
    /// The replication counters for the current replica ID.
    pub repair: Option<RepairView>,
    /// A histogram of propagation delays: how old peers' ops were when this replica applied them.
    pub propagation: Option<Vec<u64>>,
    /// The 99th percentile of those delays in the last 10 s.
    pub propagation_p99_ms: Option<f64>,
    /// The mesh traffic sent in the last 10 s, without packet headers and retransmissions.
    pub sent_bytes_per_s: Option<u64>,
    /// The routing counters since the process started. `None` if the gateway does not route requests.
    pub routing: Option<RoutingView>,
    /// The link to each gateway, indexed like [`MeshSnapshot::gateways`]. `None` for the gateway itself and for unknown
    /// links.
    #[cfg_attr(test, ts(type = "Array<LinkView | null>"))]
    pub links: Vec<Option<LinkView>>,
}

/// One gateway's view of its link to a peer. Serialized compactly as `[linked, last_seen_ms, lag_ops, lag_ms, rtt_us,
/// offset_ms, loss_permille, works]`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "LinkRow", into = "LinkRow")]
pub struct LinkView {
    /// Whether the two gateways are connected.
    pub linked: bool,
    /// The time since the peer was last heard from.
    pub last_seen_ms: Option<u64>,
    /// How many ops the peer has applied that this gateway has not.
    pub lag_ops: Option<u64>,
    /// How long this gateway has been missing ops that the peer has.
    pub lag_ms: Option<u64>,
    /// The smoothed round-trip time.
    pub rtt_us: Option<u64>,
    /// The peer's wall clock offset, as far as the round trip cannot explain it.
    pub offset_ms: Option<i64>,
    /// How many of 1,000 packets recently sent to the peer were lost.
    pub loss_permille: Option<u16>,
    /// Whether the link [is up](Self::is_up), or `None` if the gateway's report is too old to tell.
    pub works: Option<bool>,
}

impl LinkView {
    /// Returns whether the peer is connected and was heard from recently.
    #[must_use]
    pub fn is_up(&self) -> bool {
        self.linked && self.last_seen_ms.is_some_and(|ms| ms <= LAST_SEEN_MS_MAX)
    }
}

/// The serialized form of a [`LinkView`].
pub(crate) type LinkRow = (
    bool,
    Option<u64>,
    Option<u64>,
    Option<u64>,
    Option<u64>,
    Option<i64>,
    Option<u16>,
    Option<bool>,
);

impl From<LinkRow> for LinkView {
    fn from(
        (linked, last_seen_ms, lag_ops, lag_ms, rtt_us, offset_ms, loss_permille, works): LinkRow,
    ) -> Self {
        Self {
            linked,
            last_seen_ms,
            lag_ops,
            lag_ms,
            rtt_us,
            offset_ms,
            loss_permille,
            works,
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
            link.loss_permille,
            link.works,
        )
    }
}

/// The mesh traffic that a gateway sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub struct TrafficView {
    /// Bytes in all frames.
    pub sent_bytes: u64,
    /// Bytes in frames of the repair class: pulled ops, repair sessions and state transfers.
    pub repair_bytes: u64,
}

/// A gateway's repair (anti-entropy) counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub struct RepairView {
    /// Repair sessions aborted.
    pub aborted: u64,
    /// Received segments that changed the replica.
    pub segments_new: u64,
    /// How often a peer had the same ops but a different digest. Anything above 0 indicates a bug.
    pub mismatches: u64,
}

/// A gateway's routing counters. The token counts cover only the `measured` requests.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub struct RoutingView {
    /// Requests for which the worker reported a cached token count.
    pub measured: u64,
    /// Prompt tokens.
    pub prompt_tokens: u64,
    /// Prompt tokens that were predicted to be cached.
    pub predicted_tokens: u64,
    /// Prompt tokens that were reported as cached.
    pub cached_tokens: u64,
    /// The number of routing decisions by outcome, for all requests.
    pub outcomes: BTreeMap<String, u64>,
}

/// A worker, together with what all gateways report about it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub struct ListedWorker {
    /// The worker's state as this gateway sees it.
    #[serde(flatten)]
    pub view: WorkerView,
    /// The results of all gateways' attempts on this worker, excluding time in gateway queues. `None` if there were
    /// none in the last minute.
    pub results: Option<ResultsView>,
    /// For a slow worker, its time per token as a multiple of the pool's median.
    pub slowness: Option<f64>,
    /// How long the engine has been running. `None` if it is down, or its start time is unknown.
    pub uptime_ms: Option<u64>,
    /// How many restarts this gateway has seen in the last hour.
    #[serde(default)]
    pub restarts: u32,
    /// Whether replicas disagree on the worker's coverage.
    pub differs: bool,
    /// The worker's feed, or `None` if no gateway has KV events from it.
    pub feed: Option<FeedView>,
    /// The worker's coverage in each replica, indexed like [`MeshSnapshot::gateways`].
    #[cfg_attr(test, ts(type = "Array<CoverageView | null>"))]
    pub coverage: Vec<Option<CoverageView>>,
}

/// The state and the subscribers of a worker's feed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub struct FeedView {
    /// The gateways that replicate the events to the mesh. Normally there is one.
    pub publishers: Vec<String>,
    /// The gateways that also subscribe, and fill in for the publisher.
    pub standbys: Vec<String>,
    /// The state that a publisher last reported, or else a standby. `stale` if there is no fresh report.
    #[cfg_attr(test, ts(type = "FeedHealth"))]
    pub state: FeedHealth,
    /// How long the feed had been in this state when it was reported.
    pub for_ms: Option<u64>,
    /// The delay between the engine emitting an event and the gateway reading it.
    pub lag_ms: Option<u64>,
    /// The sequence number of the next expected event batch.
    pub position: Option<u64>,
    /// How many blocks the worker has cached according to its events.
    pub stored_blocks: Option<u64>,
    /// Whether `stored_blocks` covers the whole cache.
    pub is_complete: Option<bool>,
    /// The age of the report, or `None` if there are no subscribers.
    pub age_ms: Option<u64>,
}

/// The number of workers in each feed state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub struct FeedCounts {
    /// The replicated blocks match the cache as of the latest event.
    pub exact: u64,
    /// An event is missing and is being fetched.
    pub gap: u64,
    /// Blocks that were cached before the first event are unknown.
    pub bootstrapping: u64,
    /// There is no fresh report.
    pub stale: u64,
    /// No gateway has KV events from the worker.
    pub unread: u64,
}

impl FeedCounts {
    /// Counts one worker's feed.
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

/// A worker's coverage in one replica. Serialized compactly as `[incarnation, blocks, digest, watermark_ms, newest_ms,
/// age_ms]`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "CoverageRow", into = "CoverageRow")]
pub struct CoverageView {
    /// A counter that increases whenever the worker restarts.
    pub incarnation: u64,
    /// The number of cached blocks.
    pub blocks: u64,
    /// A hash of the worker's record and coverage, as 16 hex digits.
    pub digest: String,
    /// Blocks last used before this time are assumed to be evicted. `None` until the first eviction.
    pub watermark_ms: Option<u64>,
    /// When a prompt was last placed on the worker.
    pub newest_ms: Option<u64>,
    /// The age of this report.
    pub age_ms: u64,
}

/// The serialized form of a [`CoverageView`].
pub(crate) type CoverageRow = (u64, u64, String, Option<u64>, Option<u64>, u64);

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
    fn from(coverage: CoverageView) -> Self {
        (
            coverage.incarnation,
            coverage.blocks,
            coverage.digest,
            coverage.watermark_ms,
            coverage.newest_ms,
            coverage.age_ms,
        )
    }
}

/// An entry in the event log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub struct EventView {
    /// When the event was observed.
    pub t_ms: u64,
    /// The gateway concerned, or `None` for the whole mesh.
    pub gateway: Option<String>,
    /// `verdict`, `incident`, `link`, `phase`, `repair`, `replica_id`, `mismatch`, `worker`, `feed` or
    /// `fault`.
    pub kind: String,
    /// `info`, `warn` or `bad`.
    pub level: String,
    /// A human-readable description.
    pub text: String,
}

/// A fault that the simulator has injected.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub struct FaultView {
    /// `partition`, `crash`, `pause`, `clock`, `loss` …
    pub kind: String,
    /// The affected gateways, or empty if all are affected.
    pub gateways: Vec<String>,
    /// A human-readable description.
    pub text: String,
    /// When the fault started.
    pub since_ms: u64,
}
