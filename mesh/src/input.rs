//! Events that a node handles. The list is closed: it is the contract between the protocol and its host.

use std::sync::Arc;

use bytes::Bytes;
use covey_crdt::hash::BlockHash;
use covey_crdt::id::{BootId, Incarnation, ReplicaId, WorkerId};
use covey_crdt::keyspace::Keyspace;
use covey_crdt::stored::StoredOp;

use crate::events::feed::FeedReport;

pub use crate::observe::routing_stats::{Batch, Problem, RoutingStats, short_text};

/// Monotonic time since the start of the host process, for timers. Never compared between hosts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MonoTime {
    /// Microseconds.
    pub us: u64,
}

impl MonoTime {
    /// Returns the time `ms` milliseconds after the start.
    #[must_use]
    pub const fn from_ms(ms: u64) -> Self {
        Self { us: ms * 1_000 }
    }

    /// Returns the time `ms` milliseconds later.
    #[must_use]
    pub const fn plus_ms(self, ms: u64) -> Self {
        Self {
            us: self.us.saturating_add(ms * 1_000),
        }
    }

    /// Returns the whole milliseconds since `earlier`, or 0 if `earlier` is later.
    #[must_use]
    pub const fn since_ms(self, earlier: Self) -> u64 {
        self.us.saturating_sub(earlier.us) / 1_000
    }
}

/// An event that a node handles.
#[derive(Clone, Debug)]
pub enum Input {
    /// An event of the gateway that runs the node.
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
    /// A change of a link.
    Link(Link),
    /// A report of the failure detector. It may be late, wrong or flapping.
    Member(Member),
    /// The transport found a second running process with this node's replica ID: a cloned machine (P16).
    ReplicaIdTaken,
    /// The deadline returned by [`Node::next_deadline`](crate::node::Node::next_deadline) has passed.
    Elapsed,
}

/// An event of the gateway that runs the node.
#[derive(Clone, Debug)]
pub enum Local {
    /// A worker accepted a prompt or completed a response: its cache holds this chain.
    Place {
        /// The worker.
        worker: WorkerId,
        /// The keyspace of the hashes.
        keyspace: Arc<Keyspace>,
        /// The worker's incarnation when the request was routed. If it has changed, the placement is dropped.
        incarnation: Incarnation,
        /// All blocks of the chain, from the root.
        chain: Arc<[BlockHash]>,
        /// Number of leading blocks that are the prompt; 0 if the prompt of this request was placed before.
        prompt_blocks: u32,
    },
    /// A worker answered a probe. The gateway lists the worker from now on.
    Probed {
        /// The worker.
        worker: WorkerId,
        /// The replicated incarnation when the probe was started (P12).
        started_at: Incarnation,
        /// The engine's boot ID.
        boot_id: BootId,
        /// The engine's cache capacity in tokens, if it reports one.
        capacity_tokens: Option<u64>,
    },
    /// Whether the gateway's configuration or discovery lists a worker. A worker that no live gateway lists for a
    /// minute is removed (R5). Only gateways that list a worker own its feed.
    Listed {
        /// The worker.
        worker: WorkerId,
        /// `false` if it is no longer listed.
        is_listed: bool,
    },
    /// An operator or discovery removed a worker.
    Removed {
        /// The worker.
        worker: WorkerId,
    },
    /// An operator discards the placements of a worker.
    Reset {
        /// The worker.
        worker: WorkerId,
    },
    /// An operator discards all coverage of a worker, including coverage that is still in transit. The node raises the
    /// incarnation and keeps the engine's boot ID. Coverage from engine events is published again.
    RaiseIncarnation {
        /// The worker.
        worker: WorkerId,
    },
    /// An operator sets the labels of a worker. They apply until its engine restarts.
    Labelled {
        /// The worker.
        worker: WorkerId,
        /// The labels. They replace earlier ones.
        labels: Vec<Arc<str>>,
    },
    /// New value of this gateway's load register for a worker.
    Load {
        /// The worker.
        worker: WorkerId,
        /// The load.
        load: Load,
    },
    /// All pending prompts of this gateway, by worker and in any order. They replace the earlier ones. Hashes beyond
    /// [`PENDING_HASHES_PER_WORKER_MAX`](crate::limits::PENDING_HASHES_PER_WORKER_MAX) and
    /// [`PENDING_HASHES_MAX`](crate::limits::PENDING_HASHES_MAX) are dropped.
    Pending(Vec<(WorkerId, PendingHashes)>),
    /// New value of a named register of this gateway.
    Register(Register),
    /// Whether this gateway can read the KV events of a worker. `false` also frees the space for another worker.
    CanReadEvents {
        /// The worker.
        worker: WorkerId,
        /// `false` if it no longer can.
        can: bool,
    },
    /// An op that the gateway's subscriber created from a batch of engine events.
    FeedOp(Box<StoredOp>),
    /// Progress of the gateway's subscriber for a worker.
    FeedReport {
        /// The worker.
        worker: WorkerId,
        /// The progress.
        report: FeedReport,
    },
    /// The gateway's subscriber requests the state of another gateway's subscriber.
    RequestHandOff {
        /// The worker.
        worker: WorkerId,
    },
    /// The state of the gateway's subscriber, for a peer that requested it.
    HandOff {
        /// The peer.
        to: ReplicaId,
        /// The worker.
        worker: WorkerId,
        /// The state, or `None` if there is no usable state.
        state: Option<Bytes>,
    },
    /// Routing statistics of the gateway. They are sent to peers for display only.
    RoutingStats(Box<RoutingStats>),
    /// The gateway shuts down gracefully.
    Leave,
}

/// Outstanding work of one gateway on one worker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Load {
    /// Requests in flight.
    pub requests: u32,
    /// Prompt tokens that were sent, are not predicted to be cached, and have no response byte yet.
    pub queued_tokens: u64,
    /// The part of them whose responses start only after decoding, so that nothing shows when they are computed.
    pub non_streaming_tokens: u64,
    /// Prompt tokens of the requests in flight. Each step of decoding reads them.
    pub context_tokens: u64,
    /// The same without prefixes that many conversations share: the part of the cache that these requests occupy.
    pub pinned_tokens: u64,
}

impl Load {
    /// Returns the queued tokens that leave the queue when they are computed.
    #[must_use]
    #[inline]
    pub const fn streaming_tokens(self) -> u64 {
        self.queued_tokens.saturating_sub(self.non_streaming_tokens)
    }

    /// Returns the sum of two loads. It saturates.
    #[must_use]
    #[inline]
    pub const fn plus(self, other: Self) -> Self {
        Self {
            requests: self.requests.saturating_add(other.requests),
            queued_tokens: self.queued_tokens.saturating_add(other.queued_tokens),
            non_streaming_tokens: self
                .non_streaming_tokens
                .saturating_add(other.non_streaming_tokens),
            context_tokens: self.context_tokens.saturating_add(other.context_tokens),
            pinned_tokens: self.pinned_tokens.saturating_add(other.pinned_tokens),
        }
    }
}

/// A named value that one gateway writes and all others read. The mesh drops those beyond
/// [`REGISTERS_MAX`](crate::limits::REGISTERS_MAX) and [`REGISTER_BYTES_MAX`](crate::limits::REGISTER_BYTES_MAX).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Register {
    /// Each gateway has its own register of a name.
    pub name: smol_str::SmolStr,
    /// An empty value removes the register.
    pub value: Arc<[u8]>,
}

impl Register {
    /// Returns the change that removes it.
    #[must_use]
    pub fn removed(self) -> Self {
        Self {
            value: Arc::default(),
            ..self
        }
    }
}

/// The pending prompts of one gateway at one worker: some of the chained block hashes of each prompt.
pub type PendingHashes = Arc<[BlockHash]>;

/// A change of the link with a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Link {
    /// The link is up and the peer is authenticated.
    Up(ReplicaId),
    /// The link is down. Frames in transit are lost.
    Down(ReplicaId),
    /// The push queue is nearly full. The node stops pushing to this peer.
    Blocked(ReplicaId),
    /// The push queue has room again.
    Writable(ReplicaId),
    /// The transport needs traffic to determine whether the link still works. The node sends an exchange at once.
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

/// A report of the failure detector about a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Member {
    /// The peer is live.
    Up(ReplicaId),
    /// The peer is suspected to be dead.
    Down(ReplicaId),
}
