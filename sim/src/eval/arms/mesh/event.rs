//! Events of the simulated gateways and their network.
//!
//! Not here: their effects (`mesh`).

use bytes::Bytes;
use covey_crdt::id::ReplicaId;
use covey_crdt::stored::StoredOp;

use super::syncer::Update;

/// An event in virtual time.
pub(super) enum Event {
    Frame {
        to: ReplicaId,
        from: ReplicaId,
        bytes: Bytes,
    },
    /// A deadline of the gateway's node.
    Deadline {
        gateway: usize,
    },
    /// The gateway publishes its load registers.
    Load {
        gateway: usize,
    },
    /// The router ends pending prompts and runs self-checks. Real gateways do that all the time.
    Tick {
        gateway: usize,
    },
    Probe {
        gateway: usize,
        worker: usize,
    },
    /// The gateway uses the number of requests that a worker has reported.
    Report {
        gateway: usize,
        worker: usize,
        requests: u32,
        accounted: u32,
    },
    ConnectFirst {
        is_up: bool,
    },
    IsolateAll,
    /// The gateway sends its update to the others (arm `peer-syncer`).
    Sync {
        gateway: usize,
    },
    Synced {
        from: usize,
        update: Box<Update>,
    },
    ReplaceFirst,
    Unreachable {
        gateway: usize,
        share: f64,
    },
    /// An engine has published events.
    Batch {
        worker: usize,
        op: Box<StoredOp>,
    },
}
