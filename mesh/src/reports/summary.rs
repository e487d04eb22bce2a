//! Summaries: the statistics that each gateway sends to its peers once a second, so that any gateway can report on the
//! whole mesh.
//!
//! Replication does not depend on summaries. An unknown value is always `None`, never a default (I12). See the [crate
//! documentation](crate) for terms such as op, feed and exchange.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use covey_crdt::id::{GatewayName, ReplicaId, WorkerId, is_name};
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::input::{Load, RoutingStats};
use crate::limits::{SEQ_MAX, SUMMARY_FEEDS, SUMMARY_PEERS_MAX, SUMMARY_WORKERS};
use crate::mesh_event::MeshEvent;
use crate::phase::Phase;
use crate::reports::seeds::SeedRecord;
use crate::reports::status::PeerStatus;
use crate::subscriber::{FeedReport, Role};

pub use crate::reports::reported::{Aged, Reported, Row};

/// Inclusive upper bounds of the replication delay histogram, in milliseconds. A final bucket counts longer delays.
pub const DELAY_BOUNDS_MS: [u64; 20] = [
    0, 1, 2, 3, 4, 5, 6, 8, 10, 15, 20, 30, 50, 75, 100, 200, 500, 1_000, 2_000, 5_000,
];

/// A gateway's report about itself.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Summary {
    /// When the summary was created, as Unix time in milliseconds on the gateway's clock.
    pub wall_ms: u64,
    /// The replica's phase.
    pub phase: Phase,
    /// The replica's digest as 32 hex digits, or `None` unless the replica is clean.
    pub digest: Option<String>,
    /// The version vector's hash.
    pub vector: u64,
    /// How far the gateway's wall clock is ahead of the median wall clock, in milliseconds.
    pub clock_ahead_ms: Option<i64>,
    /// The replica's size.
    pub replica: ReplicaCounts,
    /// Replication counters.
    pub counters: Counters,
    /// Routing statistics; `None` if the host does not route.
    pub routing: Option<RoutingStats>,
    /// Up to [`SUMMARY_PEERS_MAX`] peers, one per name. In a large mesh, these are the peers with a problem plus a
    /// sample of the rest.
    pub peers: Vec<PeerSummary>,
    /// Up to [`SUMMARY_WORKERS`] workers. Successive summaries cycle through all of them.
    pub workers: Vec<WorkerSummary>,
    /// The feeds that the gateway subscribes to, most recently changed first. More than [`SUMMARY_FEEDS`] are split
    /// over several frames.
    pub feeds: Vec<FeedSummary>,
    /// The gateways that `peers` omits; `None` if there are none, or if some of them have a problem.
    #[serde(default)]
    pub omitted: Option<OmittedPeers>,
    /// Whether `routing` was omitted because it is unchanged since the previous summary.
    #[serde(default)]
    pub has_same_routing: bool,
    /// The gateway's zone, if it has one. Fields are identified by position, so only the last one can be left out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<SmolStr>,
}

impl Summary {
    /// Validates a summary from a peer: lists must be within their limits, names well formed, and numbers small enough
    /// that readers can sum them without overflow.
    pub(crate) fn is_valid(&self) -> bool {
        let clock_skew_ms = self.clock_ahead_ms.map_or(0, i64::unsigned_abs);

        are_in_range([self.wall_ms, clock_skew_ms])
            && self.replica.is_valid()
            && self.counters.is_valid()
            && self.digest.as_deref().is_none_or(is_hex_digest)
            && self.zone.as_deref().is_none_or(is_name)
            && self.peers.len() <= SUMMARY_PEERS_MAX
            && self.peers.iter().all(PeerSummary::is_valid)
            && self.workers.len() <= SUMMARY_WORKERS
            && self.workers.iter().all(WorkerSummary::is_valid)
            && self.feeds.len() <= SUMMARY_FEEDS
            && self.feeds.iter().all(FeedSummary::is_valid)
            && self.routing.as_ref().is_none_or(RoutingStats::is_valid)
    }
}

/// An aggregate of the healthy peers that a summary leaves out. All of them are reachable, and the sender has all their
/// ops.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OmittedPeers {
    /// Number of omitted peers, excluding gateways that have shut down.
    pub count: u16,
    /// The longest time since any omitted peer's last exchange, in milliseconds.
    pub last_seen_ms: u16,
}

impl OmittedPeers {
    /// Returns an unnamed row that can stand in for any omitted peer.
    #[must_use]
    pub fn row(self) -> PeerSummary {
        PeerSummary {
            linked: true,
            last_seen_ms: Some(self.last_seen_ms.into()),
            lag_ops: Some(0),
            lag_ms: Some(0),
            ..PeerSummary::default()
        }
    }
}

/// The status of a feed that a gateway subscribes to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeedSummary {
    /// The worker's name.
    pub worker: SmolStr,
    /// The worker's data-parallel rank.
    pub rank: u16,
    /// The gateway's role for the feed.
    pub role: Role,
    /// The subscriber's progress.
    pub report: FeedReport,
}

impl FeedSummary {
    fn is_valid(&self) -> bool {
        let report = &self.report;
        let numbers = [
            report.since_ms,
            report.silence_ms.unwrap_or(0),
            report.lag_ms.unwrap_or(0),
            report.position,
        ];
        are_in_range(numbers) && is_name(&self.worker)
    }
}

/// Size statistics for a replica and its logs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaCounts {
    /// Ops applied under this replica ID.
    pub ops_applied: u64,
    /// Ops received but not applied.
    pub ops_held: u64,
    /// Replica IDs in the vector.
    pub replica_ids: u64,
    /// Number of workers, excluding removed ones.
    pub workers: u64,
    /// Holders with placed coverage.
    pub holders: u64,
    /// Blocks of placed coverage, summed over holders.
    pub blocks: u64,
    /// Bytes of retained ops.
    pub log_bytes: u64,
    /// Whether a repair session is in progress.
    pub repairing: bool,
}

impl ReplicaCounts {
    /// Returns whether all counts are small enough to sum without overflow.
    fn is_valid(&self) -> bool {
        // Destructuring makes the compiler point out any new field that is not checked here.
        let Self {
            ops_applied,
            ops_held,
            replica_ids,
            workers,
            holders,
            blocks,
            log_bytes,
            repairing: _,
        } = *self;

        are_in_range([
            ops_applied,
            ops_held,
            replica_ids,
            workers,
            holders,
            blocks,
            log_bytes,
        ])
    }
}

/// A node's replication counters, which reset when it takes a new replica ID.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counters {
    /// A histogram of how old peers' ops were when they were applied. See [`DELAY_BOUNDS_MS`] for the buckets.
    pub delays: [u64; DELAY_BOUNDS_MS.len() + 1],
    /// Ops received that were already applied.
    pub duplicate_ops: u64,
    /// Logs requested by pulls.
    pub pulled_logs: u64,
    /// Repair sessions started.
    pub repairs_started: u64,
    /// Repair sessions completed.
    pub repairs_done: u64,
    /// Repair sessions aborted.
    pub repairs_aborted: u64,
    /// Repair requests that a donor deferred.
    pub repairs_deferred: u64,
    /// Segments received in repair sessions.
    pub segments: u64,
    /// Segments that changed the replica.
    pub segments_new: u64,
    /// Digest mismatches at equal vectors.
    pub mismatches: u64,
    /// Frames sent, by traffic class.
    pub frames: [u64; 3],
    /// Bytes sent, by traffic class.
    pub bytes: [u64; 3],
}

impl Counters {
    /// Returns whether all counters are small enough to sum without overflow.
    fn is_valid(&self) -> bool {
        let totals = [
            self.duplicate_ops,
            self.pulled_logs,
            self.repairs_started,
            self.repairs_done,
            self.repairs_aborted,
            self.repairs_deferred,
            self.segments,
            self.segments_new,
            self.mismatches,
        ];

        are_in_range(totals)
            && are_in_range(self.delays)
            && are_in_range(self.frames)
            && are_in_range(self.bytes)
    }

    /// Updates the counters that `event` affects.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "the other mesh events are not counted"
    )]
    pub(crate) fn count(&mut self, event: &MeshEvent) {
        match event {
            MeshEvent::Applied { delay_ms } => {
                let bucket = DELAY_BOUNDS_MS.partition_point(|bound| bound < delay_ms);
                self.delays[bucket] += 1;
            }
            MeshEvent::Duplicate { ops } => self.duplicate_ops += u64::from(*ops),
            MeshEvent::Pulled { logs } => self.pulled_logs += u64::from(*logs),
            MeshEvent::RepairStarted { .. } => self.repairs_started += 1,
            MeshEvent::RepairDone { cost, .. } => {
                self.repairs_done += 1;
                self.segments += cost.segments;
                self.segments_new += cost.segments_new;
            }
            MeshEvent::RepairAborted { .. } => self.repairs_aborted += 1,
            MeshEvent::RepairDeferred { .. } => self.repairs_deferred += 1,
            MeshEvent::DigestMismatch { .. } => self.mismatches += 1,
            MeshEvent::Sent { class, bytes } => {
                self.frames[*class as usize] += 1;
                self.bytes[*class as usize] += u64::from(*bytes);
            }
            _ => {}
        }
    }
}

/// The subset of a [`PeerStatus`] that is sent in summaries.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerSummary {
    /// The peer's name.
    pub name: SmolStr,
    /// Whether the link is up and the peer was accepted.
    pub linked: bool,
    /// Whether the peer shut down gracefully.
    pub left: bool,
    /// Milliseconds since the peer's last exchange.
    pub last_seen_ms: Option<u64>,
    /// How many ops the reporting gateway is behind the peer.
    pub lag_ops: Option<u64>,
    /// How long the reporting gateway has been behind the peer, in milliseconds.
    pub lag_ms: Option<u64>,
    /// The round-trip time in microseconds: the transport's measurement, or else that of the latest exchange.
    pub rtt_us: Option<u64>,
    /// How far the peer's wall clock is ahead of the reporting gateway's, in milliseconds.
    pub offset_ms: Option<i64>,
    /// How a seed last listed the peer.
    #[serde(default)]
    pub seed_record: Option<SeedRecord>,
    /// How many of 1,000 packets recently sent to the peer were lost.
    #[serde(default)]
    pub loss_permille: Option<u16>,
}

impl PeerSummary {
    fn is_valid(&self) -> bool {
        let numbers = [
            self.last_seen_ms,
            self.lag_ops,
            self.lag_ms,
            self.rtt_us,
            self.offset_ms.map(i64::unsigned_abs),
        ];
        are_in_range(numbers.into_iter().flatten())
            && is_name(&self.name)
            && self.loss_permille.is_none_or(|loss| loss <= 1_000)
    }
}

impl From<PeerStatus> for PeerSummary {
    fn from(peer: PeerStatus) -> Self {
        Self {
            name: peer.name.into(),
            linked: peer.linked,
            left: peer.left,
            last_seen_ms: peer.last_seen_ms,
            lag_ops: peer.lag_ops,
            lag_ms: peer.lag_ms,
            rtt_us: peer.quality.map(|quality| quality.rtt_us).or(peer.rtt_us),
            offset_ms: peer.offset_ms,
            seed_record: peer.seed_record,
            loss_permille: peer.quality.and_then(|quality| quality.loss_permille),
        }
    }
}

/// What a replica knows about a worker's cache, in aggregate.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerSummary {
    /// The worker's name.
    pub worker: SmolStr,
    /// The worker's data-parallel rank.
    pub rank: u16,
    /// The worker's incarnation counter.
    pub incarnation: u64,
    /// Number of cached blocks inferred from placements.
    pub blocks: u64,
    /// Number of cached blocks reported by KV events, or `None` if this incarnation has produced no events.
    pub stored: Option<u64>,
    /// Whether the KV events account for the entire cache.
    pub is_complete: bool,
    /// The low 64 bits of the digest of the worker's record and coverage.
    pub digest: u64,
    /// The worker's highest placement watermark, as mesh time in milliseconds.
    pub watermark_ms: Option<u64>,
    /// When the worker's newest placement was made, as mesh time in milliseconds.
    pub newest_ms: Option<u64>,
}

impl WorkerSummary {
    fn is_valid(&self) -> bool {
        let numbers = [
            self.incarnation,
            self.blocks,
            self.stored.unwrap_or(0),
            self.watermark_ms.unwrap_or(0),
            self.newest_ms.unwrap_or(0),
        ];
        are_in_range(numbers) && is_name(&self.worker)
    }
}

impl Row for WorkerSummary {
    fn worker(&self) -> (&str, u16) {
        (&self.worker, self.rank)
    }
}

impl Row for FeedSummary {
    fn worker(&self) -> (&str, u16) {
        (&self.worker, self.rank)
    }
}

/// A gateway's latest summary, with the worker and feed rows accumulated from its recent summaries.
#[derive(Clone, Debug, PartialEq)]
pub struct GatewayReport {
    /// The gateway's replica ID.
    pub replica_id: ReplicaId,
    /// The gateway's name.
    pub name: GatewayName,
    /// The latest summary, with `workers` and `feeds` left empty.
    pub summary: Arc<Summary>,
    /// Milliseconds since the summary was received; 0 for the node itself.
    pub age_ms: u64,
    /// The workers that the gateway reported under this replica ID.
    pub workers: Reported<WorkerSummary>,
    /// The feeds that the gateway subscribes to.
    pub feeds: Reported<FeedSummary>,
}

/// Everything that a node knows about the mesh, for display.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct MeshView {
    /// The node itself, then its peers by name, one entry per name.
    pub gateways: Vec<GatewayReport>,
    /// Load per worker, summed over live gateways.
    pub loads: BTreeMap<WorkerId, Load>,
    /// Replicated capacity per worker in tokens.
    pub capacities: BTreeMap<WorkerId, Option<u64>>,
    /// The workers in the replica that neither this gateway nor a linked peer lists. They may be gone, or cut off.
    pub unlisted: BTreeSet<WorkerId>,
    /// How far this gateway's wall clock is ahead of mesh time. It is rounded to seconds, so that converted times stay
    /// the same from one view to the next.
    pub wall_ahead_s: i64,
}

impl MeshView {
    /// Converts a mesh time to a Unix time on this gateway's wall clock, both in milliseconds.
    #[must_use]
    pub const fn unix_ms(&self, mesh_ms: u64) -> u64 {
        mesh_ms.saturating_add_signed(self.wall_ahead_s.saturating_mul(1_000))
    }
}

/// Returns whether all numbers are small enough to sum without overflow.
fn are_in_range(numbers: impl IntoIterator<Item = u64>) -> bool {
    numbers.into_iter().all(|number| number <= SEQ_MAX)
}

/// Returns whether `text` is a 128-bit digest in hexadecimal.
fn is_hex_digest(text: &str) -> bool {
    text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}
