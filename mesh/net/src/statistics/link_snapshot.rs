//! [`LinkSnapshot`]: a point-in-time copy of one connection's statistics.

use std::net::SocketAddr;
use std::time::Duration;

/// Statistics for the connection to one peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkSnapshot {
    /// The peer's name, from its certificate.
    pub name: String,
    /// The peer's replica ID, as 32 hex digits.
    pub replica_id: String,
    /// The peer's UDP address.
    pub address: SocketAddr,
    /// Smoothed round trip time.
    pub rtt: Duration,
    /// Bytes in the send queues.
    pub queued_bytes: u64,
    /// Time since the connection was established.
    pub age: Duration,
}
