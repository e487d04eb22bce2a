//! The interface between the driver and peer discovery, which lets tests substitute a simulated service.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use covey_crdt::id::ReplicaId;
use quinn::Connection;
use tokio::sync::mpsc;

use crate::discovery::local_peer::LocalPeer;
use crate::platform::{Platform, Task};
use crate::statistics::counters::NetCounters;
use crate::transport::framing::FrameError;

/// Capacity of the channel that carries membership changes to the driver loop.
pub(crate) const CHANGES_MAX: usize = 256;

/// A change in mesh membership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MemberChange {
    /// A gateway was seen at this address, but may no longer be running.
    Discovered(ReplicaId, SocketAddr),
    /// The gateway is live and accepts connections at this address.
    Up(ReplicaId, SocketAddr),
    /// The gateway is no longer live.
    Down(ReplicaId),
}

/// A peer discovery service. A new one is created whenever switching to a new replica ID.
pub(crate) trait Membership: fmt::Debug + Send + Sync {
    /// Reports changes until the receiver is dropped.
    fn run(self: Arc<Self>, changes: mpsc::Sender<MemberChange>) -> Task<()>;
    /// Serves the membership stream of a connection until the connection ends.
    fn serve(
        self: Arc<Self>,
        connection: Connection,
        peer: ReplicaId,
    ) -> Task<Result<(), FrameError>>;
}

/// The inputs for creating a membership service.
#[derive(Debug)]
pub(crate) struct MembershipConfig {
    pub(crate) local: Arc<LocalPeer>,
    pub(crate) cluster: String,
    pub(crate) platform: Arc<dyn Platform>,
    pub(crate) counters: Arc<NetCounters>,
}

/// A factory for membership services.
pub(crate) type MakeMembership = Box<dyn Fn(MembershipConfig) -> Arc<dyn Membership> + Send + Sync>;
