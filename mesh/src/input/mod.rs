//! The inputs to the protocol state machine. Together with the outputs, they form the contract between a node and its
//! host.
//!
//! See the [crate documentation](crate) for terms such as placement, incarnation and feed.

mod routing_stats;

use std::sync::Arc;

use bytes::Bytes;
use covey_crdt::hash::BlockHash;
use covey_crdt::id::{BootId, Incarnation, ReplicaId, WorkerId};
use covey_crdt::keyspace::Keyspace;
use covey_crdt::stored::StoredOp;

use crate::subscriber::FeedReport;

pub use self::routing_stats::{Batch, Problem, RoutingStats, sanitize_text};
pub use crate::time::MonoTime;

/// The first boot ID of an engine that reports no start time. Gateways count the restarts of such an engine, and each one
/// gives it the next [`counted_boot_id`].
pub const UNTRACKED: &str = "untracked";

/// Returns the boot ID of an engine without a start time, after gateways have counted this many restarts.
#[must_use]
pub fn counted_boot_id(restarts: u64) -> String {
    match restarts {
        0 => UNTRACKED.to_owned(),
        _ => format!("{UNTRACKED}-{restarts}"),
    }
}

/// The inverse of [`counted_boot_id`]. Returns `None` for a boot ID that comes from the engine.
#[must_use]
pub fn counted_restarts(boot_id: &str) -> Option<u64> {
    match boot_id.strip_prefix(UNTRACKED)? {
        "" => Some(0),
        suffix => suffix.strip_prefix('-')?.parse().ok(),
    }
}

/// An event that a node handles.
#[derive(Clone, Debug)]
pub enum Input {
    /// An event from the gateway that runs the node.
    Local(Local),
    /// A frame from a peer. The transport has authenticated the peer's replica ID.
    ///
    /// Links are reliable and ordered: the frames of one [`Class`](crate::class::Class) arrive in the order in which
    /// they were sent, without gaps and without duplicates, until the link goes down.
    Received {
        /// The peer.
        from: ReplicaId,
        /// The frame.
        bytes: Bytes,
    },
    /// A link changed state.
    Link(Link),
    /// A report from the failure detector. Reports may be late, wrong or flapping.
    Member(Member),
    /// The transport found another process with this node's replica ID, which means that the machine was cloned (P12).
    ReplicaIdTaken,
    /// The deadline returned by [`Node::next_deadline`](crate::node::Node::next_deadline) has passed.
    Elapsed,
}

/// An event from the gateway that runs the node.
#[derive(Clone, Debug)]
pub enum Local {
    /// A worker accepted a prompt or completed a response, so its cache now holds this chain of blocks.
    Placement {
        /// The worker.
        worker: WorkerId,
        /// The keyspace in which the blocks were hashed.
        keyspace: Arc<Keyspace>,
        /// The worker's incarnation when the request was routed. If the engine has restarted since, the placement is
        /// dropped.
        incarnation: Incarnation,
        /// The chain's block hashes, starting at the root.
        chain: Arc<[BlockHash]>,
        /// How many leading blocks belong to the prompt, or 0 if this request's prompt was already placed.
        prompt_blocks: u32,
    },
    /// A worker responded to a probe. This also marks the worker as [listed](Self::Listed).
    Probed {
        /// The worker.
        worker: WorkerId,
        /// The worker's incarnation when the probe started. Used to discard results that predate an engine restart
        /// (P8).
        started_at: Incarnation,
        /// The engine's boot ID.
        boot_id: BootId,
        /// The engine's cache capacity in tokens, if it reports one.
        capacity_tokens: Option<u64>,
    },
    /// A worker was added to or removed from the gateway's worker list, by configuration or service discovery.
    ///
    /// If the gateway stops listing a worker that is not [remote](Self::Remote), it removes the worker from the mesh
    /// once no linked peer has listed it for a minute (R5). A gateway can only own the feeds of workers that it lists.
    Listed {
        /// The worker.
        worker: WorkerId,
        /// Whether the worker is now listed.
        is_listed: bool,
    },
    /// A listed worker is in another zone than this gateway, or no longer is. Gateways in the worker's own zone are
    /// preferred as the owners of its feed.
    Remote {
        /// The worker.
        worker: WorkerId,
        /// Whether the worker is now in another zone.
        is_remote: bool,
    },
    /// An operator removed a worker.
    Removed {
        /// The worker.
        worker: WorkerId,
    },
    /// An operator asked to discard a worker's placements.
    Reset {
        /// The worker.
        worker: WorkerId,
    },
    /// An operator asked to discard all of a worker's coverage, including updates that are still in transit.
    ///
    /// The node starts a new incarnation with the same boot ID and labels. The next probe supplies its capacity.
    RaiseIncarnation {
        /// The worker.
        worker: WorkerId,
    },
    /// An operator set the labels of a worker, which last until its engine restarts, or those of a
    /// [maintenance record](covey_crdt::worker::maintenance_id).
    Labelled {
        /// The worker.
        worker: WorkerId,
        /// The new labels, which replace any earlier ones.
        labels: Vec<Arc<str>>,
    },
    /// This gateway's load on a worker changed.
    Load {
        /// The worker.
        worker: WorkerId,
        /// The load.
        load: Load,
    },
    /// Replaces all of this gateway's pending prompts. Workers and hashes may be in any order. Hashes beyond
    /// [`PENDING_HASHES_PER_WORKER_MAX`](crate::limits::PENDING_HASHES_PER_WORKER_MAX) and
    /// [`PENDING_HASHES_MAX`](crate::limits::PENDING_HASHES_MAX) are dropped.
    Pending(Vec<(WorkerId, PendingHashes)>),
    /// One of this gateway's named registers changed.
    Register(Register),
    /// This gateway gained or lost the ability to subscribe to a worker's KV events.
    CanReadEvents {
        /// The worker.
        worker: WorkerId,
        /// Whether the gateway can subscribe. `false` also frees the node's local state for the feed.
        can_read: bool,
    },
    /// The local subscriber converted a batch of KV events into an op.
    FeedOp(Box<StoredOp>),
    /// The local subscriber for a worker reported its progress.
    FeedReport {
        /// The worker.
        worker: WorkerId,
        /// The progress.
        report: FeedReport,
    },
    /// The local subscriber wants to resume from the state of a peer's subscriber.
    RequestHandOff {
        /// The worker.
        worker: WorkerId,
    },
    /// The local subscriber exported its state for a peer that requested it.
    HandOff {
        /// The peer.
        to: ReplicaId,
        /// The worker.
        worker: WorkerId,
        /// The state, or `None` if there is no usable state.
        state: Option<Bytes>,
    },
    /// The gateway's latest routing statistics. Peers only display them.
    RoutingStats(Box<RoutingStats>),
    /// The gateway is shutting down gracefully.
    Leave,
}

/// The work that a gateway has outstanding on a worker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Load {
    /// Requests in flight.
    pub requests: u32,
    /// Tokens waiting for prefill: the prompt tokens not predicted to be cached, over all requests whose response has
    /// not started.
    pub queued_tokens: u64,
    /// The portion of `queued_tokens` from non-streaming requests. These respond only after decoding, so the gateway
    /// cannot see when their prefill ends.
    pub non_streaming_tokens: u64,
    /// KV cache tokens occupied by the requests in flight: their prompts, without prefixes that many conversations share.
    pub pinned_tokens: u64,
}

impl Load {
    /// Returns the queued tokens from streaming requests, which leave the queue as soon as their prefill ends.
    #[must_use]
    #[inline]
    pub const fn streaming_tokens(self) -> u64 {
        self.queued_tokens.saturating_sub(self.non_streaming_tokens)
    }

    /// Returns the saturating sum of two loads.
    #[must_use]
    #[inline]
    pub const fn plus(self, other: Self) -> Self {
        Self {
            requests: self.requests.saturating_add(other.requests),
            queued_tokens: self.queued_tokens.saturating_add(other.queued_tokens),
            non_streaming_tokens: self
                .non_streaming_tokens
                .saturating_add(other.non_streaming_tokens),
            pinned_tokens: self.pinned_tokens.saturating_add(other.pinned_tokens),
        }
    }
}

/// A named value that one gateway writes and all others read.
///
/// The mesh drops registers that exceed [`REGISTERS_MAX`](crate::limits::REGISTERS_MAX) or
/// [`REGISTER_BYTES_MAX`](crate::limits::REGISTER_BYTES_MAX).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Register {
    /// The register's name. Each gateway has a separate namespace.
    pub name: smol_str::SmolStr,
    /// The register's value. An empty value removes the register.
    pub value: Arc<[u8]>,
}

impl Register {
    /// Returns an update that removes this register.
    #[must_use]
    pub fn removed(self) -> Self {
        Self {
            value: Arc::default(),
            ..self
        }
    }
}

/// A sample of block hashes from the prompts that a gateway has in flight on a worker.
pub type PendingHashes = Arc<[BlockHash]>;

/// A state change on the link to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Link {
    /// The link is up and the peer is authenticated.
    Up(ReplicaId),
    /// The link is down. Frames in transit are lost.
    Down(ReplicaId),
    /// The link's send queue is nearly full. The node pauses pushes to this peer.
    Blocked(ReplicaId),
    /// The link's send queue has drained, so pushes can resume.
    Writable(ReplicaId),
    /// The transport needs traffic to test whether the link still works. The node responds by sending an exchange
    /// immediately.
    Probe(ReplicaId),
}

impl Link {
    /// Returns the peer.
    #[must_use]
    pub const fn replica_id(self) -> ReplicaId {
        match self {
            Self::Up(replica_id)
            | Self::Down(replica_id)
            | Self::Blocked(replica_id)
            | Self::Writable(replica_id)
            | Self::Probe(replica_id) => replica_id,
        }
    }
}

/// The failure detector's verdict on a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Member {
    /// The peer is live.
    Up(ReplicaId),
    /// The peer is suspected to be dead.
    Down(ReplicaId),
}
