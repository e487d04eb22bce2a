//! Totals of the mesh events that describe the gateways' replication work.

use covey_mesh::input::MonoTime;
use covey_mesh::mesh_event::{DropReason, MeshEvent};
use serde::Serialize;

/// Totals over all gateways since the start of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct ReplicationCounters {
    /// Number of ops that peers applied, including ops from KV event feeds.
    pub applied: u64,
    /// Local ops that a gateway dropped because of a limit, for example the number of workers.
    pub rejected: u64,
    /// The longest time that any gateway took to become ready.
    pub ready_ms: u64,
    /// Anti-entropy repair traffic.
    pub repair: RepairCounters,
}

/// The traffic caused by anti-entropy repair sessions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct RepairCounters {
    /// Completed sessions.
    pub sessions: u64,
    /// The size of the requests and replies, excluding block hashes.
    pub bytes: u64,
    /// The size of the transferred block hashes.
    pub content_bytes: u64,
    /// Segments that the receiver did not have.
    pub segments: u64,
}

impl ReplicationCounters {
    /// Counts a node's event. `now` is the node's monotonic clock, which counts from the node's start.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "most mesh events are not counted"
    )]
    pub(crate) fn count(&mut self, now: MonoTime, event: &MeshEvent) {
        match event {
            MeshEvent::Applied { .. } => self.applied += 1,
            MeshEvent::Joined { .. } => self.ready_ms = self.ready_ms.max(now.us / 1_000),
            MeshEvent::Dropped {
                reason: DropReason::Limit,
            } => self.rejected += 1,
            MeshEvent::RepairDone { cost, .. } => {
                self.repair.sessions += 1;
                self.repair.bytes += cost.request_bytes + cost.reply_bytes;
                self.repair.content_bytes += cost.content_bytes;
                self.repair.segments += cost.segments_new;
            }
            _ => {}
        }
    }
}
