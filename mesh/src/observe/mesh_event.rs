//! Observations of a node as typed values. The host converts them to metrics and log lines; tests assert on the values.

use covey_crdt::id::{GatewayName, ReplicaId, WorkerId};
use serde::{Deserialize, Serialize};

use crate::class::Class;

/// Reason for dropping a local op.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, strum::VariantNames)]
#[strum(serialize_all = "snake_case")]
pub enum DropReason {
    /// This gateway's clock is ahead of the mesh (P11).
    Clock,
    /// The incarnation of the op is not the current one.
    Incarnation,
    /// A limit was reached: workers, keyspaces, blocks, or ops that wait while the gateway joins.
    Limit,
    /// The worker is unknown or removed.
    UnknownWorker,
}

/// An observation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MeshEvent {
    /// An op of a peer was applied.
    Applied {
        /// Milliseconds between its timestamp and the local wall clock; 0 if the timestamp is ahead.
        delay_ms: u64,
    },
    /// Received ops that were already applied.
    Duplicate {
        /// Number of ops.
        ops: u32,
    },
    /// A local op was dropped.
    Dropped {
        /// The reason.
        why: DropReason,
    },
    /// A peer belongs to another cluster. The link is closed.
    OtherCluster {
        /// The peer.
        peer: ReplicaId,
        /// The peer's gateway name.
        name: GatewayName,
        /// The peer's cluster name.
        theirs: String,
    },
    /// A peer refused this gateway because of its cluster name.
    RefusedBy {
        /// The peer.
        peer: ReplicaId,
        /// The peer's cluster name.
        theirs: String,
    },
    /// Two live gateways have the same name. Both continue to work (R9).
    SameName {
        /// The other gateway.
        peer: ReplicaId,
        /// The name.
        name: GatewayName,
    },
    /// A peer uses another block size for text. Coverage of text does not match between the two gateways.
    OtherBlockSize {
        /// The peer.
        peer: ReplicaId,
        /// The peer's gateway name.
        name: GatewayName,
        /// The peer's block size in bytes.
        theirs: u32,
    },
    /// A frame did not parse or exceeded a limit. The link is closed.
    Malformed {
        /// The sender.
        peer: ReplicaId,
        /// Offset of the first invalid byte, or 0 if unknown.
        offset: usize,
    },
    /// A frame has a newer wire version and was ignored.
    NewerVersion {
        /// The sender.
        peer: ReplicaId,
        /// The frame's version.
        got: u16,
    },
    /// Ops were requested from a peer.
    Pulled {
        /// Number of logs.
        logs: u32,
    },
    /// Chain content that an op refers to is missing and was requested.
    ContentRequested,
    /// Ops were dropped because the buffer of held ops is full. They will be pulled again.
    HeldOpsDropped {
        /// Number of ops.
        ops: u32,
    },
    /// A repair session started.
    RepairStarted {
        /// The donor.
        donor: ReplicaId,
        /// The reason.
        why: RepairReason,
    },
    /// A repair session is complete.
    RepairDone {
        /// The donor.
        donor: ReplicaId,
        /// Its traffic.
        cost: RepairCost,
    },
    /// A donor is busy or has used its budget.
    RepairDeferred {
        /// The donor.
        donor: ReplicaId,
        /// Milliseconds after which it accepts a request.
        retry_after_ms: u64,
    },
    /// A repair session was aborted. State that was merged is kept.
    RepairAborted {
        /// The donor.
        donor: ReplicaId,
        /// The reason.
        why: AbortReason,
    },
    /// Two clean replicas with equal vectors have different digests. Repair follows.
    DigestMismatch {
        /// The peer.
        peer: ReplicaId,
    },
    /// The replica stopped waiting for ops that were lost with their writers (P6).
    TargetsDropped {
        /// Number of writers.
        replica_ids: u32,
    },
    /// Old replica IDs were cut from the vector (P14).
    VectorCut {
        /// Number of replica IDs.
        replica_ids: u32,
    },
    /// The gateway has joined: it merged the state of a peer, or there is none to merge.
    Joined,
    /// The vector describes the replica exactly from now on.
    Clean,
    /// The replica contains state that the vector does not count yet.
    Dirty,
    /// The state of the local clock changed (P11).
    Clock {
        /// The new state.
        state: ClockState,
        /// Milliseconds ahead of the median; negative if behind.
        ahead_ms: i64,
    },
    /// A worker's boot ID changes too often: two engines share an address. Changes are ignored for now.
    BootIdFlaps {
        /// The worker.
        worker: WorkerId,
    },
    /// A removed worker reappeared although no gateway lists it, and was removed again (R5).
    RemovedAgain {
        /// The worker.
        worker: WorkerId,
    },
    /// An op of a feed was applied.
    FeedApplied {
        /// Number of block hashes in it.
        hashes: u32,
    },
    /// An op of a feed was dropped: this gateway no longer reads the feed, or too many ops are queued.
    FeedOpDropped,
    /// A feed started a new generation.
    Generation {
        /// The worker.
        worker: WorkerId,
    },
    /// A peer has a different state for the same position of a feed. The publisher starts a new generation.
    FeedConflict {
        /// The worker.
        worker: WorkerId,
        /// The peer.
        peer: ReplicaId,
    },
    /// A standby published ops that the publisher did not publish in time.
    TakenOver {
        /// The worker.
        worker: WorkerId,
    },
    /// The complete state of a feed was fetched from a peer.
    FeedFetched {
        /// The worker.
        worker: WorkerId,
        /// Size in bytes.
        bytes: u64,
    },
    /// A frame was sent.
    Sent {
        /// Its traffic class.
        class: Class,
        /// Its size.
        bytes: u32,
    },
}

/// Traffic of a repair session, counted by the receiver.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RepairCost {
    /// Requests sent.
    pub requests: u32,
    /// Replies merged.
    pub replies: u32,
    /// Bytes of requests.
    pub request_bytes: u64,
    /// Bytes of replies, including vectors.
    pub reply_bytes: u64,
    /// Bytes of chain content.
    pub content_bytes: u64,
    /// Segments received.
    pub segments: u64,
    /// Segments that changed the replica.
    pub segments_new: u64,
}

/// Reason for a repair session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, strum::VariantNames)]
#[strum(serialize_all = "snake_case")]
pub enum RepairReason {
    /// The gateway joins.
    Bootstrap,
    /// No peer retains the missing ops.
    Trimmed,
    /// Digests differ at equal vectors, or stay different without a change.
    Mismatch,
    /// Chain content is missing and the peer cannot send it.
    Unresolved,
    /// The periodic session (P13).
    Periodic,
}

impl RepairReason {
    /// Returns the name used in metrics and logs.
    #[must_use]
    pub const fn name(self) -> &'static str {
        <Self as strum::VariantNames>::VARIANTS[self as usize]
    }
}

/// Reason for aborting a repair session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, strum::VariantNames)]
#[strum(serialize_all = "snake_case")]
pub enum AbortReason {
    /// The donor did not reply in time.
    Timeout,
    /// The link went down.
    LinkDown,
    /// The donor refused because it is joining.
    Refused,
    /// A reply contained timestamps beyond the clock tolerance (rule c).
    FutureTimestamp,
    /// A reply did not parse or did not match the request.
    Malformed,
}

impl AbortReason {
    /// Returns the name used in metrics and logs.
    #[must_use]
    pub const fn name(self) -> &'static str {
        <Self as strum::VariantNames>::VARIANTS[self as usize]
    }
}

/// State of the local clock compared with the median of the live gateways (P11).
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    strum::VariantNames,
)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "snake_case")]
pub enum ClockState {
    /// Within tolerance, or there is no other clock.
    #[default]
    Good,
    /// Ahead. The gateway publishes no ops.
    Ahead,
    /// Behind. This state is only reported.
    Behind,
}

impl ClockState {
    /// Returns the name used in status lines and metrics.
    #[must_use]
    pub const fn name(self) -> &'static str {
        <Self as strum::VariantNames>::VARIANTS[self as usize]
    }
}
