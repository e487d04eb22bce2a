//! The status of a node and its peers as plain data, for `/mesh`, `covey status`, metrics and tests.
//!
//! An unknown value is always `None`, never a default that could be mistaken for a measurement (I12). An *exchange* is
//! the periodic message in which a gateway sends its clock, phase and version vector.

use serde::{Deserialize, Serialize};

use crate::limits::HEARTBEAT_PERIOD;
pub use crate::phase::Phase;
use crate::reports::seeds::SeedRecord;
use crate::time::millis;

/// A node's status.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Status {
    /// The gateway's name.
    pub name: String,
    /// The gateway's zone, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// Replica ID, 32 hex digits.
    pub replica_id: String,
    /// The replica's phase.
    pub phase: Phase,
    /// The replica's digest as 32 hex digits, or `None` unless the replica is clean.
    pub digest: Option<String>,
    /// The version vector's hash, as 16 hex digits.
    pub vector: String,
    /// How far the local wall clock is ahead of the median wall clock, in milliseconds, or `None` if there is no peer to
    /// compare it with. The mesh does not depend on wall clocks.
    pub clock_ahead_ms: Option<i64>,
    /// Number of workers, excluding removed ones.
    pub workers: u64,
    /// Blocks of placed coverage, summed over holders.
    pub blocks: u64,
    /// Ops applied under this replica ID, over all logs.
    pub ops_applied: u64,
    /// Ops that were received but cannot be applied yet: they follow a gap, lack chain content, or have future
    /// timestamps.
    pub ops_held: u64,
    /// Bytes of retained ops.
    pub log_bytes: u64,
    /// Replica IDs in the vector.
    pub replica_ids: u64,
    /// Whether a repair session is in progress.
    pub repairing: bool,
    /// The cluster name of the last peer that refused this gateway. Cleared when a peer from the same cluster connects.
    #[serde(default)]
    pub refused: Option<String>,
    /// Whether the seeds point to other gateways, none has been linked under this replica ID, and none is remembered
    /// from before.
    #[serde(default)]
    pub has_met_no_peer: bool,
    /// Whether peers are refusing this gateway because the mesh is at its maximum size.
    #[serde(default)]
    pub is_mesh_full: bool,
    /// Whether another live gateway has the same name (R9).
    #[serde(default)]
    pub shares_name: bool,
    /// The other gateways, one entry per name.
    pub peers: Vec<PeerStatus>,
}

/// A peer's status, as observed by this node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct PeerStatus {
    /// The peer's gateway name.
    pub name: String,
    /// The peer's zone, if it is linked and has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// Replica ID, 32 hex digits.
    pub replica_id: String,
    /// Whether the link is up and the peer was accepted.
    pub linked: bool,
    /// Whether the failure detector considers the peer up, or `None` if it has not reported yet.
    pub member: Option<bool>,
    /// Whether the gateway shut down gracefully, or was replaced by another one at its address.
    pub left: bool,
    /// Whether the peer is unreachable, and the seed name that used to list it now resolves without it. This stays
    /// `false` if the peer's whole zone has vanished, because that is a fault whatever DNS says.
    #[serde(default)]
    pub dropped_from_dns: bool,
    /// How a seed last listed the peer. Only summaries carry this.
    #[serde(skip)]
    pub seed_record: Option<SeedRecord>,
    /// Milliseconds since the peer's last exchange, or `None` before the first.
    pub last_seen_ms: Option<u64>,
    /// The phase in the peer's last exchange.
    pub phase: Option<Phase>,
    /// The digest in the peer's last exchange, if its replica was clean.
    pub digest: Option<String>,
    /// The version vector hash in the peer's last exchange.
    pub vector: Option<String>,
    /// How many ops this node is behind the peer.
    pub lag_ops: Option<u64>,
    /// How long this node has been behind the peer, in milliseconds, or 0 if it is not behind.
    pub lag_ms: Option<u64>,
    /// How many ops the peer is behind this node, according to its last summary.
    pub their_lag_ops: Option<u64>,
    /// How long the peer has been behind this node, in milliseconds, according to its last summary.
    pub their_lag_ms: Option<u64>,
    /// The latest round-trip time in microseconds, excluding the peer's delay in responding.
    pub rtt_us: Option<u64>,
    /// How far the peer's wall clock is ahead of this node's, in milliseconds.
    pub offset_ms: Option<i64>,
    /// The transport's measurements of the link, if it has reported any.
    #[serde(default)]
    pub quality: Option<LinkQuality>,
}

/// What the transport measures on a link. The protocol does not depend on these values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkQuality {
    /// The smoothed round-trip time of a packet in microseconds. Unlike that of an exchange, it excludes retransmissions.
    pub rtt_us: u64,
    /// How many of 1,000 packets recently sent to the peer were lost, or `None` if too few were sent.
    pub loss_permille: Option<u16>,
}

/// A linked peer is considered unreachable after this many milliseconds without an exchange. Exchanges are sent at
/// least every 800 ms, but can be late on a busy machine.
pub const LAST_SEEN_MS_MAX: u64 = 1_200;
const _: () = assert!(LAST_SEEN_MS_MAX >= millis(HEARTBEAT_PERIOD) * 3 / 2);

impl PeerStatus {
    /// Returns whether the peer should be running, so that its absence is a fault.
    #[must_use]
    pub const fn is_expected(&self) -> bool {
        !self.left && !self.dropped_from_dns
    }

    /// Returns whether the peer is linked, is not suspected of having failed, and was seen recently.
    #[must_use]
    pub fn is_reachable(&self) -> bool {
        self.linked
            && self.member != Some(false)
            && self.last_seen_ms.is_some_and(|ms| ms <= LAST_SEEN_MS_MAX)
    }
}
