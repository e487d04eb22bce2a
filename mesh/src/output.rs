//! The outputs of the protocol state machine: actions that a node asks its host to perform.
//!
//! See the [crate documentation](crate) for terms such as replica ID, feed and subscriber.

use bytes::Bytes;
use covey_crdt::change::Change;
use covey_crdt::id::{ReplicaId, WorkerId};
use covey_crdt::timestamp::MeshMs;

use crate::class::Class;
use crate::input::{Load, PendingHashes, Register};
use crate::mesh_event::MeshEvent;
use crate::subscriber::Role;

/// Why a node needs a new replica ID.
///
/// The host must close all links and call [`Node::adopt_replica_id`](crate::node::Node::adopt_replica_id). The node
/// keeps its replica, except after [`Self::ClockStepped`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, strum::VariantNames)]
#[strum(serialize_all = "snake_case")]
pub enum NewReplicaId {
    /// The gateway adopted another side's mesh time, which is earlier than the timestamps in its replica (R8).
    ClockStepped,
    /// A peer has more ops from this replica ID than the node remembers writing, so the process must have been restored
    /// from a snapshot (R3).
    Restored,
    /// Another process is using this replica ID, because the machine was cloned (P12).
    Cloned,
    /// This replica ID is so old that version vectors no longer track it (P10).
    BelowWatermark,
}

impl NewReplicaId {
    /// Returns the name used in metrics and logs.
    #[must_use]
    pub const fn name(self) -> &'static str {
        <Self as strum::VariantNames>::VARIANTS[self as usize]
    }
}

/// A command for the host's KV event subscribers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FeedCommand {
    /// Sets this gateway's role for a worker's feed.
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
    /// Asks the subscriber to republish its complete block set, in a generation higher than any replicated one.
    ///
    /// Sent when the current generation cannot continue: too many ops are queued, a higher generation was replicated
    /// (P11), or a peer has a different state at the same position.
    OpenGeneration {
        /// The worker.
        worker: WorkerId,
    },
}

/// An action that a node requests from its host.
#[must_use = "a dropped output is a lost message"]
#[derive(Clone, Debug)]
pub enum Output {
    /// Sends a frame. The host must either deliver it in order or take the link down, and must never drop it silently.
    Send {
        /// The peer.
        to: ReplicaId,
        /// The traffic class.
        class: Class,
        /// The frame.
        bytes: Bytes,
    },
    /// Closes a link after flushing its queued frames, because the peer violated the protocol or was refused.
    Close {
        /// The peer.
        peer: ReplicaId,
    },
    /// The replica changed. The host applies the change to its routing index.
    Changed(Change),
    /// A peer's load on a worker changed.
    Load {
        /// The peer.
        replica_id: ReplicaId,
        /// The worker.
        worker: WorkerId,
        /// The load, or `None` if the peer is not live and its load is unknown.
        load: Option<Load>,
    },
    /// A peer's pending prompts on a worker changed.
    Pending {
        /// The peer.
        replica_id: ReplicaId,
        /// The worker.
        worker: WorkerId,
        /// The complete new set, sorted and deduplicated. Empty if the peer is no longer live.
        hashes: PendingHashes,
    },
    /// One of a peer's named registers changed.
    Register {
        /// The peer.
        replica_id: ReplicaId,
        /// The register. The value is empty if the register was removed or the peer is no longer live.
        register: Register,
    },
    /// The current mesh time. Repeated at least once per heartbeat, and whenever it steps. In between, it advances with
    /// the monotonic clock.
    Time(MeshMs),
    /// A command for the host's KV event subscribers.
    Feed(FeedCommand),
    /// An event to record in metrics and logs.
    MeshEvent(MeshEvent),
    /// Requests a new replica ID. The node stops replicating until the host calls
    /// [`Node::adopt_replica_id`](crate::node::Node::adopt_replica_id).
    NewReplicaId {
        /// The reason.
        reason: NewReplicaId,
        /// The start time embedded in the new ID must be later than this, regardless of the wall clock. Version vectors
        /// only track the newest IDs (P10).
        after_ms: u64,
    },
}
