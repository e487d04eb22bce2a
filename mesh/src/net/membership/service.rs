//! Interface of the membership service.
//!
//! Tests use a simulated one.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use covey_crdt::id::ReplicaId;
use quinn::Connection;
use tokio::sync::mpsc;

use crate::net::framing::FrameError;
use crate::net::identity::LocalPeer;
use crate::net::platform::Task;
use crate::net::shared::Shared;

/// Changes that wait for the loop.
pub(in crate::net) const CHANGES_MAX: usize = 256;

/// A change of the live members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::net) enum MemberChange {
    /// The replica ID was at the address. It is not known yet whether it still runs.
    Discovered(ReplicaId, SocketAddr),
    /// The replica ID is live and accepts connections at the address.
    Up(ReplicaId, SocketAddr),
    /// The replica ID is not live any longer.
    Down(ReplicaId),
}

/// The membership service of one replica ID.
pub(in crate::net) trait Membership: fmt::Debug + Send + Sync {
    /// Reports changes until the receiver is dropped.
    fn run(self: Arc<Self>, changes: mpsc::Sender<MemberChange>) -> Task<()>;
    /// Serves the membership stream of a connection until the connection ends. `peer` is the address that the peer
    /// advertises.
    fn serve(
        self: Arc<Self>,
        connection: Connection,
        is_dialler: bool,
        peer: SocketAddr,
    ) -> Task<Result<(), FrameError>>;
}

/// Configuration of the membership service of one replica ID.
#[derive(Debug)]
pub(in crate::net) struct MembershipConfig {
    pub(in crate::net) local: Arc<LocalPeer>,
    pub(in crate::net) cluster: String,
    pub(in crate::net) shared: Arc<Shared>,
}

/// Creates the membership service of a replica ID. Tests use a simulated one.
pub(in crate::net) type MakeMembership =
    Box<dyn Fn(MembershipConfig) -> Arc<dyn Membership> + Send + Sync>;
