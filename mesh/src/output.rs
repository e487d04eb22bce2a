//! Actions that a node requests from its host.

use bytes::Bytes;
use covey_crdt::change::Change;
use covey_crdt::id::{ReplicaId, WorkerId};

use crate::class::Class;
use crate::events::feed::Role;
use crate::input::{Load, PendingHashes, Register};
use crate::observe::mesh_event::MeshEvent;

/// Reason for a new replica ID. The host closes all links and calls
/// [`Node::adopt_replica_id`](crate::node::Node::adopt_replica_id) with a new id. The node keeps its replica, except
/// after [`Self::ClockStepped`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum NewReplicaId {
    /// The wall clock stepped back behind timestamps that were already issued or applied (rule d, R8).
    ClockStepped,
    /// A peer's vector counts more ops of this replica ID than the node wrote: the process was restored from a snapshot
    /// (R3).
    Restored,
    /// A second process runs with this replica ID: the machine was cloned (P16).
    Cloned,
    /// This replica ID is at or below the watermark of the vectors (P14).
    BelowWatermark,
}

impl NewReplicaId {
    /// Returns the name used in metrics and logs.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::ClockStepped => "clock_stepped",
            Self::Restored => "restored",
            Self::Cloned => "cloned",
            Self::BelowWatermark => "below_watermark",
        }
    }
}

/// Command for the component that reads engine events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FeedCommand {
    /// Sets the role of this gateway for a worker's feed.
    Role {
        /// The worker.
        worker: WorkerId,
        /// The role.
        role: Role,
    },
    /// Requests the subscriber's state for a peer. The host replies with
    /// [`Local::HandOff`](crate::input::Local::HandOff).
    Export {
        /// The peer.
        to: ReplicaId,
        /// The worker.
        worker: WorkerId,
    },
    /// Delivers the subscriber state that was requested with
    /// [`Local::RequestHandOff`](crate::input::Local::RequestHandOff).
    HandedOff {
        /// The worker.
        worker: WorkerId,
        /// The state, or `None` if no peer has one.
        state: Option<Bytes>,
    },
    /// Starts a new generation above every replicated one, with the complete block set. The ops of the current
    /// generation cannot be published: too many are queued, a higher generation was replicated (P15), or a peer has a
    /// different state for the same position.
    OpenGeneration {
        /// The worker.
        worker: WorkerId,
    },
}

/// An action that a node requests from its host.
#[must_use = "a dropped output is a lost message"]
#[derive(Clone, Debug)]
pub enum Output {
    /// Sends a frame. The host delivers it in order or takes the link down. It never drops a frame silently.
    Send {
        /// The peer.
        to: ReplicaId,
        /// The traffic class.
        class: Class,
        /// The frame.
        bytes: Bytes,
    },
    /// Closes the link after queued frames have been sent: the peer broke the protocol or was refused.
    Close {
        /// The peer.
        peer: ReplicaId,
    },
    /// A change of the replica, for the read index.
    Changed(Change),
    /// New value of a peer's load register.
    Load {
        /// The peer.
        replica_id: ReplicaId,
        /// The worker.
        worker: WorkerId,
        /// The load, or `None` if the peer is not live and its load is unknown.
        load: Option<Load>,
    },
    /// New set of a peer's pending prompts at a worker.
    Pending {
        /// The peer.
        replica_id: ReplicaId,
        /// The worker.
        worker: WorkerId,
        /// The whole set, sorted and without duplicates. It is empty if the peer is not live.
        hashes: PendingHashes,
    },
    /// New value of a peer's named register.
    Register {
        /// The peer.
        replica_id: ReplicaId,
        /// Its value is empty if the peer is not live.
        register: Register,
    },
    /// A command for the component that reads engine events.
    Feed(FeedCommand),
    /// An observation for metrics and logs.
    MeshEvent(MeshEvent),
    /// Requests a new replica ID. The node ignores all input until
    /// [`Node::adopt_replica_id`](crate::node::Node::adopt_replica_id).
    NewReplicaId {
        /// The reason.
        why: NewReplicaId,
        /// The start time of the new replica ID must be later than this, whatever the wall clock shows (P14).
        after_ms: u64,
    },
}
