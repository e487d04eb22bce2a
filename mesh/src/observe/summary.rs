//! Summaries: plain numbers that each gateway sends to its peers once a second, so that any gateway can report the
//! state of the whole mesh. The protocol makes no decision from them.
//!
//! Upholds I12: unknown values are `None`.

use std::collections::BTreeMap;
use std::sync::Arc;

use covey_crdt::id::{GatewayName, ReplicaId, WorkerId, is_name};
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::events::feed::{FeedReport, Role};
use crate::input::{Load, RoutingStats};
use crate::limits::{SEQ_MAX, SUMMARY_FEEDS, SUMMARY_PEERS_MAX, SUMMARY_WORKERS};
use crate::observe::mesh_event::{ClockState, MeshEvent};
use crate::observe::status::PeerStatus;
use crate::phase::Phase;

pub use crate::observe::reported::{Aged, Reported, Row};

/// Upper bounds of the histogram buckets for the age of applied ops, in milliseconds. One more bucket counts the rest.
pub const DELAY_BOUNDS_MS: [u64; 20] = [
    0, 1, 2, 3, 4, 5, 6, 8, 10, 15, 20, 30, 50, 75, 100, 200, 500, 1_000, 2_000, 5_000,
];

/// Summary of a gateway, created by that gateway.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Summary {
    /// Wall clock of the gateway when it created the summary, milliseconds since 1970.
    pub wall_ms: u64,
    /// Phase of its replica.
    pub phase: Phase,
    /// Digest of a clean replica, 32 hex digits.
    pub digest: Option<String>,
    /// Hash of its vector.
    pub vector: u64,
    /// State of its clock.
    pub clock: ClockState,
    /// Milliseconds by which its clock is ahead of the median.
    pub clock_ahead_ms: Option<i64>,
    /// Size of its replica.
    pub replica: ReplicaCounts,
    /// Counters since the replica ID began.
    pub counters: Counters,
    /// Routing statistics; `None` if the host does not route.
    pub routing: Option<RoutingStats>,
    /// The other gateways, one entry per name, at most [`SUMMARY_PEERS_MAX`]. A large mesh lists those with a
    /// problem, and a sample of the others.
    pub peers: Vec<PeerSeen>,
    /// A part of its workers. Successive summaries cover all of them, [`SUMMARY_WORKERS`] at a time.
    pub workers: Vec<WorkerSeen>,
    /// Feeds that it reads, most recent change of health first. A frame carries at most [`SUMMARY_FEEDS`]; successive
    /// summaries cover all of them.
    pub feeds: Vec<FeedSeen>,
    /// The gateways that `peers` omits; `None` if there are none, or if some of them have a problem.
    #[serde(default)]
    pub omitted: Option<OmittedPeers>,
    /// Whether the frame omits `routing`, because it equals that of the previous summary.
    #[serde(default)]
    pub has_same_routing: bool,
}

/// Gateways that are linked and reachable, and of which no ops are missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OmittedPeers {
    /// Their number, without gateways that have left.
    pub count: u16,
    /// Longest time since the last exchange of one of them, in milliseconds.
    pub last_seen_ms: u16,
}

impl OmittedPeers {
    /// Returns a row without a name that is true for each of them.
    #[must_use]
    pub fn row(self) -> PeerSeen {
        PeerSeen {
            linked: true,
            last_seen_ms: Some(self.last_seen_ms.into()),
            lag_ops: Some(0),
            lag_ms: Some(0),
            ..PeerSeen::default()
        }
    }
}

/// A feed that a gateway reads.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeedSeen {
    /// Name of the worker.
    pub worker: SmolStr,
    /// Data-parallel rank of the worker.
    pub rank: u16,
    /// Role of the gateway.
    pub role: Role,
    /// Progress of its subscriber.
    pub report: FeedReport,
}

/// Size of a replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaCounts {
    /// Ops applied under this replica ID.
    pub ops_applied: u64,
    /// Ops received but not applied.
    pub ops_held: u64,
    /// Replica IDs in the vector.
    pub replica_ids: u64,
    /// Workers with a record, without removed ones.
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

/// Counters of a node since its replica ID began.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counters {
    /// Applied ops of peers by age, one count per bucket of [`DELAY_BOUNDS_MS`] and one for the rest.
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
    /// Returns the number of applied ops of peers.
    #[must_use]
    pub fn applied(&self) -> u64 {
        self.delays.iter().sum()
    }

    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "the other mesh events are not counted"
    )]
    pub(crate) fn count(&mut self, event: &MeshEvent) {
        match event {
            MeshEvent::Applied { delay_ms } => {
                self.delays[DELAY_BOUNDS_MS.partition_point(|bound| bound < delay_ms)] += 1;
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

/// Status of a peer in a summary.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerSeen {
    /// Name of the peer.
    pub name: SmolStr,
    /// Whether the link is up and the peer was accepted.
    pub linked: bool,
    /// Whether the peer shut down gracefully.
    pub left: bool,
    /// Milliseconds since its last exchange.
    pub last_seen_ms: Option<u64>,
    /// Ops that the peer has reported and this gateway has not applied.
    pub lag_ops: Option<u64>,
    /// Milliseconds for which ops or states of the peer have been missing.
    pub lag_ms: Option<u64>,
    /// Round trip of the last exchange in microseconds.
    pub rtt_us: Option<u64>,
    /// Milliseconds by which its clock is ahead of this gateway's.
    pub offset_ms: Option<i64>,
}

impl From<PeerStatus> for PeerSeen {
    fn from(peer: PeerStatus) -> Self {
        Self {
            name: peer.name.into(),
            linked: peer.linked,
            left: peer.left,
            last_seen_ms: peer.last_seen_ms,
            lag_ops: peer.lag_ops,
            lag_ms: peer.lag_ms,
            rtt_us: peer.rtt_us,
            offset_ms: peer.offset_ms,
        }
    }
}

/// Coverage of a worker in a replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerSeen {
    /// Name of the worker.
    pub worker: SmolStr,
    /// Data-parallel rank of the worker.
    pub rank: u16,
    /// Counter of its incarnation.
    pub incarnation: u64,
    /// Blocks of placed coverage, over its holders.
    pub blocks: u64,
    /// Blocks of stored coverage; `None` without engine events in this incarnation.
    pub stored: Option<u64>,
    /// Whether the stored coverage contains the whole cache.
    pub is_complete: bool,
    /// Low 64 bits of the digest over its record and holders.
    pub digest: u64,
    /// Highest watermark of its holders, milliseconds since 1970.
    pub watermark_ms: Option<u64>,
    /// Latest touch, milliseconds since 1970.
    pub newest_ms: Option<u64>,
}

impl Row for WorkerSeen {
    fn worker(&self) -> (&str, u16) {
        (&self.worker, self.rank)
    }
}

impl Row for FeedSeen {
    fn worker(&self) -> (&str, u16) {
        (&self.worker, self.rank)
    }
}

impl Summary {
    /// Returns whether a summary received from a peer is valid: within limits, with valid names.
    pub(crate) fn is_valid(&self) -> bool {
        let hex =
            |text: &String| text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        self.numbers().all(|number| number <= SEQ_MAX)
            && self.digest.iter().all(hex)
            && self.peers.len() <= SUMMARY_PEERS_MAX
            && self.peers.iter().all(|peer| is_name(&peer.name))
            && self.workers.len() <= SUMMARY_WORKERS
            && self.workers.iter().all(|seen| is_name(&seen.worker))
            && self.feeds.len() <= SUMMARY_FEEDS
            && self.feeds.iter().all(|seen| is_name(&seen.worker))
            && self.routing.iter().all(RoutingStats::is_valid)
    }

    /// Returns all numbers except hashes and those of the host. Each is bounded, so that readers can add them up
    /// without overflow.
    fn numbers(&self) -> impl Iterator<Item = u64> + '_ {
        let ReplicaCounts {
            ops_applied,
            ops_held,
            replica_ids,
            workers,
            holders,
            blocks,
            log_bytes,
            repairing: _,
        } = self.replica;
        let counters = &self.counters;
        let counts = [
            [
                self.wall_ms,
                ops_applied,
                ops_held,
                replica_ids,
                workers,
                holders,
                blocks,
                log_bytes,
            ],
            [
                self.clock_ahead_ms.map_or(0, i64::unsigned_abs),
                counters.duplicate_ops,
                counters.pulled_logs,
                counters.repairs_started,
                counters.repairs_done,
                counters.repairs_aborted,
                counters.repairs_deferred,
                counters.mismatches,
            ],
        ];
        let segments = [counters.segments, counters.segments_new];
        let sums = counters
            .delays
            .iter()
            .chain(&counters.frames)
            .chain(&counters.bytes)
            .copied();
        let peers = self.peers.iter().flat_map(|peer| {
            let offset = peer.offset_ms.map(i64::unsigned_abs);
            [
                peer.last_seen_ms,
                peer.lag_ops,
                peer.lag_ms,
                peer.rtt_us,
                offset,
            ]
            .into_iter()
            .flatten()
        });
        let workers = self.workers.iter().flat_map(|seen| {
            [
                Some(seen.incarnation),
                Some(seen.blocks),
                seen.stored,
                seen.watermark_ms,
                seen.newest_ms,
            ]
            .into_iter()
            .flatten()
        });
        let feeds = self.feeds.iter().flat_map(|seen| {
            let report = &seen.report;
            [
                Some(report.since_ms),
                report.proven_ms,
                report.lag_ms,
                Some(report.position),
            ]
            .into_iter()
            .flatten()
        });
        counts
            .into_iter()
            .flatten()
            .chain(segments)
            .chain(sums)
            .chain(peers)
            .chain(workers)
            .chain(feeds)
    }
}

/// The last summary of one gateway, and reports from earlier ones.
#[derive(Clone, Debug, PartialEq)]
pub struct GatewayReport {
    /// Its replica ID.
    pub replica_id: ReplicaId,
    /// Its name.
    pub name: GatewayName,
    /// Its last summary, without workers and feeds.
    pub summary: Arc<Summary>,
    /// Milliseconds since the summary was received; 0 for the node itself.
    pub age_ms: u64,
    /// All workers that it reported under this replica ID.
    pub workers: Reported<WorkerSeen>,
    /// All feeds that it reads.
    pub feeds: Reported<FeedSeen>,
}

/// All data that a node has about the mesh, for display.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct MeshView {
    /// The node itself, then its peers by name, one entry per name.
    pub gateways: Vec<GatewayReport>,
    /// Load per worker, summed over live gateways.
    pub loads: BTreeMap<WorkerId, Load>,
    /// Replicated capacity per worker in tokens.
    pub capacities: BTreeMap<WorkerId, Option<u64>>,
}
