//! Interface of the membership service.
//!
//! Tests use a simulated one.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use covey_crdt::id::ReplicaId;
use quinn::Connection;
use tokio::sync::mpsc;

use crate::framing::FrameError;
use crate::identity::LocalPeer;
use crate::platform::Task;
use crate::shared::Shared;

/// Changes that wait for the loop.
pub(crate) const CHANGES_MAX: usize = 256;

/// A change of the live members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MemberChange {
    /// The replica ID was at the address. It is not known yet whether it still runs.
    Discovered(ReplicaId, SocketAddr),
    /// The replica ID is live and accepts connections at the address.
    Up(ReplicaId, SocketAddr),
    /// The replica ID is not live any longer.
    Down(ReplicaId),
}

/// The membership service of one replica ID.
pub(crate) trait Membership: fmt::Debug + Send + Sync {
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
pub(crate) struct MembershipConfig {
    pub(crate) local: Arc<LocalPeer>,
    pub(crate) cluster: String,
    pub(crate) shared: Arc<Shared>,
}

/// Creates the membership service of a replica ID. Tests use a simulated one.
pub(crate) type MakeMembership = Box<dyn Fn(MembershipConfig) -> Arc<dyn Membership> + Send + Sync>;
