//! Typed events that a node emits instead of logging. The host converts them to metrics and log lines, and tests assert
//! on them directly.
//!
//! See the [crate documentation](crate) for terms such as op, feed and donor.

use covey_crdt::id::{GatewayName, ReplicaId, WorkerId};

use crate::class::Class;

/// Why a local op was dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, strum::VariantNames)]
#[strum(serialize_all = "snake_case")]
pub enum DropReason {
    /// The op belongs to an outdated incarnation of the worker.
    Incarnation,
    /// A limit was reached: workers, keyspaces, blocks, or ops that wait while the gateway joins.
    Limit,
    /// The worker is unknown or removed.
    UnknownWorker,
}

/// Something that happened in a node and is worth counting or logging.
#[derive(Clone, Debug, PartialEq, Eq, strum::EnumDiscriminants)]
#[strum_discriminants(
    name(MeshEventKind),
    doc = "A [`MeshEvent`] without its fields. Metrics use its name in snake case as a label.",
    derive(PartialOrd, Ord, strum::IntoStaticStr, strum::VariantArray),
    strum(serialize_all = "snake_case")
)]
pub enum MeshEvent {
    /// An op from a peer was applied.
    Applied {
        /// The op's age in mesh time, in milliseconds, or 0 if its timestamp is in the future.
        delay_ms: u64,
    },
    /// A peer sent ops that this node already has.
    Duplicate {
        /// Number of ops.
        ops: u32,
    },
    /// A local op was dropped.
    Dropped {
        /// The reason.
        reason: DropReason,
    },
    /// A peer belongs to another cluster. The link is closed.
    OtherCluster {
        /// The peer.
        peer: ReplicaId,
        /// The peer's gateway name.
        name: GatewayName,
        /// The peer's cluster name.
        peer_cluster: String,
    },
    /// A peer refused this gateway because of its cluster name.
    RefusedBy {
        /// The peer.
        peer: ReplicaId,
        /// The peer's cluster name.
        peer_cluster: String,
    },
    /// Two live gateways have the same name. Both continue to work (R9).
    SameName {
        /// The other gateway.
        peer: ReplicaId,
        /// The name.
        name: GatewayName,
    },
    /// A peer uses a different block size for text, so the two gateways cannot use each other's text coverage.
    OtherBlockSize {
        /// The peer.
        peer: ReplicaId,
        /// The peer's gateway name.
        name: GatewayName,
        /// The peer's block size in bytes.
        peer_block_bytes: u32,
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
        peer_version: u16,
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
        reason: RepairReason,
    },
    /// A repair session completed.
    RepairDone {
        /// The donor.
        donor: ReplicaId,
        /// The traffic that the session caused.
        cost: RepairCost,
    },
    /// A donor deferred a repair request because it is busy or has reached its rate limit.
    RepairDeferred {
        /// The donor.
        donor: ReplicaId,
        /// How long to wait before retrying, in milliseconds.
        retry_after_ms: u64,
    },
    /// A repair session was aborted. Any state that it already merged is kept.
    RepairAborted {
        /// The donor.
        donor: ReplicaId,
        /// The reason.
        reason: AbortReason,
    },
    /// Two clean replicas with equal vectors have different digests. Repair follows.
    DigestMismatch {
        /// The peer.
        peer: ReplicaId,
    },
    /// The replica gave up waiting for ops that were lost when their writers failed (P6).
    TargetsDropped {
        /// Number of writers.
        replica_ids: u32,
    },
    /// Old replica IDs were pruned from the version vector (P10).
    VectorCut {
        /// Number of replica IDs.
        replica_ids: u32,
    },
    /// The gateway finished joining, either by merging a peer's state or because there was none to merge.
    Joined {
        /// Whether the gateway lost its peers before it had copied their state. It serves with what it has, and stays
        /// dirty until it has the rest.
        is_partial: bool,
    },
    /// The replica became clean: its version vector describes its state exactly.
    Clean,
    /// The replica became dirty: it contains state that its version vector does not account for yet.
    Dirty,
    /// The gateway adopted other gateways' mesh time, which differed from its own (P7).
    TimeAdopted {
        /// How far its mesh time stepped, in milliseconds; negative if it stepped back.
        step_ms: i64,
    },
    /// The step to another mesh time has cost the gateway its coverage, or a part of it (R8).
    CoverageLost,
    /// A worker's boot ID is flapping, which suggests that two engines share an address. The change was ignored.
    BootIdFlaps {
        /// The worker.
        worker: WorkerId,
    },
    /// A worker that no linked gateway lists was removed, because it has left its zone or the replica is crowded (R5).
    UnlistedRemoved {
        /// The worker.
        worker: WorkerId,
    },
    /// A feed op from a peer was applied.
    FeedApplied {
        /// Number of block hashes in the op.
        hashes: u32,
    },
    /// An op from the local subscriber was dropped: the gateway is no longer subscribed, the subscriber diverged from
    /// the feed, or too many ops are queued.
    FeedOpDropped,
    /// A feed started a new generation.
    Generation {
        /// The worker.
        worker: WorkerId,
    },
    /// A peer has a different state at the same feed position. The publisher resolves this by starting a new
    /// generation.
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
    /// A feed's complete state was fetched from a peer.
    FeedFetched {
        /// The worker.
        worker: WorkerId,
        /// Size in bytes.
        bytes: u64,
    },
    /// A frame was sent.
    Sent {
        /// The frame's traffic class.
        class: Class,
        /// The frame's size in bytes.
        bytes: u32,
    },
}

/// The traffic that a repair session caused, as counted by the receiver.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RepairCost {
    /// Requests sent.
    pub requests: u32,
    /// Replies merged.
    pub replies: u32,
    /// Total size of the requests.
    pub request_bytes: u64,
    /// Total size of the replies, including version vectors.
    pub reply_bytes: u64,
    /// Total size of the chain content.
    pub content_bytes: u64,
    /// Segments received.
    pub segments: u64,
    /// Segments that changed the replica.
    pub segments_new: u64,
}

/// Why a repair session started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, strum::VariantNames)]
#[strum(serialize_all = "snake_case")]
pub enum RepairReason {
    /// The gateway is joining the mesh.
    Bootstrap,
    /// A peer no longer retains ops that this node tried to pull.
    Trimmed,
    /// Two replicas have different digests, although their version vectors are equal or neither is changing.
    Mismatch,
    /// Chain content is missing and the peer cannot send it.
    Unresolved,
    /// Routine anti-entropy with a random peer (P9).
    Periodic,
}

impl RepairReason {
    /// Returns the name used in metrics and logs.
    #[must_use]
    pub const fn name(self) -> &'static str {
        <Self as strum::VariantNames>::VARIANTS[self as usize]
    }
}

/// Why a repair session was aborted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, strum::VariantNames)]
#[strum(serialize_all = "snake_case")]
pub enum AbortReason {
    /// The donor did not reply in time.
    Timeout,
    /// The link went down.
    LinkDown,
    /// The donor refused because it is joining.
    Refused,
    /// A reply contained timestamps too far ahead of mesh time (P14).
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
