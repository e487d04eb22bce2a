//! Snapshot of the driver's counters and links as plain data.

use covey_mesh::class::Class;

/// One number per traffic class.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ByClass {
    /// New ops and load registers.
    pub push: u64,
    /// Vectors, pulls and their replies.
    pub control: u64,
    /// Repair sessions.
    pub repair: u64,
}

impl ByClass {
    /// Returns the number of one class.
    #[must_use]
    pub const fn get(&self, class: Class) -> u64 {
        match class {
            Class::Push => self.push,
            Class::Control => self.control,
            Class::Repair => self.repair,
        }
    }
}

/// Reason for a failed connection attempt or the end of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum LinkFailure {
    /// The name does not resolve.
    Resolve,
    /// The listening socket cannot send to the address.
    Unreachable,
    /// The peer did not reply in time.
    TimedOut,
    /// The peer has another mesh secret.
    Secret,
    /// A certificate is expired or not valid yet: one of the clocks is wrong.
    Clock,
    /// The peer has another hash key or wire version.
    Mismatch,
    /// The address is this gateway's own.
    OwnAddress,
    /// Another connection with the same peer was kept.
    Duplicate,
    /// The peer closed the connection: it shuts down, restarts or has refused this gateway.
    Closed,
    /// The peer broke the protocol.
    Protocol,
    /// A send queue was full.
    Overloaded,
    /// Another running process uses the same replica ID (P16).
    ReplicaIdTaken,
}

impl LinkFailure {
    /// All reasons.
    pub const ALL: [Self; 12] = [
        Self::Resolve,
        Self::Unreachable,
        Self::TimedOut,
        Self::Secret,
        Self::Clock,
        Self::Mismatch,
        Self::OwnAddress,
        Self::Duplicate,
        Self::Closed,
        Self::Protocol,
        Self::Overloaded,
        Self::ReplicaIdTaken,
    ];

    /// Returns the name used in metrics and logs.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Resolve => "resolve",
            Self::Unreachable => "unreachable",
            Self::TimedOut => "timed_out",
            Self::Secret => "secret",
            Self::Clock => "clock",
            Self::Mismatch => "mismatch",
            Self::OwnAddress => "own_address",
            Self::Duplicate => "duplicate",
            Self::Closed => "closed",
            Self::Protocol => "protocol",
            Self::Overloaded => "overloaded",
            Self::ReplicaIdTaken => "replica_id_taken",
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

/// State of the connection with a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkSnapshot {
    /// Name of the peer, from its certificate.
    pub name: String,
    /// Replica ID of the peer, 32 hex digits.
    pub replica_id: String,
    /// UDP address of the peer.
    pub address: std::net::SocketAddr,
    /// Smoothed round trip time in microseconds.
    pub rtt_us: u64,
    /// Packets lost since the connection was established.
    pub packets_lost: u64,
    /// Congestion window in bytes.
    pub congestion_window_bytes: u64,
    /// Bytes in the send queues.
    pub queued_bytes: u64,
    /// Milliseconds since the connection was established.
    pub up_ms: u64,
}

/// Counters of the driver since [`start`](super::start), over all replica IDs, and the current links.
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
    /// Events that [`Mesh::submit`](super::Mesh::submit) dropped because the queue was full.
    pub commands_dropped: u64,
    /// Connection attempts.
    pub dials: u64,
    /// Failed connection attempts by reason. All reasons are listed.
    pub dials_failed: Vec<(LinkFailure, u64)>,
    /// Failed incoming handshakes by reason. All reasons are listed.
    pub handshakes_refused: Vec<(LinkFailure, u64)>,
    /// Incoming handshakes ignored because too many were in progress.
    pub handshakes_ignored: u64,
    /// Replica IDs that the node requested. Replica and host were kept.
    pub new_replica_ids: u64,
    /// Restarts of the mesh thread after a panic.
    pub restarts_panicked: u64,
    /// Restarts of the mesh thread after a stall.
    pub restarts_stalled: u64,
    /// Restarts of the network or the mesh thread after an error.
    pub restarts_failed: u64,
    /// Restarts of the membership service within a replica ID.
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
    /// Milliseconds between the timestamp of a peer's op and its application.
    pub propagation_ms: Quantiles,
    /// Round trip times of the connections in microseconds, sampled four times per second.
    pub quic_rtt_us: Quantiles,
    /// Current links.
    pub links: Vec<LinkSnapshot>,
}

/// What has happened to the saved replica since the start of the process.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SavedState {
    /// Number of files that were written.
    pub saves: u64,
    /// Number of files that could not be written.
    pub failures: u64,
    /// Size of the last file that was read or written, in bytes.
    pub bytes: u64,
    /// Error of the last save; `None` if it succeeded.
    pub error: Option<String>,
    /// Reason why the file was ignored at the start.
    pub ignored: Option<String>,
}
