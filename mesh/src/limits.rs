//! Limits and periods of the mesh. Their relations are checked at compile time.
//!
//! Upholds I9.

use covey_crdt::limits::{
    HASHES_PER_OP_MAX, NAME_BYTES_MAX, OP_BYTES_MAX, RUN_BLOCKS_MAX, STORED_BLOCKS_MAX, WORKERS_MAX,
};

// --- Frames
// -----------------------------------------------------------------------------------------------------------

/// Newest wire version of this build. A link uses the highest version that both of its gateways have.
pub const WIRE_VERSION: u16 = 6 + cfg!(feature = "next-wire") as u16;
/// Oldest wire version of this build: the one of the previous release, if there is one.
pub const WIRE_VERSION_MIN: u16 = 6;
const _: () = assert!(
    cfg!(debug_assertions) || !cfg!(feature = "next-wire"),
    "only tests run the next wire version (feature `next-wire`)"
);
/// Bytes in one frame.
pub const FRAME_BYTES_MAX: usize = 256 * 1024;
/// Bytes of ops or chain content after which a frame is closed.
pub const FRAME_BYTES_GOAL: usize = 32 * 1024;
/// Bytes that one turn of the node encodes for pushes. The rest follows in the next turn.
pub const PUSH_BYTES_PER_TURN: usize = 256 * 1024;
/// Bytes of ops in the replies to one pull.
pub const PULL_BYTES_MAX: usize = 256 * 1024;
/// Logs in one pull.
pub(crate) const PULL_LOGS_MAX: usize = 128;
/// Chains in one request for content.
pub(crate) const CONTENT_REQUEST_MAX: usize = 64;
/// Vector entries of gateway replica IDs in one exchange, 24 bytes each. The rest follows in the next one.
pub(crate) const REPLICA_IDS_PER_FRAME: usize = 1_024;
/// Vector entries of feeds in one exchange. The rest follows in the next one.
pub(crate) const FEEDS_PER_FRAME: usize = 128;
/// Largest number that a frame may contain. Sums over all rows of a frame cannot overflow.
pub const SEQ_MAX: u64 = 1 << 52;

// --- Periods
// ----------------------------------------------------------------------------------------------------------

/// Delay between the first op of a batch and its push, in milliseconds.
pub const PUSH_DELAY_MS: u64 = 2;
/// Period of exchanges with each peer while the replica changes, in milliseconds (jittered by an eighth).
pub const EXCHANGE_MS: u64 = 250;
/// Period of exchanges, summaries and maintenance while nothing changes, in milliseconds. A heartbeat can be late by
/// half of it before its sender counts as unreachable.
pub const HEARTBEAT_MS: u64 = 800;
/// For each further group of this many peers, the period of exchanges grows by [`EXCHANGE_MS`].
pub(crate) const EXCHANGE_PEERS: usize = 64;
/// Exchanges contain the positions of feeds that this gateway does not read only once in this time, in milliseconds.
pub(crate) const OTHER_FEEDS_MS: u64 = 10_000;
/// For each further group of this many peers, information that several peers send is sent less often.
pub const GROUP_PEERS: usize = 16;
/// Period of maintenance, in milliseconds.
pub const MAINTENANCE_MS: u64 = 100;
/// Period of summaries, in milliseconds (jittered by an eighth).
pub const SUMMARY_MS: u64 = 1_000;
/// Period of the search for idle placements and unlisted workers, in milliseconds.
pub(crate) const EXPIRY_MS: u64 = 5_000;
/// Period of repair sessions without a reason, in milliseconds (jittered by an eighth; P13).
pub const PERIODIC_REPAIR_MS: u64 = 60_000;

// --- Logs
// -------------------------------------------------------------------------------------------------------------

/// A gap is pulled after this time, because the missing push may be on its way, in milliseconds.
pub(crate) const PULL_GRACE_MS: u64 = 60;
/// A pull or request without a reply is repeated after this time (at least two round trips), in milliseconds.
pub const RETRY_MS: u64 = 400;
/// Bytes of applied ops of gateways retained for pulls.
pub const LOG_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Bytes of applied ops of feeds retained for pulls.
pub const FEED_LOG_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Evicted blocks that the chain store keeps for ops in transit. A small store keeps fewer.
pub const UNUSED_BLOCKS_MAX: u64 = 1 << 20;
/// Time for which applied ops are retained, in milliseconds.
pub const LOG_AGE_MS: u64 = 120_000;
/// Bytes of received ops that are not applied yet, for gateways' logs and for feeds each.
pub const HELD_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Logs of gateways, and logs of feeds. Beyond that, logs that only peers name are ignored.
pub(crate) const LOGS_MAX: usize = 16_384;
/// Held ops without progress are dropped after this time and pulled again, in milliseconds.
pub(crate) const HELD_AGE_MS: u64 = 5_000;
/// Local ops that wait while the gateway joins.
pub const WAITING_MAX: usize = 4_096;
/// Pushed items that are kept for blocked peers.
pub(crate) const PUSH_QUEUE_MAX: usize = 8_192;
/// Replica IDs in the vector. Older replica IDs are cut (P14).
pub const REPLICA_IDS_MAX: usize = 4_096;
/// Chain content without an op is dropped after this time, in milliseconds.
pub(crate) const STAGED_MS: u64 = 5_000;
/// Chunks of such content.
pub(crate) const STAGED_MAX: usize = 16_384;

// --- Peers
// ------------------------------------------------------------------------------------------------------------

/// Gateways in a mesh: 256, and a quarter more for the surge of a rolling update, which is the default of Kubernetes.
pub const GATEWAYS_MAX: usize = 320;
/// Linked peers. Beyond that, the newest ones are refused.
pub const PEERS_MAX: usize = GATEWAYS_MAX - 1;
/// A refusal by a full mesh counts for this time, in milliseconds. That covers two further connection attempts.
pub(crate) const MESH_FULL_MS: u64 = 15_000;
/// After this time without reports, a gateway is no longer displayed, in milliseconds.
pub const GONE_MS: u64 = 15 * 60_000;
/// Gateways that are displayed in addition to those of a full mesh.
pub(crate) const GONE_MAX: usize = 256;
/// A clock reading of a peer is used for this time, in milliseconds.
pub(crate) const READING_MS: u64 = 5_000;
/// Clock tolerance in milliseconds (eps). Ops that are further ahead of the local clock are held.
pub const EPS_MS: u64 = 500;
/// A gateway without a reachable peer is ready after this time, in milliseconds (R7).
pub const ALONE_MS: u64 = 3_000;
/// If all reachable peers are joining, a gateway is ready after this time, in milliseconds (R7).
pub const ALL_JOINING_MS: u64 = 1_000;

// --- Repair
// -----------------------------------------------------------------------------------------------------------

/// Bytes of one repair reply, including the chain content that it needs.
pub const REPLY_BYTES: usize = 96 * 1024;
/// Replies that a donor sends to one request.
pub(crate) const REPLIES_PER_REQUEST: u32 = 4;
/// Smallest size of a repair request in bytes. Shorter requests cost round trips.
pub(crate) const REQUEST_BYTES_MIN: usize = 2_048;
/// Smallest number of segments in one bucket when holders are compared.
pub const BUCKET_SEGMENTS: usize = 16;
/// Buckets of one holder.
pub const BUCKETS_MAX: usize = 128;
/// Workers that one repair request describes, 12 bytes each.
pub const WINDOW_WORKERS: usize = 1_024;
/// Receivers that a donor serves at the same time.
pub const PERMITS_MAX: usize = 2;
/// A receiver without requests for this time (at least eight round trips) loses its permit, in milliseconds.
pub(crate) const PERMIT_IDLE_MS: u64 = 1_500;
/// Delay that a donor without a free permit sends to a receiver, in milliseconds.
pub const PERMIT_RETRY_MS: u64 = 300;
/// Longest delay that a receiver accepts, in milliseconds.
pub(crate) const RETRY_AFTER_MS_MAX: u64 = 10_000;
/// Bytes per second that a donor sends in repair sessions and feed transfers.
pub const REPAIR_BYTES_PER_S: u64 = 32 * 1024 * 1024;
/// A repair session without progress is aborted after this time (at least eight round trips), in milliseconds.
pub const SESSION_MS: u64 = 3_000;
/// A dirty replica without progress stops waiting for lost ops after this time, in milliseconds (P6).
pub const STUCK_MS: u64 = 5_000;

// --- Workers
// ----------------------------------------------------------------------------------------------------------

/// Boot ID changes of a worker within [`FLAP_MS`] after which further changes are ignored.
pub const FLAPS_MAX: usize = 4;
/// Window for [`FLAPS_MAX`], in milliseconds.
pub const FLAP_MS: u64 = 60_000;
/// A worker that no live gateway has listed for this time is removed, in milliseconds (R5).
pub const UNLISTED_MS: u64 = 60_000;
/// The same for a worker of the saved replica that has not answered a probe since the start, in milliseconds.
pub(crate) const RESTORED_UNLISTED_MS: u64 = 3_600_000;
/// Load registers in one frame.
pub(crate) const LOADS_PER_FRAME: usize = 192;
/// Named registers of one gateway.
pub const REGISTERS_MAX: usize = 65_536;
/// Bytes of their names and values.
pub(crate) const REGISTERS_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Bytes of the name and the value of a named register, and of all those in one frame.
pub const REGISTER_BYTES_MAX: usize = 16 * 1024;
/// Bytes of the row of a named register besides its name and value, at most.
pub(crate) const REGISTER_ROW_BYTES: usize = 8;
/// Hashes of the pending prompts of one gateway at one worker.
pub const PENDING_HASHES_PER_WORKER_MAX: usize = 256;
/// Hashes of the pending prompts of one gateway at all workers.
pub const PENDING_HASHES_MAX: usize = 8_192;
/// Bytes of pending prompts after which no more of them are added to a frame.
pub(crate) const PENDING_BYTES_PER_FRAME: usize = 8 * 1024;
/// Bytes of a row of pending prompts besides its worker's name and its hashes, at most.
pub(crate) const PENDING_ROW_BYTES: usize = 16;

// --- Feeds
// ------------------------------------------------------------------------------------------------------------

/// An op that the publisher does not publish within this time is published by the standby, in milliseconds.
pub const TAKEOVER_MS: u64 = 300;
/// If ops of the local subscriber cannot be applied for this time, it starts a new generation, in milliseconds.
pub(crate) const FEED_STUCK_MS: u64 = 2_000;
/// A gateway owns feeds only after it has been clean and reachable for this time, in milliseconds.
pub const SETTLE_MS: u64 = 3_000;
/// A gateway that loses a feed continues to read it for this time, so that the successor can request its state, in
/// milliseconds.
pub(crate) const LINGER_MS: u64 = 10_000;
/// Feeds that a gateway starts to read in one round of maintenance.
pub(crate) const FEED_STARTS: usize = 16;
/// A subscriber without a report for this time is stale, in milliseconds.
pub(crate) const REPORT_MS: u64 = 2_000;
/// Ops of one feed that were created here and are not published yet.
pub(crate) const UNPUBLISHED_MAX: usize = 8_192;
/// Smallest delay between two generations that start because of conflicting states, in milliseconds. It doubles each
/// time.
pub const CONFLICT_MS: u64 = 5_000;
/// Largest number of times that [`CONFLICT_MS`] doubles.
pub(crate) const CONFLICT_DOUBLINGS: u32 = 6;
/// Bytes of one chunk of a transfer.
pub(crate) const TRANSFER_CHUNK_BYTES: usize = 96 * 1024;
/// Transfers in progress in each direction.
pub(crate) const TRANSFERS_MAX: usize = 8;
/// Bytes of one transfer.
pub(crate) const TRANSFER_BYTES_MAX: usize = 64 * 1024 * 1024;
/// A transfer without progress is aborted after this time (at least eight round trips), in milliseconds.
pub(crate) const TRANSFER_MS: u64 = 3_000;

// --- Summaries
// --------------------------------------------------------------------------------------------------------

/// Workers in one summary.
pub const SUMMARY_WORKERS: usize = 32;
/// Gateways in one summary.
pub const SUMMARY_PEERS_MAX: usize = 128;
/// Gateways without a problem in one summary. With all of them, each gateway would receive N² rows per second.
pub(crate) const SUMMARY_PEERS_SAMPLED: usize = 16;
/// Routing outcomes in one summary.
pub const SUMMARY_OUTCOMES_MAX: usize = 32;
/// Batches of results in one summary.
pub const SUMMARY_BATCHES_MAX: usize = 3;
/// Batches of a peer that are stored, so that a reader who looks once a second misses none.
pub(crate) const STORED_BATCHES_MAX: usize = 6;
/// Bytes in one batch: the results of about 100 pools, keys and workers.
pub const BATCH_BYTES_MAX: usize = 8 * 1024;
/// Settings in one summary.
pub const SUMMARY_SETTINGS_MAX: usize = 16;
/// Problems in one summary.
pub const SUMMARY_PROBLEMS_MAX: usize = 16;
/// Workers or addresses that one problem names.
pub const SUMMARY_NAMES_MAX: usize = 4;
/// Longest text of a model, setting or problem in a summary, in bytes.
pub const SUMMARY_TEXT_BYTES_MAX: usize = 256;
/// Feeds in one summary.
pub const SUMMARY_FEEDS: usize = 128;
/// If a gateway reads more feeds than fit a summary, a feed without a report for this time is dropped from the view, in
/// milliseconds.
pub(crate) const FEED_SEEN_MS: u64 = 3_000;

/// Sizes that the simulator reduces, so that small clusters reach the limits of large ones. The defaults are the
/// constants above.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Sizes {
    /// Bytes of one repair reply: [`REPLY_BYTES`].
    pub reply_bytes: usize,
    /// Bytes of retained ops: [`LOG_BYTES_MAX`].
    pub log_bytes: usize,
    /// Age of retained ops in milliseconds: [`LOG_AGE_MS`].
    pub log_age_ms: u64,
    /// Evicted blocks in the chain store: [`UNUSED_BLOCKS_MAX`].
    pub unused_blocks: u64,
    /// Bytes after which a frame is closed: [`FRAME_BYTES_GOAL`].
    pub frame_bytes: usize,
    /// Bytes of held ops: [`HELD_BYTES_MAX`].
    pub held_bytes: usize,
    /// Replica IDs in the vector: [`REPLICA_IDS_MAX`].
    pub replica_ids: usize,
    /// Tombstones of removed workers: [`covey_crdt::limits::TOMBSTONES_MAX`].
    pub tombstones: usize,
    /// Segments in one bucket: [`BUCKET_SEGMENTS`].
    pub bucket_segments: usize,
    /// Buckets of one holder: [`BUCKETS_MAX`].
    pub buckets: usize,
    /// Workers in one repair request: [`WINDOW_WORKERS`].
    pub window_workers: usize,
    /// Receivers served at the same time: [`PERMITS_MAX`].
    pub permits: usize,
    /// Bytes per second of repair replies: [`REPAIR_BYTES_PER_S`].
    pub repair_bytes_per_s: u64,
    /// Period of repair sessions without a reason, in milliseconds: [`PERIODIC_REPAIR_MS`].
    pub periodic_repair_ms: u64,
    /// Linked peers: [`PEERS_MAX`].
    pub peers: usize,
}

impl Sizes {
    /// Returns these sizes, limited to the defaults and to the smallest values that allow progress.
    #[must_use]
    pub fn bounded(self) -> Self {
        let most = Self::default();
        Self {
            reply_bytes: self.reply_bytes.min(most.reply_bytes),
            log_bytes: self.log_bytes.min(most.log_bytes),
            log_age_ms: self.log_age_ms.min(most.log_age_ms),
            unused_blocks: self.unused_blocks.min(most.unused_blocks),
            frame_bytes: self.frame_bytes.clamp(1, most.frame_bytes),
            held_bytes: self.held_bytes.min(most.held_bytes),
            replica_ids: self.replica_ids.clamp(1, most.replica_ids),
            tombstones: self.tombstones.min(most.tombstones),
            bucket_segments: self.bucket_segments.clamp(1, most.bucket_segments),
            buckets: self.buckets.clamp(1, most.buckets),
            window_workers: self.window_workers.clamp(1, most.window_workers),
            permits: self.permits.clamp(1, most.permits),
            repair_bytes_per_s: self.repair_bytes_per_s.clamp(1, most.repair_bytes_per_s),
            periodic_repair_ms: self
                .periodic_repair_ms
                .clamp(1_000, most.periodic_repair_ms),
            peers: self.peers.clamp(1, most.peers),
        }
    }
}

impl Default for Sizes {
    fn default() -> Self {
        Self {
            reply_bytes: REPLY_BYTES,
            log_bytes: LOG_BYTES_MAX,
            log_age_ms: LOG_AGE_MS,
            unused_blocks: UNUSED_BLOCKS_MAX,
            frame_bytes: FRAME_BYTES_GOAL,
            held_bytes: HELD_BYTES_MAX,
            replica_ids: REPLICA_IDS_MAX,
            tombstones: covey_crdt::limits::TOMBSTONES_MAX,
            bucket_segments: BUCKET_SEGMENTS,
            buckets: BUCKETS_MAX,
            window_workers: WINDOW_WORKERS,
            permits: PERMITS_MAX,
            repair_bytes_per_s: REPAIR_BYTES_PER_S,
            periodic_repair_ms: PERIODIC_REPAIR_MS,
            peers: PEERS_MAX,
        }
    }
}

// The largest op with one run of content fits a frame that is not full.
const _: () =
    assert!(FRAME_BYTES_GOAL + 30 + 8 * (RUN_BLOCKS_MAX as usize) + OP_BYTES_MAX < FRAME_BYTES_MAX);
const _: () = assert!(8 * HASHES_PER_OP_MAX + 2_048 + FRAME_BYTES_GOAL < FRAME_BYTES_MAX);
const _: () = assert!(LOGS_MAX >= 2 * REPLICA_IDS_MAX && LOGS_MAX >= 2 * WORKERS_MAX);
// A full exchange fits a frame.
const _: () = assert!(
    24 * REPLICA_IDS_PER_FRAME + FEEDS_PER_FRAME * (2 * NAME_BYTES_MAX + 96) < FRAME_BYTES_MAX / 2
);
// The largest summary fits a frame.
const _: () = {
    let rows = (SUMMARY_PEERS_MAX + SUMMARY_WORKERS + SUMMARY_FEEDS) * (NAME_BYTES_MAX + 96);
    let text = SUMMARY_TEXT_BYTES_MAX + 3;
    let batches = SUMMARY_BATCHES_MAX * (BATCH_BYTES_MAX + 16);
    let settings = SUMMARY_SETTINGS_MAX * (2 * text + 1);
    let problems = SUMMARY_PROBLEMS_MAX * ((3 + SUMMARY_NAMES_MAX) * text + 32);
    assert!(rows + batches + settings + problems + 8_192 < FRAME_BYTES_MAX);
};
// The state of a subscriber has 51 bytes per block.
const _: () = assert!(
    51 * STORED_BLOCKS_MAX < TRANSFER_BYTES_MAX && TRANSFER_CHUNK_BYTES + 2_048 < FRAME_BYTES_MAX
);
const _: () = assert!(2 * REPLY_BYTES + 16 * WINDOW_WORKERS < FRAME_BYTES_MAX);
const _: () = assert!(18 * BUCKETS_MAX + 28 < REPLY_BYTES);
const _: () = assert!(PERMIT_IDLE_MS > 2 * RETRY_MS && PERMIT_IDLE_MS < SESSION_MS);
const _: () = assert!(LOADS_PER_FRAME * (NAME_BYTES_MAX + 56) < FRAME_BYTES_MAX / 2);
// A push fits a frame if each of its parts is closed by an item of the largest size. An eighth is added for the lengths
// of ops.
const _: () = {
    let ops = FRAME_BYTES_GOAL + FRAME_BYTES_GOAL / 8 + OP_BYTES_MAX;
    let content = FRAME_BYTES_GOAL + 30 + 8 * (RUN_BLOCKS_MAX as usize);
    let loads = LOADS_PER_FRAME * (NAME_BYTES_MAX + 56) + REGISTER_BYTES_MAX + REGISTER_ROW_BYTES;
    let row = PENDING_ROW_BYTES + NAME_BYTES_MAX + 8 * PENDING_HASHES_PER_WORKER_MAX;
    assert!(ops + content + loads + PENDING_BYTES_PER_FRAME + row + 2_048 < FRAME_BYTES_MAX);
};
