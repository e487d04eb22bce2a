//! Publishes this gateway's ops, and applies those of other gateways in log order.
//!
//! A received op is *held* while it follows a gap, has a timestamp in the future (P14), or lacks its block hashes. The
//! version vector counts only applied ops, so equal vectors imply equal state (I1), and it never moves backwards (I4).
//!
//! Every restart of a gateway adds a replica ID, so the version vector has to be *pruned* to stay bounded (I9). A full
//! vector drops its oldest IDs with their logs, and raises its *watermark* to the newest dropped ID. Gateways adopt each
//! other's watermarks, so they all track the same IDs. A gateway whose own ID is dropped takes a new one (P10).

use std::sync::Arc;

use bytes::Bytes;
use covey_crdt::codec::{DecodeError, decode_op, encode_op};
use covey_crdt::id::ReplicaId;
use covey_crdt::lattice::Merged;
use covey_crdt::mutant;
use covey_crdt::op::Op;
use covey_crdt::replica::ApplyError;

use super::content::{count_new_blocks, decode_chunk, op_rows, store_chunk};
use super::entries::Retained;
use super::{Logs, ReceivedOp, saturating_u32};
use crate::class::Class;
use crate::context::Context;
use crate::limits::SEQ_MAX;
use crate::members::Members;
use crate::mesh_event::MeshEvent;
use crate::output::NewReplicaId;
use crate::wire::{OpRow, Ops};

impl Logs {
    /// Appends an op to this gateway's log, applies it, and queues it to be pushed. The op's chain must already be in
    /// the chain store.
    pub(crate) fn publish(&mut self, ctx: &mut Context, op: &Op) {
        if !self.can_publish(ctx) {
            return;
        }

        let seq = self.vector.seq(ctx.replica_id) + 1;
        let bytes = Bytes::from(encode_op(op));
        let new_blocks = count_new_blocks(&self.replica, op);
        let rows = op_rows(&self.replica, op, &bytes, new_blocks);
        for row in rows.expect("a local op's chain must be stored") {
            self.push_queue.add_gateway_row(ctx.now, seq, row);
        }

        let result = self.apply(op);
        debug_assert!(result.is_ok());
        self.record_applied(ctx, ctx.replica_id, seq, bytes, new_blocks);
    }

    /// Applies a gateway op to the replica, without advancing its log.
    fn apply(&mut self, op: &Op) -> Result<Merged, ApplyError> {
        let inject_loss =
            mutant::COMPILED_IN && self.loses_placements && matches!(op, Op::Placement(_));
        let result = if inject_loss {
            Ok(Merged::Unchanged)
        } else {
            self.replica.apply(op)
        };

        // An op that records an engine restart also removes that worker's feed.
        self.sync_feed_positions();
        result
    }

    /// Advances the version vector past an op that was just applied, and retains the op for pulls.
    fn record_applied(
        &mut self,
        ctx: &mut Context,
        writer: ReplicaId,
        seq: u64,
        bytes: Bytes,
        new_blocks: u32,
    ) {
        debug_assert!(seq > 0, "sequence numbers start at 1");

        self.vector.advance(writer, seq);
        self.ops_applied += 1;

        let op = Retained {
            position: seq,
            bytes,
            resets_state: false,
            new_blocks,
            applied_at: ctx.now,
        };
        self.gateways.retain(&writer, Some(seq - 1), op);

        // A writer's first op adds an entry to the vector, which may now be too large.
        if seq == 1 {
            self.prune_vector(ctx);
        }
    }

    /// Handles the gateway ops and feed ops in a pushed or pulled frame. Returns an error if the frame is malformed.
    pub(crate) fn on_ops(
        &mut self,
        ctx: &mut Context,
        from: ReplicaId,
        class: Class,
        frame: Ops,
    ) -> Result<(), DecodeError> {
        let writer = ReplicaId::from(frame.replica_id);
        let op_count = frame.ops.iter().filter(|row| !row.op.is_empty()).count() as u64;
        let last_seq = frame.first.saturating_add(op_count).saturating_sub(1);
        if last_seq > SEQ_MAX || (op_count > 0 && frame.first == 0) {
            return Err(DecodeError { offset: 0 });
        }

        // If the peer has more of our ops than we remember writing, this process was restored from a snapshot (R3).
        if writer == ctx.replica_id && last_seq > self.vector.seq(writer) {
            ctx.request_replica_id(NewReplicaId::Restored, 0);
            return Ok(());
        }

        if class == Class::Push && op_count > 0 {
            self.pulls.record_push(from, last_seq);
        }

        // Feed ops go first, because a placement may build on their block hashes.
        for bytes in frame.feeds {
            self.on_feed_op(ctx, from, Bytes::from(bytes.into_vec()))?;
        }

        let mut seq = frame.first;
        let mut duplicates = 0;
        for row in frame.ops {
            if row.op.is_empty() {
                self.content
                    .stage_chunks(&mut self.replica, ctx.now, &row.chunk)?;
                continue;
            }

            if self.vector.is_behind(writer, seq) && !self.gateways.is_held(&writer, &seq) {
                self.apply_or_hold(ctx, from, writer, seq, row)?;
            } else {
                duplicates += 1;
            }
            seq += 1;
        }
        if duplicates > 0 {
            ctx.record_event(MeshEvent::Duplicate { ops: duplicates });
        }

        // The new ops may have closed a gap. If we are still behind, the rest can be pulled from the sender.
        self.apply_held(ctx, writer);
        if self.vector.is_behind(writer, last_seq) {
            self.gateways.record_claim(ctx.now, from, &writer, last_seq);
        }
        Ok(())
    }

    /// Decodes a new op from the log of `writer`, and applies it if possible. Otherwise, holds it for later.
    fn apply_or_hold(
        &mut self,
        ctx: &mut Context,
        from: ReplicaId,
        writer: ReplicaId,
        seq: u64,
        row: OpRow,
    ) -> Result<(), DecodeError> {
        let encoded_len = row.bytes();
        let received = ReceivedOp {
            op: decode_op(&row.op, writer)?,
            bytes: Bytes::from(row.op.into_vec()),
            new_blocks: row.new_blocks,
            chunk: decode_chunk(&row.chunk)?,
            sender: from,
        };

        let is_next = seq == self.vector.seq(writer) + 1;
        if is_next && self.try_apply(ctx, writer, seq, &received) {
            return Ok(());
        }

        let held = Arc::new(received);
        let dropped = self.gateways.hold(
            ctx.now,
            &writer,
            seq,
            held,
            encoded_len,
            ctx.sizes.held_bytes,
        );
        if dropped > 0 {
            ctx.record_event(MeshEvent::HeldOpsDropped { ops: dropped });
        }
        Ok(())
    }

    /// Applies a gateway log's held ops in order, until reaching a gap or an op that must keep waiting.
    fn apply_held(&mut self, ctx: &mut Context, writer: ReplicaId) {
        loop {
            let head = self.vector.seq(writer);
            let Some((seq, held)) = self.gateways.next_held(&writer, Some(&head)) else {
                return;
            };
            if seq != head + 1 || !self.try_apply(ctx, writer, seq, &held) {
                return;
            }

            self.gateways.remove_held(&writer, &seq);
        }
    }

    /// Tries to apply the next op in the log of `writer`. Returns `false` if the op has to wait for its time to
    /// arrive, or for block hashes.
    fn try_apply(
        &mut self,
        ctx: &mut Context,
        writer: ReplicaId,
        seq: u64,
        received: &ReceivedOp,
    ) -> bool {
        let timestamp = received.op.timestamp();
        if ctx.is_future(timestamp) && !mutant::is_active("held-counted") {
            return false;
        }

        let pinned_chunk = received
            .chunk
            .as_ref()
            .and_then(|chunk| store_chunk(&mut self.replica, chunk));
        let result = self.apply(&received.op);
        if let Some(chunk_end) = pinned_chunk {
            self.replica.release(chunk_end);
        }

        if let Err(ApplyError::Unresolved(tip)) = result {
            // The op supplies its own last hashes, unless they do not lead to its tip.
            let missing = match &received.chunk {
                Some(chunk) if pinned_chunk.is_none() => chunk.base,
                _ => tip,
            };
            self.content
                .wait_for(writer, missing, timestamp, received.sender);
            return false;
        }

        self.content.stop_waiting(writer);
        self.observe_timestamp(timestamp);

        // A restored command or stored response keeps its original time, which says nothing about replication lag.
        let is_restored = ctx.is_old(timestamp) && received.op.is_essential();
        let age_ms = ctx.time.0.saturating_sub(timestamp.hlc.ms());
        ctx.record_event(MeshEvent::Applied {
            delay_ms: if is_restored { 0 } else { age_ms },
        });
        self.record_applied(
            ctx,
            writer,
            seq,
            received.bytes.clone(),
            received.new_blocks,
        );
        true
    }

    /// Returns whether any log is blocked by an op with a timestamp in the future.
    pub(crate) fn waits_for_clock(&self, ctx: &Context) -> bool {
        self.gateways.ids_with_held_ops().into_iter().any(|writer| {
            let next_seq = self.vector.seq(writer) + 1;
            let next = self.gateways.held_at(&writer, &next_seq);
            next.is_some_and(|held| ctx.is_future(held.op.timestamp()))
        })
    }

    /// Retries the held ops in all gateway logs, in case time, new content or repair has unblocked them.
    pub(crate) fn apply_all_held(&mut self, ctx: &mut Context) {
        for writer in self.gateways.ids_with_held_ops() {
            self.apply_held(ctx, writer);
        }
    }

    /// Applies the ops whose missing prefix has arrived, and requests the prefixes that are still missing.
    pub(crate) fn resolve_missing_content(&mut self, ctx: &mut Context, members: &Members) {
        self.content.expire_prefetches(ctx.now);
        self.apply_unblocked(ctx);

        self.content.forget_idle_logs(&self.gateways);
        if self.content.is_waiting() {
            self.request_prefixes(ctx, members);
        }
    }

    /// Like [`Self::resolve_missing_content`], but cheap enough for every frame: only a recent op causes a request.
    pub(crate) fn resolve_urgent_content(&mut self, ctx: &mut Context, members: &Members) {
        self.apply_unblocked(ctx);
        if self.content.has_urgent_prefix(ctx) {
            self.request_prefixes(ctx, members);
        }
    }

    /// Applies the held ops whose missing prefix has arrived. They may bring the prefixes for further ops.
    fn apply_unblocked(&mut self, ctx: &mut Context) {
        while let Some(writer) = self.content.next_unblocked_log(&self.replica) {
            self.content.stop_waiting(writer);
            self.apply_held(ctx, writer);
        }
    }

    fn request_prefixes(&mut self, ctx: &mut Context, members: &Members) {
        let backlog = self
            .pulls
            .backlog(ctx.now, members, &self.gateways, &self.vector);
        self.content
            .request_prefixes(ctx, members, &self.replica, &backlog);
    }

    /// Advances another gateway's log to `seq` without applying ops, because repair has already merged their effects.
    pub(crate) fn fast_forward(&mut self, ctx: &mut Context, writer: ReplicaId, seq: u64) {
        let is_ahead = seq > self.vector.seq(writer) || mutant::is_active("vector-jumps-back");
        if writer == ctx.replica_id || writer <= self.vector.watermark() || !is_ahead {
            return;
        }

        self.gateways.clear_retained(&writer);
        self.vector.advance(writer, seq);
        self.gateways.advance(&writer, Some(&seq), ctx.now);
        self.content.stop_waiting(writer);
        self.prune_vector(ctx);
    }
}

/// Pruning the version vector.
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
    fn prune_vector(&mut self, ctx: &mut Context) {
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
