//! Keeps the version vector bounded (I9), although every restart of a gateway adds a replica ID.
//!
//! A full vector drops its oldest IDs with their logs, and raises its *watermark* to the newest dropped ID. Gateways
//! adopt each other's watermarks, so they all track the same IDs. A gateway whose own ID is dropped takes a new one
//! (P10).

use covey_crdt::id::ReplicaId;

use super::{Logs, saturating_u32};
use crate::context::Context;
use crate::mesh_event::MeshEvent;
use crate::output::NewReplicaId;

impl Logs {
    /// Returns whether the node can publish ops under its current replica ID.
    ///
    /// If the version vector is full of newer IDs, it could not count this node's ops (P10). In that case, this method
    /// halts the node and requests a new ID.
    pub(crate) fn can_publish(&self, ctx: &mut Context) -> bool {
        if let Some(oldest) = self.vector.oldest_if_full(ctx.sizes.replica_ids)
            && ctx.replica_id < oldest
        {
            self.request_newest_replica_id(ctx);
        }
        !ctx.is_halted
    }

    /// Requests a replica ID above all known ones, as in a Lamport clock. The wall clock cannot be relied on for that, and
    /// an ID just above the watermark would be the next to be dropped (P10).
    fn request_newest_replica_id(&self, ctx: &mut Context) {
        let writers = self.vector.replica_ids().map(|(writer, _)| writer);
        let newest = writers.fold(self.vector.watermark(), Ord::max);
        ctx.request_replica_id(NewReplicaId::BelowWatermark, newest.started_ms());
    }

    /// Drops the oldest replica IDs and their logs if the version vector exceeds its limit.
    pub(super) fn prune_vector(&mut self, ctx: &mut Context) {
        let pruned = self.vector.prune(ctx.sizes.replica_ids);
        self.remove_pruned_logs(ctx, &pruned);
    }

    /// Adopts a peer's watermark if it is higher, so that all gateways track the same replica IDs (P10).
    pub(crate) fn raise_watermark(&mut self, ctx: &mut Context, watermark: ReplicaId) {
        if watermark > self.vector.watermark() {
            let pruned = self.vector.raise_watermark(watermark);
            self.remove_pruned_logs(ctx, &pruned);
        }
    }

    /// Removes the logs that the version vector no longer tracks. Requests a new replica ID if this node's log is one
    /// of them.
    fn remove_pruned_logs(&mut self, ctx: &mut Context, pruned: &[ReplicaId]) {
        // A log from which nothing was applied has no vector entry, so `pruned` does not cover it.
        let watermark = self.vector.watermark();
        let below_watermark = self.gateways.ids_up_to(&watermark);
        for writer in pruned.iter().chain(&below_watermark) {
            self.gateways.remove(writer);
            self.content.stop_waiting(*writer);
        }

        if !pruned.is_empty() {
            ctx.record_event(MeshEvent::VectorCut {
                replica_ids: saturating_u32(pruned.len()),
            });
        }
        if ctx.replica_id <= watermark {
            self.request_newest_replica_id(ctx);
        }
    }
}
