//! [`Logs`]: op-based replication. Owns the replica, its version vector, and the logs of ops that change it.
//!
//! There are two kinds of log. A *gateway log* holds the ops from one *writer*, identified by its replica ID, and
//! numbers them from 1. A *feed* holds the ops derived from a worker's KV events, and its positions are called *keys*.
//! A log's *head* is the position of the last applied op.
//!
//! Ops are applied strictly in log order. An op is *held* while it follows a gap, has a timestamp in the future
//! (P18), or lacks chain content. The version vector counts only applied ops, so equal vectors imply equal state
//! (I1), and it never moves backwards (I4). Applied ops are *retained* for a while. A peer's report that it is further
//! along is a *claim*, and the missing ops are *pulled* from such a peer. All these buffers are bounded (I9), as is the
//! vector, which drops replica IDs at or below its *watermark* (P14).
//!
//! [`entries`] does the bookkeeping for each log, [`push`] sends new ops, [`pull`] fetches missed ones, and [`content`]
//! transfers the block hashes that ops refer to.
//!
//! Calls to `mutant::is_active` enable deliberate bugs for mutation testing. They are always false in production.

mod content;
mod entries;
mod pull;
mod push;

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use covey_crdt::chain::{ChainChunk, Tip};
use covey_crdt::codec::{DecodeError, decode_op, decode_stored, encode_op, encode_stored};
use covey_crdt::id::{ReplicaId, WorkerId};
use covey_crdt::lattice::Merged;
use covey_crdt::mutant;
use covey_crdt::op::Op;
use covey_crdt::replica::{ApplyError, Replica};
use covey_crdt::stored::{FeedGap, StoredKey, StoredOp};
use covey_crdt::timestamp::{Hlc, Timestamp};

use self::content::{Content, decode_chunk};
use self::entries::{LogSet, Retained};
use self::pull::Pulls;
use self::push::PushQueue;
use crate::class::Class;
use crate::context::Context;
use crate::limits::{FEED_LOG_BYTES_MAX, SEQ_MAX};
use crate::observe::mesh_event::MeshEvent;
use crate::output::{NewReplicaId, Output};
use crate::version_vector::VersionVector;
use crate::wire::{OpRow, Ops};

/// An op from another gateway's log that has not been applied yet.
#[derive(Debug)]
pub(crate) struct ReceivedOp {
    op: Op,
    /// The encoded op, which is retained once the op has been applied.
    bytes: Bytes,
    /// How many blocks at the end of the op's chain were new to its writer.
    new_blocks: u32,
    /// The last hashes of the op's chain.
    chunk: Option<ChainChunk>,
    sender: ReplicaId,
}

impl ReceivedOp {
    /// Returns the part of the op's chain that the receiver must already have, or `None` for an op without a chain.
    fn prefix(&self) -> Option<Tip> {
        match &self.chunk {
            Some(chunk) => Some(chunk.base),
            None => self.op.tip(),
        }
    }
}

/// A received feed op that cannot be applied yet.
#[derive(Debug)]
pub(crate) struct HeldFeedOp {
    op: StoredOp,
    /// The encoded op, which is retained once the op has been applied.
    bytes: Bytes,
}

/// A feed position at which a peer has a different op or state than this node.
#[derive(Clone, Debug)]
pub(crate) struct FeedConflict {
    pub(crate) worker: WorkerId,
    pub(crate) key: StoredKey,
    pub(crate) peer: ReplicaId,
}

/// The replica, its version vector and the op logs.
#[derive(Clone, Debug, Default)]
pub(crate) struct Logs {
    pub(crate) replica: Replica,
    pub(crate) vector: VersionVector,
    pub(crate) gateways: LogSet<ReplicaId, u64, Arc<ReceivedOp>>,
    pub(crate) feeds: LogSet<WorkerId, StoredKey, Arc<HeldFeedOp>>,
    pub(crate) content: Content,
    push_queue: PushQueue,
    pulls: Pulls,
    /// Detected conflicts, which the node handles once it has finished with the current input.
    pub(crate) conflicts: VecDeque<FeedConflict>,
    /// The hybrid logical clock.
    clock: Hlc,
    pub(crate) ops_applied: u64,
    /// Fault injection for tests: placement ops advance the version vector without changing the replica.
    pub(crate) loses_placements: bool,
}

impl Logs {
    /// Issues a timestamp that is later than any this node has issued or applied.
    pub(crate) fn next_timestamp(&mut self, ctx: &Context) -> Timestamp {
        self.clock = self.clock.tick(ctx.time);
        Timestamp {
            hlc: self.clock,
            replica_id: ctx.replica_id,
        }
    }

    /// Returns the current value of the hybrid logical clock.
    pub(crate) const fn clock(&self) -> Hlc {
        self.clock
    }

    /// Advances the hybrid logical clock to a received timestamp.
    pub(crate) fn observe_timestamp(&mut self, timestamp: Timestamp) {
        self.clock = self.clock.max(timestamp.hlc);
    }

    /// Returns whether the node can publish ops under its current replica ID.
    ///
    /// If the version vector is full of newer IDs, it could not count this node's ops (P14). In that case, this method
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
    /// an ID just above the watermark would be the next to be dropped (P14).
    fn request_newest_replica_id(&self, ctx: &mut Context) {
        let writers = self.vector.replica_ids().map(|(writer, _)| writer);
        let newest = writers.fold(self.vector.watermark(), Ord::max);
        ctx.request_replica_id(NewReplicaId::BelowWatermark, newest.started_ms());
    }

    /// Appends an op to this gateway's log, applies it, and queues it to be pushed. The op's chain must already be in
    /// the chain store.
    pub(crate) fn publish(&mut self, ctx: &mut Context, op: &Op) {
        if !self.can_publish(ctx) {
            return;
        }

        let seq = self.vector.seq(ctx.replica_id) + 1;
        let bytes = Bytes::from(encode_op(op));
        let new_blocks = self.count_new_blocks(op);
        let rows = self.op_rows(op, &bytes, new_blocks);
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
            mutant::COMPILED_IN && self.loses_placements && matches!(op, Op::Touch(_));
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

    /// Drops the oldest replica IDs and their logs if the version vector exceeds its limit.
    fn prune_vector(&mut self, ctx: &mut Context) {
        let pruned = self.vector.prune(ctx.sizes.replica_ids);
        self.remove_pruned_logs(ctx, &pruned);
    }

    /// Adopts a peer's watermark if it is higher, so that all gateways track the same replica IDs (P14).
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
                self.stage_chunks(ctx.now, &row.chunk)?;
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

        let pinned_chunk = received.chunk.as_ref().and_then(|chunk| self.store(chunk));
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
        ctx.record_event(MeshEvent::Applied {
            delay_ms: ctx.time.0.saturating_sub(timestamp.hlc.ms()),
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

    /// Enforces the size and age limits on buffered ops and staged content.
    pub(crate) fn trim(&mut self, ctx: &Context) {
        let sizes = &ctx.sizes;
        let feed_log_bytes = sizes.log_bytes.min(FEED_LOG_BYTES_MAX);

        // A repair on a slow link can outlast the age limit. The peer needs the ops from that time afterwards, or it
        // would have to start another repair.
        let log_age_ms = if self.has_peer_catching_up() {
            u64::MAX
        } else {
            sizes.log_age_ms
        };

        self.gateways.trim(ctx.now, sizes.log_bytes, log_age_ms);
        self.feeds.trim(ctx.now, feed_log_bytes, sizes.log_age_ms);
        self.release_staged(ctx.now);
    }

    /// Passes the replica's pending changes to the host.
    ///
    /// This also compacts the chain store and updates [`Self::content`] to match.
    pub(crate) fn emit_changes(&mut self, ctx: &mut Context) {
        self.sync_feed_positions();
        for change in self.replica.take_changes() {
            self.content.on_replica_change(&change);
            ctx.output(Output::Changed(change));
        }
    }

    /// Discards all state associated with a peer's link.
    pub(crate) fn forget_peer(&mut self, peer: ReplicaId) {
        self.stop_pushing_to(peer);
        self.pulls.forget_peer(peer);
        self.content.forget_sent(peer);
        self.gateways.forget_peer(peer);
        self.feeds.forget_peer(peer);
    }

    /// Resets the per-link state when the node switches to a new replica ID. With `discard_replica`, also resets the
    /// replica, the version vector and all logs.
    pub(crate) fn adopt_replica_id(&mut self, ctx: &mut Context, discard_replica: bool) {
        self.push_queue = PushQueue::default();
        if !discard_replica {
            return;
        }

        // Unpin the staged content, or it would stay in the chain store and the host's index forever.
        self.release_all_staged();

        // Clear the replica instead of replacing it, so that the host is told about every removal.
        self.replica.clear();
        self.emit_changes(ctx);

        *self = Self {
            replica: std::mem::take(&mut self.replica),
            loses_placements: self.loses_placements,
            ..Self::default()
        };
    }
}

/// Applying, holding and retaining feed ops.
///
/// A feed op is a pure function of the engine's events (P3), so it does not matter which gateway publishes or forwards
/// it. A feed's state is either built op by op or installed as a whole, and always includes its key. The version vector
/// therefore describes feeds exactly at all times.
impl Logs {
    /// Copies changed feed positions from the replica to the version vector. Must be called after every change to the
    /// replica.
    pub(crate) fn sync_feed_positions(&mut self) {
        while let Some((worker, state)) = self.replica.next_changed_feed() {
            self.vector.set_feed(&worker, state);
        }
    }

    /// Returns the key of the last op applied to a worker's feed.
    pub(crate) fn feed_head(&self, worker: &WorkerId) -> Option<&StoredKey> {
        self.replica.feed(worker).map(|state| &state.key)
    }

    /// Returns whether the op's feed is already at or beyond the op's position.
    pub(crate) fn has_reached(&self, op: &StoredOp) -> bool {
        self.feed_head(&op.worker)
            .is_some_and(|head| op.key <= *head)
    }

    /// Applies an op from the local KV event subscriber, and queues it to be pushed if it was new.
    pub(crate) fn publish_feed_op(
        &mut self,
        ctx: &mut Context,
        op: &StoredOp,
    ) -> Result<Merged, FeedGap> {
        let bytes = Bytes::from(encode_stored(op));
        let merged = self.apply_feed_op(ctx, op, bytes.clone())?;
        if merged == Merged::Changed {
            self.push_queue.add_feed_op(ctx.now, bytes);
        }
        Ok(merged)
    }

    /// Applies a feed op, and retains its encoded `bytes` if it was new. Fails if earlier ops are missing.
    fn apply_feed_op(
        &mut self,
        ctx: &mut Context,
        op: &StoredOp,
        bytes: Bytes,
    ) -> Result<Merged, FeedGap> {
        let previous_head = self.feed_head(&op.worker).cloned();
        let merged = self.replica.apply_feed(op)?;
        self.sync_feed_positions();
        if merged == Merged::Unchanged {
            return Ok(merged);
        }

        // An op that begins a new generation replaces the feed's state, which makes all earlier ops obsolete.
        if op.resets_state {
            self.feeds.clear_retained(&op.worker);

            if !op.key.generation.is_first() {
                ctx.record_event(MeshEvent::Generation {
                    worker: op.worker.clone(),
                });
            }
        }

        self.ops_applied += 1;
        let retained = Retained {
            position: op.key.clone(),
            bytes,
            resets_state: op.resets_state,
            new_blocks: 0,
            applied_at: ctx.now,
        };
        self.feeds.retain(&op.worker, previous_head, retained);
        Ok(merged)
    }

    /// Decodes a feed op from a peer, and applies it, holds it, or ignores it as a duplicate.
    fn on_feed_op(
        &mut self,
        ctx: &mut Context,
        from: ReplicaId,
        bytes: Bytes,
    ) -> Result<(), DecodeError> {
        let op = decode_stored(&bytes)?;

        if self.has_reached(&op) {
            // A duplicate should be identical to the op that was applied at the same position.
            if self.matches_retained(&op, &bytes) == Some(false) {
                self.conflicts.push_back(FeedConflict {
                    worker: op.worker,
                    key: op.key,
                    peer: from,
                });
            }
            ctx.record_event(MeshEvent::Duplicate { ops: 1 });
            return Ok(());
        }

        match self.apply_feed_op(ctx, &op, bytes.clone()) {
            Ok(Merged::Changed) => {
                ctx.record_event(MeshEvent::FeedApplied {
                    hashes: saturating_u32(op.blocks()),
                });
                self.apply_held_feed_ops(ctx, &op.worker);
            }
            Ok(Merged::Unchanged) => {}
            Err(FeedGap) => self.hold_feed_op(ctx, from, op, bytes),
        }
        Ok(())
    }

    /// Holds a feed op that follows a gap, and records that the missing ops can be pulled from its sender.
    fn hold_feed_op(&mut self, ctx: &mut Context, from: ReplicaId, op: StoredOp, bytes: Bytes) {
        let worker = op.worker.clone();
        let key = op.key.clone();
        self.feeds.record_claim(ctx.now, from, &worker, key.clone());

        let len = bytes.len();
        let held = Arc::new(HeldFeedOp { op, bytes });
        let dropped = self
            .feeds
            .hold(ctx.now, &worker, key, held, len, ctx.sizes.held_bytes);
        if dropped > 0 {
            ctx.record_event(MeshEvent::HeldOpsDropped { ops: dropped });
        }
    }

    /// Applies a feed's held ops in order, until reaching a gap.
    fn apply_held_feed_ops(&mut self, ctx: &mut Context, worker: &WorkerId) {
        loop {
            let head = self.feed_head(worker).cloned();
            let Some((key, held)) = self.feeds.next_held(worker, head.as_ref()) else {
                return;
            };
            let Ok(merged) = self.apply_feed_op(ctx, &held.op, held.bytes.clone()) else {
                return;
            };

            self.feeds.remove_held(worker, &key);
            if merged == Merged::Changed {
                ctx.record_event(MeshEvent::FeedApplied {
                    hashes: saturating_u32(held.op.blocks()),
                });
            }
        }
    }

    /// Returns whether `op`, encoded as `bytes`, is identical to the op that was applied at the same position. Returns
    /// `None` if that op is not retained.
    pub(crate) fn matches_retained(&self, op: &StoredOp, bytes: &[u8]) -> Option<bool> {
        let retained = self.feeds.retained_at(&op.worker, &op.key)?;
        Some(retained.bytes == bytes)
    }

    /// Compares a peer's feed position with ours. Records a claim if the peer is ahead, or a conflict if it has a
    /// different state at the same position.
    ///
    /// `digest` is the low 64 bits of the peer's digest for the feed.
    pub(crate) fn on_feed_position(
        &mut self,
        ctx: &Context,
        from: ReplicaId,
        worker: &WorkerId,
        key: StoredKey,
        digest: u64,
    ) {
        // Fast path: after a restart, every peer reports every feed, and almost all are already known. Checking the
        // version vector causes fewer CPU cache misses than checking the replica.
        if let Some(local_entry) = self.vector.feed(worker)
            && (key < local_entry.key || (key == local_entry.key && digest == local_entry.digest))
        {
            self.feeds.forget_claim(from, worker);
            return;
        }

        let is_ahead = ahead_of_replica(&self.replica, worker);
        if is_ahead(&key) {
            self.feeds.record_claim(ctx.now, from, worker, key);
            return;
        }

        self.feeds.forget_claim(from, worker);
        if let Some(state) = self.replica.feed(worker)
            && state.key == key
            && state.digest().0 as u64 != digest
        {
            self.conflicts.push_back(FeedConflict {
                worker: worker.clone(),
                key,
                peer: from,
            });
        }
    }

    /// Installs a complete feed state from a peer if it is newer than ours, then applies any held ops that follow it.
    pub(crate) fn install_feed(&mut self, ctx: &mut Context, snapshot: &StoredOp) -> Merged {
        let worker = &snapshot.worker;
        let merged = self.replica.install_feed(snapshot);
        self.sync_feed_positions();

        if merged == Merged::Changed {
            self.feeds.clear_retained(worker);
            let head = self.feed_head(worker).cloned();
            self.feeds.advance(worker, head.as_ref(), ctx.now);
            self.apply_held_feed_ops(ctx, worker);
        }
        merged
    }
}

/// Returns a predicate for whether a position in a worker's feed is ahead of the replica. A position from an earlier
/// incarnation (before an engine restart) is never ahead.
fn ahead_of_replica(replica: &Replica, worker: &WorkerId) -> impl Fn(&StoredKey) -> bool {
    let state = replica.feed(worker);
    let record = replica.record(worker);
    move |key| {
        state.is_none_or(|state| state.key < *key)
            && record.is_none_or(|record| record.incarnation <= key.incarnation)
    }
}

fn saturating_u32(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}
