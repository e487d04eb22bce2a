//! Point-in-time copies of the driver's statistics. A *link* is an authenticated connection to a peer.

use std::time::Duration;

use covey_mesh::class::Class;

use crate::statistics::link_failure::LinkFailure;

/// One number per traffic class.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ByClass {
    /// New ops and load registers.
    pub push: u64,
    /// Version vectors, requests for missing ops, and their replies.
    pub control: u64,
    /// Anti-entropy repair sessions.
    pub repair: u64,
}

impl ByClass {
    /// Returns the value for one traffic class.
    #[must_use]
    pub const fn get(&self, class: Class) -> u64 {
        match class {
            Class::Push => self.push,
            Class::Control => self.control,
            Class::Repair => self.repair,
        }
    }
}

/// Quantiles of a histogram, in the unit of the containing field. All values are zero before the first recording.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Quantiles {
    /// Number of recorded values.
    pub count: u64,
    /// Median.
    pub p50: u64,
    /// 99th percentile.
    pub p99: u64,
    /// Maximum.
    pub max: u64,
}

/// Statistics for the connection to one peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkSnapshot {
    /// The peer's name, from its certificate.
    pub name: String,
    /// The peer's replica ID, as 32 hex digits.
    pub replica_id: String,
    /// The peer's UDP address.
    pub address: std::net::SocketAddr,
    /// Smoothed round trip time.
    pub rtt: Duration,
    /// Packets lost since the connection was established.
    pub packets_lost: u64,
    /// Congestion window in bytes.
    pub congestion_window_bytes: u64,
    /// Bytes in the send queues.
    pub queued_bytes: u64,
    /// Time since the connection was established.
    pub age: Duration,
}

/// The driver's current links and cumulative counters. The counters survive restarts of the mesh thread.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NetSnapshot {
    /// Frames sent.
    pub frames_out: ByClass,
    /// Bytes of frames sent, without length prefixes.
    pub bytes_out: ByClass,
    /// Frames received.
    pub frames_in: ByClass,
    /// Bytes of frames received.
    pub bytes_in: ByClass,
    /// Frames that were not sent because the link was down or its queue was full. A full queue closes the link.
    pub frames_dropped: ByClass,
    /// Connections closed because of invalid framing.
    pub frames_malformed: u64,
    /// Events that [`Mesh::submit`](crate::Mesh::submit) dropped because the queue was full.
    pub commands_dropped: u64,
    /// Connection attempts.
    pub dials: u64,
    /// Failed connection attempts by reason. All reasons are listed.
    pub dials_failed: Vec<(LinkFailure, u64)>,
    /// Failed incoming handshakes by reason. All reasons are listed.
    pub handshakes_refused: Vec<(LinkFailure, u64)>,
    /// Incoming handshakes ignored because too many were in progress.
    pub handshakes_ignored: u64,
    /// How often the node switched to a new replica ID while keeping its state.
    pub new_replica_ids: u64,
    /// Restarts of the mesh thread after a panic.
    pub restarts_panicked: u64,
    /// Restarts of the mesh thread after a stall.
    pub restarts_stalled: u64,
    /// Restarts of the network or the mesh thread after an error.
    pub restarts_failed: u64,
    /// Restarts of the membership service alone.
    pub membership_restarts: u64,
    /// Membership messages sent.
    pub membership_messages_out: u64,
    /// Bytes of membership messages sent.
    pub membership_bytes_out: u64,
    /// Membership messages received and accepted.
    pub membership_messages_in: u64,
    /// Membership messages rejected before the membership service received them.
    pub membership_refused: u64,
    /// Linked gateways that the failure detector does not suspect.
    pub members_live: u64,
    /// Milliseconds from when a peer created an op until this gateway applied it.
    pub propagation_ms: Quantiles,
    /// Round trip times of the connections in microseconds, sampled four times per second.
    pub quic_rtt_us: Quantiles,
    /// Current links.
    pub links: Vec<LinkSnapshot>,
}
