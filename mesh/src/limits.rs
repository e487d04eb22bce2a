//! The mesh's size limits, periods and timeouts. Relationships between them are checked at compile time.
//!
//! These limits keep every log, queue and frame bounded (I9).
//! See the [crate documentation](crate) for the terms used here.

use std::time::Duration;

use covey_crdt::limits::{
    HASHES_PER_OP_MAX, NAME_BYTES_MAX, OP_BYTES_MAX, RUN_BLOCKS_MAX, STORED_BLOCKS_MAX, WORKERS_MAX,
};

use crate::time::millis;

// --- Frames ---

/// The newest wire version that this build supports. A link uses the highest version that both ends support.
pub const WIRE_VERSION: u16 = 6;
/// The oldest wire version that this build supports. Matches the previous release.
pub const WIRE_VERSION_MIN: u16 = 6;
/// Maximum frame size.
pub const FRAME_BYTES_MAX: usize = 256 * 1024;
/// Senders stop adding ops or chain content to a frame once it reaches this size.
pub const FRAME_BYTES_TARGET: usize = 32 * 1024;
/// How many bytes of pushes the node encodes while handling one input. The rest waits for the next turn.
pub const PUSH_BYTES_PER_TURN: usize = 256 * 1024;
/// The size of the first reply to a pull. It doubles for as long as more ops remain, as in TCP's slow start.
pub(crate) const PULL_BYTES_MIN: usize = 32 * 1024;
/// The size at which the reply to a pull stops growing. It equals what QUIC can have in flight on one stream.
pub const PULL_BYTES_MAX: usize = 1024 * 1024;
/// Maximum number of logs of each kind that one pull can request.
pub(crate) const PULL_LOGS_MAX: usize = 128;
/// Maximum number of gateway log positions in an exchange, at 24 bytes each. The rest go in the next exchange.
pub(crate) const REPLICA_IDS_PER_FRAME: usize = 1_024;
/// Maximum number of feed positions in an exchange. The rest go in the next exchange.
pub(crate) const FEEDS_PER_FRAME: usize = 128;
/// The largest sequence number or counter allowed in a frame. Small enough that summing a frame's rows cannot overflow.
pub const SEQ_MAX: u64 = 1 << 52;

// --- Periods ---

/// How long new ops are batched before they are pushed.
pub const PUSH_DELAY: Duration = Duration::from_millis(2);
/// The interval between exchanges with each peer while the replica is changing, with ±12.5 % jitter.
pub const EXCHANGE_PERIOD: Duration = Duration::from_millis(250);
/// The interval for exchanges, summaries and maintenance on an idle node. A heartbeat may be half an interval late
/// before its sender is considered unreachable.
pub const HEARTBEAT_PERIOD: Duration = Duration::from_millis(800);
/// The exchange interval grows by [`EXCHANGE_PERIOD`] each time the mesh grows by this many peers.
pub(crate) const EXCHANGE_PEERS: usize = 64;
/// How often exchanges cover all feeds, including those that this gateway does not subscribe to.
pub(crate) const ALL_FEEDS_PERIOD: Duration = Duration::from_secs(10);
/// Information that several peers repeat is sent less often each time the mesh grows by this many peers.
pub const GROUP_PEERS: usize = 16;
/// How often an active node checks its timeouts and runs other periodic work.
pub const MAINTENANCE_PERIOD: Duration = Duration::from_millis(100);
/// The interval between summaries, with ±12.5 % jitter.
pub const SUMMARY_PERIOD: Duration = Duration::from_secs(1);
/// How often the node scans for idle placements and unlisted workers.
pub(crate) const EXPIRY_PERIOD: Duration = Duration::from_secs(5);
/// The interval between routine anti-entropy sessions with a random peer (P9), with ±12.5 % jitter.
pub const REPAIR_PERIOD: Duration = Duration::from_mins(1);

// --- Logs ---

/// How long to wait before pulling missing ops, in case their push is still in transit.
pub(crate) const PULL_GRACE: Duration = Duration::from_millis(60);
/// How long to wait before repeating a request that did not help, or two round trips if that is longer.
pub const RETRY_TIMEOUT: Duration = Duration::from_millis(400);
/// Another peer is asked if a pull stalls for this long, or for eight round trips if that is longer.
pub(crate) const PULL_TIMEOUT: Duration = Duration::from_secs(1);
/// A gateway that lacks ops of this age is catching up, and bandwidth then matters more than latency.
pub(crate) const CATCH_UP_LAG: Duration = Duration::from_secs(1);
/// The longest time that one frame of bulk data may take to arrive. A slower link counts as stalled.
pub(crate) const BULK_FRAME_TIME_MAX: Duration = Duration::from_secs(30);
/// How many bytes of applied gateway ops are retained to serve pulls.
pub const LOG_BYTES_MAX: usize = 32 * 1024 * 1024;
/// How many bytes of applied feed ops are retained to serve pulls.
pub const FEED_LOG_BYTES_MAX: usize = 16 * 1024 * 1024;
/// How many evicted blocks the chain store keeps, in case ops in transit refer to them. A small store keeps fewer.
pub const UNUSED_BLOCKS_MAX: u64 = 1 << 20;
/// How long applied ops are retained, unless a peer is catching up.
pub const LOG_AGE_MAX: Duration = Duration::from_mins(2);
/// The buffer size for received ops that cannot be applied yet. Gateway logs and feeds each have one buffer.
pub const HELD_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Maximum number of logs of each kind. Beyond this, logs known only from peers' reports are ignored.
pub(crate) const LOGS_MAX: usize = 16_384;
/// Held ops are dropped if their log makes no progress for this long, and either no linked peer can fill its gap or
/// they are still in the future.
pub(crate) const HELD_AGE_MAX: Duration = Duration::from_secs(5);
/// Maximum number of local events that are queued while the gateway joins.
pub const WAITING_MAX: usize = 4_096;
/// How many bytes of ops are queued for blocked peers.
pub(crate) const PUSH_QUEUE_BYTES_MAX: usize = 2 * 1024 * 1024;
/// Maximum number of replica IDs in a version vector. The oldest are pruned first (P10).
pub const REPLICA_IDS_MAX: usize = 4_096;
/// Maximum number of received chunks that can wait for the op or repair reply that uses them.
pub(crate) const STAGED_MAX: usize = 16_384;
/// Maximum number of held ops that are searched at once for prefixes to prefetch.
pub(crate) const LOOKAHEAD_OPS_MAX: usize = 4_096;

// --- Peers ---

/// Maximum mesh size: 256 gateways, plus Kubernetes' default 25 % surge during a rolling update.
pub const GATEWAYS_MAX: usize = 320;
/// Maximum number of linked peers. Beyond this, the newest peers are refused.
pub const PEERS_MAX: usize = GATEWAYS_MAX - 1;
/// How long a gateway reports a full mesh after being refused. Long enough for two more connection attempts.
pub(crate) const MESH_FULL_TTL: Duration = Duration::from_secs(15);
/// How long a gateway stays in status displays after it was last seen.
pub const GONE_AFTER: Duration = Duration::from_mins(15);
/// How many departed gateways can be displayed in addition to a full mesh.
pub(crate) const DEPARTED_GATEWAYS_MAX: usize = 256;
/// How long a reading of a peer's clock stays valid.
pub const CLOCK_READING_TTL: Duration = Duration::from_secs(5);
/// Gateways whose mesh times differ by more than this are on different sides, rather than drifting apart.
pub const TIME_TOLERANCE: Duration = Duration::from_millis(250);
/// Ops whose timestamps are further ahead of mesh time than this are held until their time arrives.
pub const CLOCK_SKEW_MAX: Duration = TIME_TOLERANCE.saturating_mul(2);
/// A gateway whose timestamps are further ahead than this after its mesh time stepped back discards its replica (R8).
/// Otherwise, it waits for the time to catch up with them.
pub const REPLICA_AHEAD_MAX: Duration = Duration::from_secs(3);
/// How long a joining gateway looks for peers before it becomes ready without any (R7).
pub const JOIN_ALONE_AFTER: Duration = Duration::from_secs(3);
/// How long a joining gateway waits before it becomes ready if all its peers are joining too (R7).
pub const ALL_JOINING_WAIT: Duration = Duration::from_secs(1);

// --- Repair ---

/// The target size of a repair reply, including the chain content that it needs.
pub const REPLY_BYTES: usize = 96 * 1024;
/// Maximum number of replies that a donor sends for one repair request.
pub(crate) const REPLIES_PER_REQUEST: u32 = 4;
/// The smallest size limit for a repair request. A lower limit would cost extra round trips.
pub(crate) const REQUEST_BYTES_MIN: usize = 2_048;
/// Minimum number of segments per bucket when repair compares a holder's coverage.
pub const BUCKET_SEGMENTS: usize = 16;
/// Maximum number of buckets per holder.
pub const BUCKETS_MAX: usize = 128;
/// Maximum number of workers that a repair request describes, at 12 bytes each.
pub const WINDOW_WORKERS: usize = 1_024;
/// How many repair sessions a donor serves concurrently. Only a joining gateway is admitted next to another session.
pub const PERMITS_MAX: usize = 2;
/// A receiver loses its permit if it sends no request for this long, or for eight round trips if that is longer.
pub(crate) const PERMIT_IDLE_TIMEOUT: Duration = Duration::from_millis(1_500);
/// The retry delay that a donor asks for when all its permits are taken.
pub const PERMIT_RETRY_DELAY: Duration = Duration::from_millis(300);
/// The longest retry delay that a receiver honours.
pub(crate) const RETRY_AFTER_MAX: Duration = Duration::from_secs(10);
/// A donor's rate limit for repair replies and state transfers together.
pub const REPAIR_BYTES_PER_S: u64 = 32 * 1024 * 1024;
/// A repair session is aborted if it stalls for this long, or for eight round trips if that is longer.
pub const REPAIR_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a dirty replica waits without progress before it assumes that the missing ops are lost (P6).
pub const STUCK_AFTER: Duration = Duration::from_secs(5);

// --- Workers ---

/// How often a worker's boot ID may change within [`FLAP_WINDOW`]. Further changes are ignored.
pub const FLAPS_MAX: usize = 4;
/// The sliding window for [`FLAPS_MAX`].
pub const FLAP_WINDOW: Duration = Duration::from_mins(1);
/// A worker is never removed until nobody has listed it for this long, except by an operator (R5).
pub const UNLISTED_GRACE: Duration = Duration::from_mins(1);
/// A replica with more workers than this removes those that have been unlisted longest (R5).
///
/// Gateways stop adding workers at half of [`WORKERS_MAX`], and this leaves room for a deployment below that. The limit
/// counts listed workers too, so that a partition never exceeds it, however many workers are cut off.
pub const WORKERS_KEPT: usize = WORKERS_MAX / 2 - 512;
/// Gateways stop adding maintenance records at this many records, so that even a full mesh can disable workers.
pub(crate) const RECORDS_MAX: u64 = WORKERS_MAX as u64 * 3 / 4;
/// How long a gateway keeps the commands and stored responses of a replaced incarnation, in case its engine still runs.
pub(crate) const SALVAGE_TTL: Duration = Duration::from_mins(5);
/// Maximum number of stored responses that a gateway restores at once.
pub(crate) const SALVAGED_RESPONSES_MAX: usize = 1_024;
/// Maximum number of load registers in a frame.
pub(crate) const LOADS_PER_FRAME: usize = 192;
/// Maximum number of named registers per gateway.
pub const REGISTERS_MAX: usize = 65_536;
/// Maximum total size of a gateway's named registers, counting names and values.
pub(crate) const REGISTERS_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Maximum size of a named register, counting its name and value. Also limits the total register size per frame.
pub const REGISTER_BYTES_MAX: usize = 16 * 1024;
/// An upper bound on the encoding overhead per named register.
pub(crate) const REGISTER_ROW_BYTES: usize = 8;
/// Maximum number of pending prompt hashes that a gateway reports for one worker.
pub const PENDING_HASHES_PER_WORKER_MAX: usize = 256;
/// Maximum number of pending prompt hashes that a gateway reports in total.
pub const PENDING_HASHES_MAX: usize = 8_192;
/// Senders stop adding pending prompts to a frame once they reach this size.
pub(crate) const PENDING_BYTES_PER_FRAME: usize = 8 * 1024;
/// An upper bound on the size of a pending prompt row, excluding the worker name and the hashes.
pub(crate) const PENDING_ROW_BYTES: usize = 16;

// --- Feeds ---

/// How long the standby waits for the publisher before publishing an op itself.
pub const TAKEOVER_DELAY: Duration = Duration::from_millis(300);
/// The local subscriber starts a new generation if its ops cannot be applied for this long.
pub(crate) const FEED_STUCK_AFTER: Duration = Duration::from_secs(2);
/// How long a gateway must be ready and reachable before it can own feeds.
pub const SETTLE_TIME: Duration = Duration::from_secs(3);
/// How long a gateway stays subscribed after losing a feed, so that the new owner can fetch the subscriber's state.
pub(crate) const LINGER_TIME: Duration = Duration::from_secs(10);
/// Maximum number of subscriptions that a gateway starts per maintenance round.
pub(crate) const FEED_STARTS_MAX: usize = 16;
/// A subscriber is considered stale if it has not reported for this long.
pub(crate) const FEED_REPORT_TTL: Duration = Duration::from_secs(2);
/// Maximum number of unpublished local ops per feed.
pub(crate) const UNPUBLISHED_MAX: usize = 8_192;
/// The initial delay of the exponential backoff between generations that are opened to resolve conflicts.
pub const CONFLICT_BACKOFF: Duration = Duration::from_secs(5);
/// How many times [`CONFLICT_BACKOFF`] can double.
pub(crate) const CONFLICT_DOUBLINGS: u32 = 6;
/// The maximum chunk size for state transfers.
pub(crate) const TRANSFER_CHUNK_BYTES: usize = 96 * 1024;
/// Maximum number of concurrent state transfers in each direction.
pub(crate) const TRANSFERS_MAX: usize = 8;
/// Maximum size of a state transfer.
pub(crate) const TRANSFER_BYTES_MAX: usize = 64 * 1024 * 1024;
/// A state transfer is aborted if it stalls for this long, or for eight round trips if that is longer.
pub(crate) const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);

// --- Summaries ---

/// Maximum number of workers in a summary.
pub const SUMMARY_WORKERS: usize = 32;
/// Maximum number of peers in a summary.
pub const SUMMARY_PEERS_MAX: usize = 128;
/// How many healthy peers a summary samples. If summaries listed them all, each gateway would receive N² rows per
/// second.
pub(crate) const SUMMARY_PEERS_SAMPLED: usize = 16;
/// Maximum number of routing outcomes in a summary.
pub const SUMMARY_OUTCOMES_MAX: usize = 32;
/// Maximum number of result batches in a summary.
pub const SUMMARY_BATCHES_MAX: usize = 3;
/// How many result batches are kept per peer. Enough that a reader polling once a second misses none.
pub(crate) const STORED_BATCHES_MAX: usize = 6;
/// Maximum size of a result batch. Fits the results of about 100 pools, tenants and workers.
pub const BATCH_BYTES_MAX: usize = 8 * 1024;
/// Maximum number of settings in a summary.
pub const SUMMARY_SETTINGS_MAX: usize = 16;
/// Maximum number of problems in a summary.
pub const SUMMARY_PROBLEMS_MAX: usize = 16;
/// Maximum number of workers or addresses listed for a problem.
pub const SUMMARY_NAMES_MAX: usize = 4;
/// Maximum length of a model name, setting or problem description in a summary.
pub const SUMMARY_TEXT_BYTES_MAX: usize = 256;
/// Maximum number of feeds in a summary frame.
pub const SUMMARY_FEEDS: usize = 128;
/// How long a feed stays in the mesh view without being reported again. Applies to peers whose feeds span several
/// summary frames.
pub(crate) const FEED_ROW_TTL: Duration = Duration::from_secs(3);

/// Limits that the simulator can lower, so that a small cluster exercises the same code paths as a large one. Each
/// field defaults to the linked constant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Sizes {
    /// The target size of a repair reply: [`REPLY_BYTES`].
    #[serde(rename = "reply_bytes")]
    pub reply_bytes: usize,
    /// Bytes of retained ops: [`LOG_BYTES_MAX`].
    #[serde(rename = "log_bytes")]
    pub log_bytes: usize,
    /// Age of retained ops in milliseconds: [`LOG_AGE_MAX`].
    #[serde(rename = "log_age_ms")]
    pub log_age_ms: u64,
    /// Evicted blocks in the chain store: [`UNUSED_BLOCKS_MAX`].
    #[serde(rename = "unused_blocks")]
    pub unused_blocks: u64,
    /// The target frame size: [`FRAME_BYTES_TARGET`].
    #[serde(rename = "frame_bytes")]
    pub frame_bytes: usize,
    /// Bytes of held ops: [`HELD_BYTES_MAX`].
    #[serde(rename = "held_bytes")]
    pub held_bytes: usize,
    /// Replica IDs in the vector: [`REPLICA_IDS_MAX`].
    #[serde(rename = "replica_ids")]
    pub replica_ids: usize,
    /// Tombstones of removed workers: [`covey_crdt::limits::TOMBSTONES_MAX`].
    #[serde(rename = "tombstones")]
    pub tombstones: usize,
    /// Segments per bucket: [`BUCKET_SEGMENTS`].
    #[serde(rename = "bucket_segments")]
    pub bucket_segments: usize,
    /// Buckets per holder: [`BUCKETS_MAX`].
    #[serde(rename = "buckets")]
    pub buckets: usize,
    /// Workers per repair request: [`WINDOW_WORKERS`].
    #[serde(rename = "window_workers")]
    pub window_workers: usize,
    /// Concurrent repair sessions per donor: [`PERMITS_MAX`].
    #[serde(rename = "permits")]
    pub permits: usize,
    /// The rate limit for repair replies: [`REPAIR_BYTES_PER_S`].
    #[serde(rename = "repair_bytes_per_s")]
    pub repair_bytes_per_s: u64,
    /// The interval between routine anti-entropy sessions in milliseconds: [`REPAIR_PERIOD`].
    #[serde(rename = "periodic_repair_ms")]
    pub periodic_repair_ms: u64,
    /// Linked peers: [`PEERS_MAX`].
    #[serde(rename = "peers")]
    pub peers: usize,
}

impl Sizes {
    /// Clamps each limit between the smallest value that still allows progress and its default.
    #[must_use]
    pub fn bounded(self) -> Self {
        let defaults = Self::default();

        Self {
            reply_bytes: self.reply_bytes.min(defaults.reply_bytes),
            log_bytes: self.log_bytes.min(defaults.log_bytes),
            log_age_ms: self.log_age_ms.min(defaults.log_age_ms),
            unused_blocks: self.unused_blocks.min(defaults.unused_blocks),
            frame_bytes: self.frame_bytes.clamp(1, defaults.frame_bytes),
            held_bytes: self.held_bytes.min(defaults.held_bytes),
            replica_ids: self.replica_ids.clamp(1, defaults.replica_ids),
            tombstones: self.tombstones.min(defaults.tombstones),
            bucket_segments: self.bucket_segments.clamp(1, defaults.bucket_segments),
            buckets: self.buckets.clamp(1, defaults.buckets),
            window_workers: self.window_workers.clamp(1, defaults.window_workers),
            permits: self.permits.clamp(1, defaults.permits),
            repair_bytes_per_s: self
                .repair_bytes_per_s
                .clamp(1, defaults.repair_bytes_per_s),
            periodic_repair_ms: self
                .periodic_repair_ms
                .clamp(1_000, defaults.periodic_repair_ms),
            peers: self.peers.clamp(1, defaults.peers),
        }
    }
}

impl Default for Sizes {
    fn default() -> Self {
        Self {
            reply_bytes: REPLY_BYTES,
            log_bytes: LOG_BYTES_MAX,
            log_age_ms: millis(LOG_AGE_MAX),
            unused_blocks: UNUSED_BLOCKS_MAX,
            frame_bytes: FRAME_BYTES_TARGET,
            held_bytes: HELD_BYTES_MAX,
            replica_ids: REPLICA_IDS_MAX,
            tombstones: covey_crdt::limits::TOMBSTONES_MAX,
            bucket_segments: BUCKET_SEGMENTS,
            buckets: BUCKETS_MAX,
            window_workers: WINDOW_WORKERS,
            permits: PERMITS_MAX,
            repair_bytes_per_s: REPAIR_BYTES_PER_S,
            periodic_repair_ms: millis(REPAIR_PERIOD),
            peers: PEERS_MAX,
        }
    }
}

// A frame just below its target size can still take the largest op and one run of chain content.
const _: () = assert!(
    FRAME_BYTES_TARGET + 30 + 8 * (RUN_BLOCKS_MAX as usize) + OP_BYTES_MAX < FRAME_BYTES_MAX
);
const _: () = assert!(8 * HASHES_PER_OP_MAX + 2_048 + FRAME_BYTES_TARGET < FRAME_BYTES_MAX);
const _: () = assert!(LOGS_MAX >= 2 * REPLICA_IDS_MAX && LOGS_MAX >= 2 * WORKERS_MAX);

// The largest exchange fits in a frame.
const _: () = assert!(
    24 * REPLICA_IDS_PER_FRAME + FEEDS_PER_FRAME * (2 * NAME_BYTES_MAX + 96) < FRAME_BYTES_MAX / 2
);

// The largest summary fits in a frame.
const _: () = {
    let rows = (SUMMARY_PEERS_MAX + SUMMARY_WORKERS + SUMMARY_FEEDS) * (NAME_BYTES_MAX + 96);
    let text = SUMMARY_TEXT_BYTES_MAX + 3;
    let batches = SUMMARY_BATCHES_MAX * (BATCH_BYTES_MAX + 16);
    let settings = SUMMARY_SETTINGS_MAX * (2 * text + 1);
    let problems = SUMMARY_PROBLEMS_MAX * ((3 + SUMMARY_NAMES_MAX) * text + 32);
    assert!(rows + batches + settings + problems + 8_192 < FRAME_BYTES_MAX);
};

// The largest subscriber state, at 51 bytes per block, fits in a transfer. Each chunk fits in a frame.
const _: () = assert!(
    51 * STORED_BLOCKS_MAX < TRANSFER_BYTES_MAX && TRANSFER_CHUNK_BYTES + 2_048 < FRAME_BYTES_MAX
);
const _: () = assert!(2 * REPLY_BYTES + 16 * WINDOW_WORKERS < FRAME_BYTES_MAX);
const _: () = assert!(18 * BUCKETS_MAX + 28 < REPLY_BYTES);
const _: () = assert!(millis(PERMIT_IDLE_TIMEOUT) > 2 * millis(RETRY_TIMEOUT));
const _: () = assert!(millis(PERMIT_IDLE_TIMEOUT) < millis(REPAIR_TIMEOUT));
const _: () = assert!(LOADS_PER_FRAME * (NAME_BYTES_MAX + 56) < FRAME_BYTES_MAX / 2);

// A push fits in a frame even if each of its parts ends with an item of the maximum size. The extra eighth covers the
// length prefixes of the ops.
const _: () = {
    let ops = FRAME_BYTES_TARGET + FRAME_BYTES_TARGET / 8 + OP_BYTES_MAX;
    let content = 30 + 8 * (RUN_BLOCKS_MAX as usize);
    let loads = LOADS_PER_FRAME * (NAME_BYTES_MAX + 56) + REGISTER_BYTES_MAX + REGISTER_ROW_BYTES;
    let row = PENDING_ROW_BYTES + NAME_BYTES_MAX + 8 * PENDING_HASHES_PER_WORKER_MAX;
    assert!(ops + content + loads + PENDING_BYTES_PER_FRAME + row + 2_048 < FRAME_BYTES_MAX);
};
