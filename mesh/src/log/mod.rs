//! [`Logs`]: op-based replication. Owns the replica, its version vector, and the logs of ops that change it.
//!
//! There are two kinds of log. A *gateway log* holds the ops from one *writer*, identified by its replica ID, and
//! numbers them from 1. A *feed* holds the ops derived from a worker's KV events, and its positions are called *keys*.
//! A log's *head* is the position of the last applied op.
//!
//! Ops are applied strictly in log order. An op is *held* while it follows a gap, has a timestamp in the future (clock
//! rule b), or lacks chain content. The version vector counts only applied ops, so equal vectors imply equal state
//! (I1), and it never moves backwards (I4). Applied ops are *retained* for a while. A peer's report that it is further
//! along is a *claim*, and the missing ops are *pulled* from such a peer. All these buffers are bounded (I9), as is the
//! vector, which drops replica IDs at or below its *watermark* (P14).
//!
//! A prompt is a *chain* of block hashes. An op only identifies the chain's last block, its *tip*. The hashes
//! themselves are the *chain content*, which is sent in *chunks* to the peers that lack it. The replica keeps them in a
//! reference-counted prefix tree, the *chain store*, whose nodes are *runs* of consecutive blocks.
//!
//! [`entries`] does the bookkeeping for each log, [`push`] sends new ops, and [`content`] tracks which content each
//! peer has.
//!
//! Calls to `mutant::is_active` enable deliberate bugs for mutation testing. They are always false in production.

mod content;
mod entries;
mod peer_set;
mod push;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use covey_crdt::chain::{ChainChunk, Tags, Tip};
use covey_crdt::change::BlockRef;
use covey_crdt::codec::{
    DecodeError, decode_chunks, decode_op, decode_stored, encode_chunks, encode_op, encode_stored,
};
use covey_crdt::hash::{BlockHash, PathId};
use covey_crdt::id::{ReplicaId, WorkerId};
use covey_crdt::lattice::Merged;
use covey_crdt::mutant;
use covey_crdt::op::Op;
use covey_crdt::replica::{ApplyError, Replica};
use covey_crdt::stored::{FeedGap, StoredKey, StoredOp};
use covey_crdt::timestamp::{Hlc, Timestamp};
use serde_bytes::ByteBuf;

use self::content::ContentRecord;
use self::entries::{LogSet, Retained};
use self::peer_set::PeerSet;
use self::push::PushQueue;
use crate::class::Class;
use crate::context::Context;
use crate::input::MonoTime;
use crate::limits::{
    CONTENT_REQUEST_MAX, FEED_LOG_BYTES_MAX, PULL_BYTES_MAX, PULL_LOGS_MAX, RETRY_MS, SEQ_MAX,
    STAGED_MAX, STAGED_TTL_MS,
};
use crate::observe::mesh_event::MeshEvent;
use crate::output::{NewReplicaId, Output};
use crate::version_vector::{VersionVector, decode_positions, encode_positions};
use crate::wire::{
    Content, ContentRequest, FeedRow, Message, Ops, Pull, RowReader, Trimmed, split_rows,
};

/// A received op that cannot be applied yet.
#[derive(Debug)]
pub(crate) struct HeldOp<T> {
    op: T,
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
    pub(crate) gateways: LogSet<ReplicaId, u64, Arc<HeldOp<Op>>>,
    pub(crate) feeds: LogSet<WorkerId, StoredKey, Arc<HeldOp<StoredOp>>>,
    /// The chain content that each peer is believed to have.
    pub(crate) content: ContentRecord,
    push_queue: PushQueue,
    /// Received chunks with their arrival times. Each stays pinned in the chain store for a while, so that the op that
    /// uses it can follow.
    staged: VecDeque<(MonoTime, BlockRef)>,
    /// The gateway logs whose next op is waiting for chain content.
    awaited_content: BTreeMap<ReplicaId, AwaitedContent>,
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
        self.clock = self.clock.tick(ctx.wall);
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
            ctx.request_replica_id(NewReplicaId::BelowWatermark, oldest.started_ms());
        }
        !ctx.is_halted
    }

    /// Appends an op to this gateway's log, applies it, and queues it to be pushed. The op's chain must already be in
    /// the chain store.
    pub(crate) fn publish(&mut self, ctx: &mut Context, op: &Op) {
        if !self.can_publish(ctx) {
            return;
        }

        let seq = self.vector.seq(ctx.replica_id) + 1;
        let bytes = Bytes::from(encode_op(op));
        let pinned_chain = op.tip().and_then(|tip| self.replica.retain(tip));

        let result = self.apply(op);
        assert!(result.is_ok(), "a local op's chain must be stored");

        self.push_queue
            .add_gateway_op(ctx.now, seq, bytes.clone(), pinned_chain);
        self.record_applied(ctx, ctx.replica_id, seq, bytes);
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
    fn record_applied(&mut self, ctx: &mut Context, writer: ReplicaId, seq: u64, bytes: Bytes) {
        debug_assert!(seq > 0, "sequence numbers start at 1");

        self.vector.advance(writer, seq);
        self.ops_applied += 1;

        let op = Retained {
            position: seq,
            bytes,
            resets_state: false,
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
            self.awaited_content.remove(writer);
        }

        if !pruned.is_empty() {
            ctx.record_event(MeshEvent::VectorCut {
                replica_ids: saturating_u32(pruned.len()),
            });
        }
        if ctx.replica_id <= watermark {
            ctx.request_replica_id(NewReplicaId::BelowWatermark, watermark.started_ms());
        }
    }

    /// Unpins chains, which allows the chain store to free them.
    fn release_chains(&mut self, chains: Vec<BlockRef>) {
        for chain in chains {
            self.replica.release(chain);
        }
    }

    /// Handles the chain content, gateway ops and feed ops in a pushed or pulled frame. Returns an error if the frame
    /// is malformed.
    pub(crate) fn on_ops(
        &mut self,
        ctx: &mut Context,
        from: ReplicaId,
        frame: Ops,
    ) -> Result<(), DecodeError> {
        self.stage_content(ctx, from, &frame.content)?;

        let writer = ReplicaId::from(frame.replica_id);
        let op_count = frame.ops.len() as u64;
        let last_seq = frame.first.saturating_add(op_count).saturating_sub(1);
        if last_seq > SEQ_MAX || (op_count > 0 && frame.first == 0) {
            return Err(DecodeError { offset: 0 });
        }

        // If the peer has more of our ops than we remember writing, this process was restored from a snapshot (R3).
        if writer == ctx.replica_id && last_seq > self.vector.seq(writer) {
            ctx.request_replica_id(NewReplicaId::Restored, 0);
            return Ok(());
        }

        let mut duplicates = 0;
        for (seq, bytes) in (frame.first..).zip(frame.ops) {
            let is_new =
                self.vector.is_behind(writer, seq) && !self.gateways.is_held(&writer, &seq);
            if is_new {
                self.apply_or_hold(ctx, from, writer, seq, bytes)?;
            } else {
                duplicates += 1;
            }
        }
        if duplicates > 0 {
            ctx.record_event(MeshEvent::Duplicate { ops: duplicates });
        }

        // The new ops may have closed a gap. If we are still behind, the rest can be pulled from the sender.
        self.apply_held(ctx, writer, Some(from));
        if self.vector.is_behind(writer, last_seq) {
            self.gateways.record_claim(ctx.now, from, &writer, last_seq);
        }

        for bytes in frame.feeds {
            self.on_feed_op(ctx, from, Bytes::from(bytes.into_vec()))?;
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
        bytes: ByteBuf,
    ) -> Result<(), DecodeError> {
        let op = decode_op(&bytes, writer)?;
        let bytes = Bytes::from(bytes.into_vec());

        let is_next = seq == self.vector.seq(writer) + 1;
        if is_next && self.try_apply(ctx, writer, &op, Some(from)) {
            self.record_applied(ctx, writer, seq, bytes);
            return Ok(());
        }

        let len = bytes.len();
        let held = Arc::new(HeldOp { op, bytes });
        let dropped = self
            .gateways
            .hold(ctx.now, &writer, seq, held, len, ctx.sizes.held_bytes);
        if dropped > 0 {
            ctx.record_event(MeshEvent::HeldOpsDropped { ops: dropped });
        }
        Ok(())
    }

    /// Applies a gateway log's held ops in order, until reaching a gap or an op that must keep waiting. Missing chain
    /// content is requested from `sender`, if given.
    fn apply_held(&mut self, ctx: &mut Context, writer: ReplicaId, sender: Option<ReplicaId>) {
        loop {
            let head = self.vector.seq(writer);
            let Some((seq, held)) = self.gateways.next_held(&writer, Some(&head)) else {
                return;
            };
            if seq != head + 1 || !self.try_apply(ctx, writer, &held.op, sender) {
                return;
            }

            self.record_applied(ctx, writer, seq, held.bytes.clone());
            self.gateways.remove_held(&writer, &seq);
        }
    }

    /// Tries to apply the next op in the log of `writer`. On success, the caller must call [`Self::record_applied`].
    ///
    /// Returns `false` if the op has to wait for the local clock to catch up, or for chain content. Missing content is
    /// requested from `sender`, if given.
    fn try_apply(
        &mut self,
        ctx: &mut Context,
        writer: ReplicaId,
        op: &Op,
        sender: Option<ReplicaId>,
    ) -> bool {
        if ctx.is_future(op.timestamp()) && !mutant::is_active("held-counted") {
            return false;
        }

        if let Err(ApplyError::Unresolved(tip)) = self.apply(op) {
            self.request_content(ctx, writer, tip, sender);
            return false;
        }

        self.awaited_content.remove(&writer);
        self.observe_timestamp(op.timestamp());
        ctx.record_event(MeshEvent::Applied {
            delay_ms: ctx.wall.0.saturating_sub(op.timestamp().hlc.ms()),
        });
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
            self.apply_held(ctx, writer, None);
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
        self.awaited_content.remove(&writer);
        self.prune_vector(ctx);
    }

    /// Enforces the size and age limits on buffered ops and staged content.
    pub(crate) fn trim(&mut self, ctx: &Context) {
        let sizes = &ctx.sizes;
        let feed_log_bytes = sizes.log_bytes.min(FEED_LOG_BYTES_MAX);

        self.gateways
            .trim(ctx.now, sizes.log_bytes, sizes.log_age_ms);
        self.feeds.trim(ctx.now, feed_log_bytes, sizes.log_age_ms);
        self.trim_staged(ctx.now);
    }

    /// Passes the replica's pending changes to the host.
    ///
    /// This also compacts the chain store and updates [`Self::content`] to match. Call it before using that record,
    /// which may otherwise refer to runs that no longer exist.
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
        self.content.remove_peer(peer);
        self.gateways.forget_peer(peer);
        self.feeds.forget_peer(peer);
    }

    /// Resets the per-link state when the node switches to a new replica ID. With `discard_replica`, also resets the
    /// replica, the version vector and all logs.
    pub(crate) fn adopt_replica_id(&mut self, ctx: &mut Context, discard_replica: bool) {
        let chains = self.push_queue.clear();
        self.release_chains(chains);
        self.content = ContentRecord::default();
        if !discard_replica {
            return;
        }

        // Unpin the staged content, or it would stay in the chain store and the host's index forever.
        for (_, chunk_end) in self.staged.drain(..) {
            self.replica.release(chunk_end);
        }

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
        let held = Arc::new(HeldOp { op, bytes });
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

/// The logs that could not be pulled, because the peer no longer retains the missing ops.
#[derive(Clone, Debug, Default)]
pub(crate) struct NotRetained {
    pub(crate) replica_ids: Vec<ReplicaId>,
    pub(crate) feeds: Vec<WorkerId>,
}

/// The logs to pull from one peer, each with its local head.
#[derive(Default)]
struct PlannedPull {
    gateways: Vec<(ReplicaId, u64)>,
    feeds: Vec<FeedRow>,
}

/// Pulling missed ops from peers, and serving their pulls.
///
/// A node misses pushes when a link goes down, when backpressure lasts too long, or when it cannot reach the writer
/// directly. A pull that brings no progress is retried, possibly with a different peer. If the ops are no longer
/// retained, the node falls back to a repair session for gateway logs, or a full state transfer for feeds.
impl Logs {
    /// Requests missing ops, with at most one message per peer. Feeds for which `is_fetching` returns `true` are
    /// skipped, because their full state is already being transferred.
    pub(crate) fn pull(
        &mut self,
        ctx: &mut Context,
        retry_ms: u64,
        is_fetching: impl Fn(&WorkerId) -> bool,
    ) {
        let mut pulls = BTreeMap::new();
        self.plan_gateway_pulls(ctx, retry_ms, &mut pulls);
        self.plan_feed_pulls(ctx, retry_ms, is_fetching, &mut pulls);

        for (peer, PlannedPull { gateways, feeds }) in pulls {
            let log_count = gateways.len() + feeds.len();
            if log_count == 0 {
                continue;
            }

            ctx.record_event(MeshEvent::Pulled {
                logs: saturating_u32(log_count),
            });
            let pull = Pull {
                replica_ids: ByteBuf::from(encode_positions(gateways)),
                feeds,
            };
            ctx.send(peer, Class::Control, &Message::Pull(pull));
        }
    }

    /// Assigns each gateway log that is due for a pull to a peer that is ahead: the log's writer if possible, and
    /// otherwise a random one.
    fn plan_gateway_pulls(
        &mut self,
        ctx: &mut Context,
        retry_ms: u64,
        pulls: &mut BTreeMap<ReplicaId, PlannedPull>,
    ) {
        for writer in self.gateways.due_for_pull(ctx.now, retry_ms) {
            // Pulling does not help if the next op is already here, waiting for the clock or for chain content.
            let head = self.vector.seq(writer);
            if self.gateways.is_held(&writer, &(head + 1)) {
                continue;
            }

            let peers_ahead: Vec<_> = self
                .gateways
                .claims(&writer)
                .map(|(peer, _)| peer)
                .collect();
            let source = if peers_ahead.contains(&writer) {
                Some(writer)
            } else {
                ctx.pick_random(&peers_ahead)
            };
            let Some(source) = source else {
                continue;
            };

            let pull = pulls.entry(source).or_default();
            if pull.gateways.len() < PULL_LOGS_MAX {
                pull.gateways.push((writer, head));
                self.gateways.record_pull(ctx.now, &writer);
            }
        }
    }

    /// Assigns each feed that is due for a pull to a random peer that is ahead.
    fn plan_feed_pulls(
        &mut self,
        ctx: &mut Context,
        retry_ms: u64,
        is_fetching: impl Fn(&WorkerId) -> bool,
        pulls: &mut BTreeMap<ReplicaId, PlannedPull>,
    ) {
        for worker in self.feeds.due_for_pull(ctx.now, retry_ms) {
            let peers_ahead = self.prune_feed_claims(&worker);
            let Some(source) = ctx.pick_random(&peers_ahead) else {
                continue;
            };

            let pull = pulls.entry(source).or_default();
            if pull.feeds.len() < PULL_LOGS_MAX && !is_fetching(&worker) {
                pull.feeds.push(self.feed_head_row(&worker));
                self.feeds.record_pull(ctx.now, &worker);
            }
        }
    }

    /// Encodes a feed's head for a `Pull` or `Trimmed` message, neither of which uses the digest field.
    fn feed_head_row(&self, worker: &WorkerId) -> FeedRow {
        FeedRow::new(worker, self.feed_head(worker), 0)
    }

    /// Discards a feed's obsolete claims, such as those from before an engine restart. Returns the peers that are still
    /// ahead.
    fn prune_feed_claims(&mut self, worker: &WorkerId) -> Vec<ReplicaId> {
        let is_ahead = ahead_of_replica(&self.replica, worker);
        let mut peers_ahead = Vec::new();
        let mut obsolete = Vec::new();
        for (peer, key) in self.feeds.claims(worker) {
            if is_ahead(key) {
                peers_ahead.push(peer);
            } else {
                obsolete.push(peer);
            }
        }

        for peer in obsolete {
            self.feeds.forget_claim(peer, worker);
        }
        peers_ahead
    }

    /// Serves a pull with up to about [`PULL_BYTES_MAX`] of ops, and tells the peer which logs are no longer retained
    /// far enough back. Returns `false` if the request is invalid.
    pub(crate) fn on_pull(&mut self, ctx: &mut Context, from: ReplicaId, pull: &Pull) -> bool {
        let Some(gateway_heads) = decode_positions(&pull.replica_ids) else {
            return false;
        };
        let Some(feed_heads) = parse_feed_rows(&pull.feeds) else {
            return false;
        };

        let mut bytes_left = PULL_BYTES_MAX;
        let trimmed_gateways = self.serve_gateway_pulls(ctx, from, gateway_heads, &mut bytes_left);
        let trimmed_feeds = self.serve_feed_pulls(ctx, from, feed_heads, &mut bytes_left);

        if !trimmed_gateways.is_empty() || !trimmed_feeds.is_empty() {
            let trimmed = Trimmed {
                replica_ids: ByteBuf::from(encode_positions(trimmed_gateways)),
                feeds: trimmed_feeds,
            };
            ctx.send(from, Class::Control, &Message::Trimmed(trimmed));
        }
        true
    }

    /// Sends the gateway ops that follow `peer_heads`, and deducts their size from `bytes_left`. Returns our head for
    /// each log whose requested ops are no longer retained.
    fn serve_gateway_pulls(
        &mut self,
        ctx: &mut Context,
        to: ReplicaId,
        peer_heads: Vec<(ReplicaId, u64)>,
        bytes_left: &mut usize,
    ) -> Vec<(ReplicaId, u64)> {
        let mut trimmed = Vec::new();
        for (writer, peer_head) in peer_heads {
            let our_head = self.vector.seq(writer);
            if our_head <= peer_head {
                continue;
            }

            let Some(retained) = self.gateways.retained_after(&writer, Some(&peer_head)) else {
                if !mutant::is_active("trimmed-unsaid") {
                    trimmed.push((writer, our_head));
                }
                continue;
            };

            let ops = copy_ops(retained, *bytes_left);
            let sent_bytes = self.send_pulled_ops(ctx, to, writer, peer_head + 1, ops, *bytes_left);
            *bytes_left = bytes_left.saturating_sub(sent_bytes);
        }
        trimmed
    }

    /// Sends the feed ops that follow `peer_heads`, and deducts their size from `bytes_left`. Returns our head for each
    /// feed whose requested ops are no longer retained.
    fn serve_feed_pulls(
        &self,
        ctx: &mut Context,
        to: ReplicaId,
        peer_heads: Vec<(WorkerId, Option<StoredKey>)>,
        bytes_left: &mut usize,
    ) -> Vec<FeedRow> {
        let mut trimmed = Vec::new();
        for (worker, peer_head) in peer_heads {
            let Some(our_head) = self.feed_head(&worker) else {
                // The feed was removed along with its worker. Version vector updates do not announce removals, so
                // without a reply the peer would keep asking forever.
                trimmed.push(self.feed_head_row(&worker));
                continue;
            };
            if peer_head.as_ref().is_some_and(|head| head >= our_head) {
                continue;
            }

            let Some(retained) = self.feeds.retained_after(&worker, peer_head.as_ref()) else {
                trimmed.push(self.feed_head_row(&worker));
                continue;
            };

            let sent_bytes = send_pulled_feed_ops(ctx, to, copy_ops(retained, *bytes_left));
            *bytes_left = bytes_left.saturating_sub(sent_bytes);
        }
        trimmed
    }

    /// Sends consecutive ops from the log of `writer`, along with the chain content that the peer lacks. Stops after
    /// about `bytes_max`, and returns the number of bytes sent.
    fn send_pulled_ops(
        &mut self,
        ctx: &mut Context,
        to: ReplicaId,
        writer: ReplicaId,
        first_seq: u64,
        ops: Vec<ByteBuf>,
        bytes_max: usize,
    ) -> usize {
        self.emit_changes(ctx);
        let peer = self.content.peer_set(&[to]);

        let mut ops = ops.into_iter().peekable();
        let mut next_seq = first_seq;
        let mut sent_bytes = 0;
        while sent_bytes < bytes_max && ops.peek().is_some() {
            let (frame, chains) = self.build_pulled_frame(ctx, peer, writer, next_seq, &mut ops);
            next_seq += frame.ops.len() as u64;

            // A long chain takes several frames of content. The ops go out with the last one.
            while sent_bytes < bytes_max {
                let sent = self.send_ops(ctx, peer, Class::Control, &frame, &chains);
                sent_bytes += sent.encoded_bytes;
                if sent.ops_sent_to == peer || sent.encoded_bytes == 0 {
                    break;
                }
            }
        }
        sent_bytes
    }

    /// Takes one frame's worth of `ops` for `peer`. Returns the frame and the chains that its ops refer to.
    fn build_pulled_frame(
        &self,
        ctx: &Context,
        peer: PeerSet,
        writer: ReplicaId,
        first_seq: u64,
        ops: &mut impl Iterator<Item = ByteBuf>,
    ) -> (Ops, Vec<BlockRef>) {
        let known_depth = |run| self.content.common_depth(run, Class::Control, peer);
        let mut frame = Ops {
            replica_id: writer.into(),
            first: first_seq,
            ..Ops::default()
        };
        let mut chains = Vec::new();
        let mut bytes = 0;

        while bytes < ctx.sizes.frame_bytes
            && let Some(op) = ops.next()
        {
            bytes += op.len();

            // Count the missing content too. Otherwise, one frame could need more content than a pull may deliver, and
            // its ops would never be sent.
            if let Some(chain) = self.resolve_chain(writer, &op) {
                let last_known = self.replica.chains().last_known(chain, &known_depth);
                let missing_blocks = (chain.depth - last_known.depth) as usize;
                bytes += missing_blocks * size_of::<BlockHash>();
                chains.push(chain);
            }

            frame.ops.push(op);
        }
        (frame, chains)
    }

    /// Looks up the chain that an encoded op refers to. If the chain has been freed, the op is sent without it, and a
    /// peer that needs it falls back to a repair session.
    fn resolve_chain(&self, writer: ReplicaId, op: &[u8]) -> Option<BlockRef> {
        let tip = decode_op(op, writer).ok()?.tip()?;
        self.replica.chains().resolve(tip)
    }

    /// Handles a peer's reply that it no longer retains the ops we pulled. Returns the logs in which we are still
    /// behind that peer, or `None` if the message is invalid.
    pub(crate) fn on_trimmed(&mut self, from: ReplicaId, trimmed: &Trimmed) -> Option<NotRetained> {
        let gateway_heads = decode_positions(&trimmed.replica_ids)?;
        let feed_heads = parse_feed_rows(&trimmed.feeds)?;

        // A missing head means that the peer no longer has the feed at all.
        for (worker, peer_head) in &feed_heads {
            if peer_head.is_none() {
                self.feeds.forget_claim(from, worker);
            }
        }

        let replica_ids = gateway_heads
            .into_iter()
            .filter(|(writer, peer_head)| *peer_head > self.vector.seq(*writer))
            .map(|(writer, _)| writer)
            .collect();
        let feeds = feed_heads
            .into_iter()
            .map(|(worker, _)| worker)
            .filter(|worker| self.feeds.claimed_position(from, worker).is_some())
            .collect();
        Some(NotRetained { replica_ids, feeds })
    }
}

/// The chain content that a log's next op is waiting for.
#[derive(Clone, Copy, Debug)]
struct AwaitedContent {
    tip: Tip,
    /// Whether a request is in flight. Each reply triggers another request until the chain is complete.
    is_requested: bool,
    requested_at: MonoTime,
    /// Whether the last reply built on content that this node lacks, so the peer must resend the chain from its root.
    needs_resend: bool,
}

/// The result of [`Logs::send_ops`].
#[derive(Default)]
struct SendOutcome {
    /// The peers that were sent the ops. The others were only sent chain content.
    ops_sent_to: PeerSet,
    encoded_bytes: usize,
}

/// Receiving, requesting and sending chain content.
///
/// Content is only sent to peers that lack it, and only a limited amount per frame. A long chain takes several frames,
/// and its op goes out with the last one.
impl Logs {
    /// Adds a frame's content to the chain store, and pins it there so that its ops can follow.
    ///
    /// Returns whether there was a gap: a chunk that could not be stored because this node lacks the blocks before it.
    fn stage_content(
        &mut self,
        ctx: &mut Context,
        from: ReplicaId,
        content: &Content,
    ) -> Result<bool, DecodeError> {
        if content.chunks.is_empty() {
            return Ok(false);
        }

        let chunks = decode_chunks(&content.chunks)?;
        self.emit_changes(ctx);
        self.content.queue_ack(from, content.class, content.serial);

        let sender = self.content.peer_set(&[from]);
        let mut has_gap = false;
        for chunk in &chunks {
            let chunk_end = match self.replica.insert_chunk(chunk) {
                Ok(Some(chunk_end)) => chunk_end,
                Ok(None) => {
                    has_gap = true;
                    continue;
                }
                // The chain would exceed the maximum length.
                Err(_) => continue,
            };

            // The sender already has these blocks, so there is no need to send them back.
            let run_ends = self.replica.chains().ascend(chunk_end);
            for run_end in run_ends.take_while(|run_end| run_end.depth > chunk.base.depth) {
                self.content.record_received(run_end, sender);
            }

            self.staged.push_back((ctx.now, chunk_end));
            if self.staged.len() > STAGED_MAX
                && let Some((_, oldest)) = self.staged.pop_front()
            {
                self.replica.release(oldest);
            }
        }
        Ok(has_gap)
    }

    /// Unpins staged content that is older than [`STAGED_TTL_MS`].
    fn trim_staged(&mut self, now: MonoTime) {
        // While a chain is being fetched, its first chunks must survive until the last one arrives.
        if !self.awaited_content.is_empty() {
            return;
        }

        while let Some(&(staged_at, chunk_end)) = self.staged.front()
            && now.since_ms(staged_at) >= STAGED_TTL_MS
        {
            self.staged.pop_front();
            self.replica.release(chunk_end);
        }
    }

    /// Handles a frame that contains only chain content, and retries the ops that were waiting for content.
    ///
    /// Returns whether a repair session is needed, because the sender lacks a chain that this node is still waiting
    /// for.
    pub(crate) fn on_content(
        &mut self,
        ctx: &mut Context,
        from: ReplicaId,
        content: &Content,
    ) -> Result<bool, DecodeError> {
        let has_gap = self.stage_content(ctx, from, content)?;
        let requested = read_tips(&content.requested).ok_or(DecodeError { offset: 0 })?;
        let unknown = read_tips(&content.unknown).ok_or(DecodeError { offset: 0 })?;

        // Mark the requests as complete, so that retrying their ops immediately requests any remaining content. After
        // an empty reply, let them time out instead, so that a random peer is asked next.
        if !content.chunks.is_empty() {
            for awaited in self.awaited_content.values_mut() {
                if requested.contains(&awaited.tip) {
                    awaited.is_requested = false;
                    awaited.needs_resend = has_gap;
                }
            }
        }

        let blocked_writers: Vec<_> = self.awaited_content.keys().copied().collect();
        for writer in blocked_writers {
            self.apply_held(ctx, writer, Some(from));
        }

        let mut still_awaited = self.awaited_content.values();
        Ok(still_awaited.any(|awaited| unknown.contains(&awaited.tip)))
    }

    /// Records that the log of `writer` is waiting for the chain that ends at `tip`, and requests that chain from the
    /// op's `sender`.
    ///
    /// If the sender is unknown, [`Self::retry_content_requests`] asks a random peer instead.
    fn request_content(
        &mut self,
        ctx: &mut Context,
        writer: ReplicaId,
        tip: Tip,
        sender: Option<ReplicaId>,
    ) {
        let previous = self
            .awaited_content
            .get(&writer)
            .filter(|awaited| awaited.tip == tip);
        if previous.is_some_and(|awaited| awaited.is_requested) {
            return;
        }

        let mut awaited = AwaitedContent {
            tip,
            is_requested: false,
            requested_at: MonoTime::default(),
            needs_resend: previous.is_some_and(|awaited| awaited.needs_resend),
        };

        if let Some(sender) = sender {
            // Logs that wait for the same chain share one request. Otherwise, each reply would trigger several more.
            let is_in_flight = self
                .awaited_content
                .values()
                .any(|other| other.tip == tip && other.is_requested);
            if !is_in_flight {
                send_content_request(ctx, sender, &awaited);
            }
            awaited.is_requested = true;
            awaited.requested_at = ctx.now;
        }

        self.awaited_content.insert(writer, awaited);
    }

    /// Sends each content request that has timed out to a random peer.
    pub(crate) fn retry_content_requests(&mut self, ctx: &mut Context, peers: &[ReplicaId]) {
        for awaited in self.awaited_content.values_mut() {
            if ctx.now.since_ms(awaited.requested_at) >= RETRY_MS
                && let Some(peer) = ctx.pick_random(peers)
            {
                awaited.is_requested = true;
                awaited.requested_at = ctx.now;
                send_content_request(ctx, peer, awaited);
            }
        }
    }

    /// Replies to a content request with up to one frame of content, and lists the requested chains that this node
    /// lacks. Returns `false` if the request is invalid.
    pub(crate) fn on_content_request(
        &mut self,
        ctx: &mut Context,
        from: ReplicaId,
        request: &ContentRequest,
    ) -> bool {
        let Some(tips) = read_tips(&request.tips) else {
            return false;
        };
        self.emit_changes(ctx);
        let peer = self.content.peer_set(&[from]);

        let mut chains = Vec::new();
        let mut unknown = Vec::new();
        for tip in tips {
            let Some(chain) = self.replica.chains().resolve(tip) else {
                write_tip(&mut unknown, tip);
                continue;
            };

            // If the peer reports a gap, or asks for a chain that we believe it has, our record is wrong. Start over
            // from the root.
            let known_depth = self.content.common_depth(chain.run, Class::Control, peer);
            if request.resend || known_depth >= chain.depth {
                for run_end in self.replica.chains().ascend(chain) {
                    self.content.invalidate(from, run_end.run);
                }
            }
            chains.push(chain);
        }

        let (mut content, _) =
            self.collect_content(peer, Class::Control, &chains, ctx.sizes.frame_bytes);
        content.requested = request.tips.clone();
        content.unknown = ByteBuf::from(unknown);
        ctx.send(from, Class::Control, &Message::Content(content));
        true
    }

    /// Groups `peers` by how much of each chain they already have, so that each group can share one encoded frame.
    ///
    /// This is partition refinement: it starts with one group, and splits the groups at every depth that only some of
    /// the peers have reached.
    fn group_by_missing_content(
        &self,
        peers: PeerSet,
        class: Class,
        chains: &[BlockRef],
    ) -> Vec<PeerSet> {
        let mut groups = vec![peers];

        for &chain in chains {
            // Walk from the tip towards the root. `lacking` holds the peers that have less than `current_depth`.
            let mut lacking = peers;
            let mut current_depth = chain.depth;

            for run_end in self.replica.chains().ascend(chain) {
                for (known_depth, peers_at_depth) in self.content.known_depths(run_end.run, class) {
                    // The run may continue beyond the point where this chain leaves it.
                    let depth = known_depth.min(run_end.depth);
                    if depth < current_depth {
                        split_groups(&mut groups, lacking);
                    }
                    lacking -= peers_at_depth;
                    current_depth = depth;
                }
                if lacking.is_empty() {
                    break;
                }
            }

            // The remaining peers have none of the chain.
            split_groups(&mut groups, lacking);
        }
        groups
    }

    /// Collects the content of `chains` that `peers` lack, and records it as sent. Stops after about `bytes_max`, but
    /// includes at least one chunk if any is missing.
    ///
    /// Also returns whether this content completes all the chains.
    fn collect_content(
        &mut self,
        peers: PeerSet,
        class: Class,
        chains: &[BlockRef],
        bytes_max: usize,
    ) -> (Content, bool) {
        let mut chunks = Vec::new();
        let mut bytes = 0;
        let mut is_complete = true;
        // The serial number is allocated with the first chunk, because a frame without content needs no
        // acknowledgement.
        let mut serial = None;

        for &chain in chains {
            let known_depth = |run| self.content.common_depth(run, class, peers);
            if bytes >= bytes_max && known_depth(chain.run) < chain.depth {
                is_complete = false;
                break;
            }

            let bytes_left = bytes_max.saturating_sub(bytes);
            let missing = self
                .replica
                .chains()
                .missing(chain, &known_depth, bytes_left);
            for (chunk_end, chunk) in missing.chunks {
                let serial = *serial.get_or_insert_with(|| self.content.next_serial());
                self.content.record_sent(chunk_end, class, serial, peers);
                bytes += chunk.bytes();
                chunks.push(chunk);
            }

            if !missing.is_complete {
                is_complete = false;
                break;
            }
        }

        let content = match serial {
            Some(serial) => encode_content(class, serial, &chunks),
            None => Content::default(),
        };
        (content, is_complete)
    }

    /// Sends `frame` to a set of peers, attaching whatever content of `chains` each of them lacks.
    ///
    /// A peer that lacks more content than fits in one frame is sent only content. The caller must then try again for
    /// that peer.
    fn send_ops(
        &mut self,
        ctx: &mut Context,
        to: PeerSet,
        class: Class,
        frame: &Ops,
        chains: &[BlockRef],
    ) -> SendOutcome {
        let mut outcome = SendOutcome::default();

        for group in self.group_by_missing_content(to, class, chains) {
            let (content, is_complete) =
                self.collect_content(group, class, chains, ctx.sizes.frame_bytes);
            let message = if is_complete {
                outcome.ops_sent_to |= group;
                Message::Ops(Box::new(Ops {
                    content,
                    ..frame.clone()
                }))
            } else {
                Message::Content(content)
            };

            let bytes = message.encode();
            outcome.encoded_bytes += bytes.len();
            for peer in self.content.peers(group) {
                ctx.send_frame(peer, class, bytes.clone());
            }
        }
        outcome
    }

    /// Sends the chain content for a repair reply, in as many frames as needed. Returns the content's size in bytes.
    pub(crate) fn send_repair_content(
        &mut self,
        ctx: &mut Context,
        to: ReplicaId,
        chunks: Vec<(BlockRef, ChainChunk)>,
    ) -> usize {
        let peer = self.content.peer_set(&[to]);
        let mut chunks = chunks.into_iter().peekable();
        let mut total_bytes = 0;

        while chunks.peek().is_some() {
            let serial = self.content.next_serial();
            let mut frame_chunks = Vec::new();
            let mut frame_bytes = 0;
            while frame_bytes < ctx.sizes.frame_bytes
                && let Some((chunk_end, chunk)) = chunks.next()
            {
                self.content
                    .record_sent(chunk_end, Class::Repair, serial, peer);
                frame_bytes += chunk.bytes();
                frame_chunks.push(chunk);
            }

            total_bytes += frame_bytes;
            let content = encode_content(Class::Repair, serial, &frame_chunks);
            ctx.send(to, Class::Repair, &Message::Content(content));
        }
        total_bytes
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

/// Parses feed positions from a message. Returns `None` if any row is invalid.
fn parse_feed_rows(rows: &[FeedRow]) -> Option<Vec<(WorkerId, Option<StoredKey>)>> {
    rows.iter().map(FeedRow::parse).collect()
}

/// Copies encoded ops until their total size reaches `bytes_max`. The last op may overshoot the limit.
fn copy_ops<'a, P: 'a>(
    ops: impl Iterator<Item = &'a Retained<P>>,
    bytes_max: usize,
) -> Vec<ByteBuf> {
    let mut copies = Vec::new();
    let mut bytes = 0;
    for op in ops {
        if bytes >= bytes_max {
            break;
        }
        bytes += op.bytes.len();
        copies.push(ByteBuf::from(op.bytes.to_vec()));
    }
    copies
}

/// Sends encoded feed ops in as many frames as needed. Returns the total size of the ops.
fn send_pulled_feed_ops(ctx: &mut Context, to: ReplicaId, ops: Vec<ByteBuf>) -> usize {
    let mut ops = ops.into_iter().peekable();
    let mut total_bytes = 0;

    while ops.peek().is_some() {
        let mut frame = Ops {
            replica_id: ctx.replica_id.into(),
            ..Ops::default()
        };
        let mut frame_bytes = 0;
        while frame_bytes < ctx.sizes.frame_bytes
            && let Some(op) = ops.next()
        {
            frame_bytes += op.len();
            frame.feeds.push(op);
        }

        total_bytes += frame_bytes;
        ctx.send(to, Class::Control, &Message::Ops(Box::new(frame)));
    }
    total_bytes
}

/// Splits each group into the peers that are in `set` and those that are not. Allocates only if some group is actually
/// split.
fn split_groups(groups: &mut Vec<PeerSet>, set: PeerSet) {
    let splits_any = groups
        .iter()
        .any(|&group| !(group & set).is_empty() && !(group - set).is_empty());

    if splits_any {
        *groups = groups
            .iter()
            .flat_map(|&group| [group & set, group - set])
            .filter(|group| !group.is_empty())
            .collect();
    }
}

fn encode_content(class: Class, serial: u64, chunks: &[ChainChunk]) -> Content {
    Content {
        class: class as u8,
        serial,
        chunks: ByteBuf::from(encode_chunks(chunks)),
        ..Content::default()
    }
}

fn send_content_request(ctx: &mut Context, to: ReplicaId, awaited: &AwaitedContent) {
    let mut tips = Vec::new();
    write_tip(&mut tips, awaited.tip);
    let request = ContentRequest {
        tips: ByteBuf::from(tips),
        resend: awaited.needs_resend,
    };

    ctx.record_event(MeshEvent::ContentRequested);
    ctx.send(to, Class::Control, &Message::ContentRequest(request));
}

/// Appends a tip as a little-endian row of [`Tip::BYTES`] bytes.
fn write_tip(bytes: &mut Vec<u8>, tip: Tip) {
    bytes.extend_from_slice(&tip.path.0.to_le_bytes());
    bytes.extend_from_slice(&tip.depth.to_le_bytes());
    bytes.extend_from_slice(&tip.tags.block.to_le_bytes());
    bytes.extend_from_slice(&tip.tags.anchor.to_le_bytes());
}

/// Reads the rows written by [`write_tip`]. Returns `None` if there is a partial row or too many rows.
fn read_tips(bytes: &[u8]) -> Option<Vec<Tip>> {
    let tips = split_rows::<{ Tip::BYTES }>(bytes, CONTENT_REQUEST_MAX)?.map(|row| {
        let mut reader = RowReader(row);
        Tip {
            path: PathId(reader.u128()),
            depth: reader.u32(),
            tags: Tags {
                block: reader.u32(),
                anchor: reader.u32(),
            },
        }
    });
    Some(tips.collect())
}

fn saturating_u32(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}
