//! Status of a node and its peers as plain data, for `/mesh`, `covey status`, metrics and tests.
//!
//! Upholds I12: unknown values are `None`, never a default.

use serde::{Deserialize, Serialize};

pub use crate::phase::Phase;

/// Status of a node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Status {
    /// Name of the gateway.
    pub name: String,
    /// Replica ID, 32 hex digits.
    pub replica_id: String,
    /// Phase of the replica.
    pub phase: Phase,
    /// Digest of the replica, 32 hex digits; `None` unless the phase is clean.
    pub digest: Option<String>,
    /// Hash of the vector, 16 hex digits. Equal vectors have equal hashes.
    pub vector: String,
    /// Clock state: `good`, `ahead` or `behind`.
    pub clock: String,
    /// Milliseconds ahead of the median of the live gateways; `None` without another clock.
    pub clock_ahead_ms: Option<i64>,
    /// Workers with a record, without removed ones.
    pub workers: u64,
    /// Holders with placed coverage.
    pub holders: u64,
    /// Blocks of placed coverage, summed over holders.
    pub blocks: u64,
    /// Ops applied under this replica ID, over all logs.
    pub ops_applied: u64,
    /// Ops received but not applied: they follow a gap, miss chain content, or are ahead of the clock.
    pub ops_held: u64,
    /// Bytes of retained ops.
    pub log_bytes: u64,
    /// Replica IDs in the vector.
    pub replica_ids: u64,
    /// Whether a repair session is in progress.
    pub repairing: bool,
    /// Cluster name of a peer that refused this gateway, until a peer accepts it.
    #[serde(default)]
    pub refused: Option<String>,
    /// Whether peers are expected and none has been linked under this replica ID.
    #[serde(default)]
    pub has_met_no_peer: bool,
    /// Whether peers refuse this gateway because the mesh has no room for it.
    #[serde(default)]
    pub is_mesh_full: bool,
    /// Whether another live gateway has the same name (R9).
    #[serde(default)]
    pub shares_name: bool,
    /// The other gateways, one entry per name.
    pub peers: Vec<PeerStatus>,
}

/// Status of a peer, as measured by this node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct PeerStatus {
    /// Name of the gateway.
    pub name: String,
    /// Replica ID, 32 hex digits.
    pub replica_id: String,
    /// Whether the link is up and the peer was accepted.
    pub linked: bool,
    /// Last report of the failure detector; `None` if there was none.
    pub member: Option<bool>,
    /// Whether the gateway shut down gracefully.
    pub left: bool,
    /// Milliseconds since its last exchange; `None` before the first.
    pub last_seen_ms: Option<u64>,
    /// Its phase at the last exchange.
    pub phase: Option<Phase>,
    /// Its digest at the last exchange, if it was clean.
    pub digest: Option<String>,
    /// The hash of its vector at the last exchange.
    pub vector: Option<String>,
    /// Ops that the peer has reported and this node has not applied.
    pub lag_ops: Option<u64>,
    /// Feeds of which the peer has reported a later state.
    #[serde(default)]
    pub lag_feeds: Option<u64>,
    /// Milliseconds for which such ops or states have been missing; 0 if none are.
    pub lag_ms: Option<u64>,
    /// The same as `lag_ops` in the other direction, as the peer last reported it.
    pub their_lag_ops: Option<u64>,
    /// The same as `lag_ms` in the other direction, as the peer last reported it.
    pub their_lag_ms: Option<u64>,
    /// Round trip of the last exchange in microseconds, without the time that the peer held it.
    pub rtt_us: Option<u64>,
    /// Milliseconds by which its clock is ahead of this node's.
    pub offset_ms: Option<i64>,
}

/// Time after which a linked peer counts as unreachable, in milliseconds. Exchanges take place at least every
/// 800 ms, and some of them are late on a busy machine.
pub const LAST_SEEN_MS_MAX: u64 = 1_200;
const _: () = assert!(LAST_SEEN_MS_MAX >= crate::limits::HEARTBEAT_MS * 3 / 2);

impl PeerStatus {
    /// Returns whether the peer is connected and not unreachable.
    #[must_use]
    pub fn is_reachable(&self) -> bool {
        self.linked
            && self.member != Some(false)
            && self.last_seen_ms.is_some_and(|ms| ms <= LAST_SEEN_MS_MAX)
    }
}
