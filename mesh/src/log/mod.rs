//! The replica, the vector that describes it, and the logs of ops that lead to it.
//!
//! Ops are applied strictly in the order of their log. An op waits while its timestamp is ahead of the local clock or its chain
//! content is missing. The vector counts applied ops only (rule b).
//!
//! Here: publishing and applying ops of gateways. In submodules: the log type (`entries`), sending new ops (`push`), filling gaps
//! (`pull`), chain content (`chains`, `content`), ops of feeds (`feeds`). Not here: whole-state repair (`repair`).
//! Upholds I1, I4, I9.

mod chains;
mod content;
mod entries;
mod feeds;
mod pull;
mod push;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use covey_crdt::change::BlockRef;
use covey_crdt::codec::{DecodeError, decode_op, encode_op};
use covey_crdt::id::{ReplicaId, WorkerId};
use covey_crdt::lattice::Merged;
use covey_crdt::mutant;
use covey_crdt::op::Op;
use covey_crdt::replica::{ApplyError, Replica};
use covey_crdt::stored::{StoredKey, StoredOp};
use covey_crdt::timestamp::{Hlc, Timestamp};

use self::chains::MissingContent;
use self::content::ContentRecord;
use self::entries::{LogSet, Retained};
use self::push::PushQueue;
use crate::context::Context;
use crate::input::MonoTime;
use crate::limits::SEQ_MAX;
use crate::observe::mesh_event::MeshEvent;
use crate::output::{NewReplicaId, Output};
use crate::version_vector::VersionVector;
use crate::wire::Ops;

/// A received op that waits, and its encoded form.
type Held<T> = Arc<(T, Bytes)>;

/// Replica, vector and logs.
#[derive(Clone, Debug, Default)]
pub(crate) struct Logs {
    pub(crate) replica: Replica,
    pub(crate) vector: VersionVector,
    /// Logs of gateway replica IDs.
    pub(crate) gateways: LogSet<ReplicaId, u64, Held<Op>>,
    /// Logs of worker feeds.
    pub(crate) feeds: LogSet<WorkerId, StoredKey, Held<StoredOp>>,
    pub(crate) content: ContentRecord,
    push: PushQueue,
    /// Chain content that arrived before its op, kept in the chain store for a while.
    staged: VecDeque<(MonoTime, BlockRef)>,
    /// Logs with a next op that waits for chain content.
    unresolved: BTreeMap<ReplicaId, MissingContent>,
    /// States of feeds that differ from a peer's at the same position.
    pub(crate) conflicts: VecDeque<(WorkerId, StoredKey, ReplicaId)>,
    clock: Hlc,
    pub(crate) ops_applied: u64,
    /// Test hook: placements are counted but not applied.
    pub(crate) loses_placements: bool,
}

impl Logs {
    /// Issues a timestamp: later than every timestamp that was applied or issued before.
    pub(crate) fn timestamp(&mut self, ctx: &Context) -> Timestamp {
        self.clock = self.clock.tick(ctx.wall);
        Timestamp {
            hlc: self.clock,
            replica_id: ctx.replica_id,
        }
    }

    /// Returns the reading of the logical clock.
    pub(crate) const fn clock(&self) -> Hlc {
        self.clock
    }

    /// Advances the logical clock to a timestamp that was received.
    pub(crate) fn observe_timestamp(&mut self, timestamp: Timestamp) {
        self.clock = self.clock.max(timestamp.hlc);
    }

    /// Returns whether the node can publish ops now. If all replica IDs in a full vector are newer, the node requests a new replica ID: the
    /// vector would not count the ops of this one (P14).
    pub(crate) fn can_publish(&self, ctx: &mut Context) -> bool {
        if let Some(oldest) = self
            .vector
            .exceeded_by(ctx.replica_id, ctx.sizes.replica_ids)
        {
            ctx.request_replica_id(NewReplicaId::BelowWatermark, oldest.started_ms());
        }
        !ctx.is_halted
    }

    /// Appends an op to the node's own log, applies it and schedules its push.
    pub(crate) fn publish(&mut self, ctx: &mut Context, op: &Op) {
        if !self.can_publish(ctx) {
            return;
        }
        let seq = self.vector.seq(ctx.replica_id) + 1;
        let bytes = Bytes::from(encode_op(op));
        let queued = op.tip().and_then(|tip| self.replica.retain(tip));
        assert!(self.apply(op).is_ok(), "the chain of an own op is stored");
        self.push.add(ctx.now, Some(seq), bytes.clone(), queued);
        self.record(ctx, ctx.replica_id, seq, bytes);
    }

    fn apply(&mut self, op: &Op) -> Result<Merged, ApplyError> {
        let is_lost = mutant::COMPILED_IN && self.loses_placements && matches!(op, Op::Touch(_));
        let merged = if is_lost {
            Ok(Merged::Unchanged)
        } else {
            self.replica.apply(op)
        };
        self.sync_feeds();
        merged
    }

    /// Counts and retains an op that was applied.
    fn record(&mut self, ctx: &mut Context, replica_id: ReplicaId, seq: u64, bytes: Bytes) {
        self.vector.advance(replica_id, seq);
        self.ops_applied += 1;
        let op = Retained {
            position: seq,
            bytes,
            starts: false,
            at: ctx.now,
        };
        self.gateways.retain(&replica_id, Some(seq - 1), op);
        if seq == 1 {
            let cut = self.vector.cut(ctx.sizes.replica_ids);
            self.remove_replica_ids(ctx, &cut);
        }
    }

    /// Raises the watermark of the vector to a peer's (P14).
    pub(crate) fn raise_watermark(&mut self, ctx: &mut Context, watermark: ReplicaId) {
        if watermark > self.vector.watermark() {
            let cut = self.vector.raise_watermark(watermark);
            self.remove_replica_ids(ctx, &cut);
        }
    }

    /// Removes the logs of replica IDs that were cut, and those at or below the watermark of which only peers have ops.
    fn remove_replica_ids(&mut self, ctx: &mut Context, cut: &[ReplicaId]) {
        let watermark = self.vector.watermark();
        for replica_id in cut.iter().copied().chain(self.gateways.through(&watermark)) {
            self.gateways.remove(&replica_id);
            self.unresolved.remove(&replica_id);
        }
        if !cut.is_empty() {
            ctx.record_event(MeshEvent::VectorCut {
                replica_ids: u32::try_from(cut.len()).unwrap_or(u32::MAX),
            });
        }
        if ctx.replica_id <= watermark {
            ctx.request_replica_id(NewReplicaId::BelowWatermark, watermark.started_ms());
        }
    }

    fn release_all(&mut self, chains: Vec<BlockRef>) {
        chains.into_iter().for_each(|end| self.replica.release(end));
    }

    /// Applies the ops of a frame, or holds them if ops before them are missing.
    pub(crate) fn on_ops(
        &mut self,
        ctx: &mut Context,
        from: ReplicaId,
        frame: Ops,
    ) -> Result<(), DecodeError> {
        self.learn(ctx, from, &frame.content)?;
        let (replica_id, first) = (ReplicaId::from(frame.replica_id), frame.first);
        let last = first
            .saturating_add(frame.ops.len() as u64)
            .saturating_sub(1);
        if !frame.ops.is_empty() && (first == 0 || last > SEQ_MAX) {
            return Err(DecodeError { offset: 0 });
        }
        if replica_id == ctx.replica_id && last > self.vector.seq(replica_id) {
            ctx.request_replica_id(NewReplicaId::Restored, 0);
            return Ok(());
        }
        let mut duplicates = 0;
        for (seq, bytes) in (first..).zip(frame.ops) {
            if seq <= self.vector.seq(replica_id)
                || replica_id <= self.vector.watermark()
                || self.gateways.holds(&replica_id, &seq)
            {
                duplicates += 1;
                continue;
            }
            let (op, bytes) = (
                decode_op(&bytes, replica_id)?,
                Bytes::from(bytes.into_vec()),
            );
            if seq == self.vector.seq(replica_id) + 1
                && self.apply_next(ctx, replica_id, &op, Some(from))
            {
                self.record(ctx, replica_id, seq, bytes);
            } else {
                self.hold(ctx, replica_id, seq, Arc::new((op, bytes)));
            }
        }
        if duplicates > 0 {
            ctx.record_event(MeshEvent::Duplicate { ops: duplicates });
        }
        self.drain(ctx, replica_id, Some(from));
        if last > self.vector.seq(replica_id) && replica_id > self.vector.watermark() {
            self.gateways.claim(ctx.now, from, &replica_id, last);
        }
        for bytes in frame.feeds {
            self.on_feed_op(ctx, from, Bytes::from(bytes.into_vec()))?;
        }
        Ok(())
    }

    fn hold(&mut self, ctx: &mut Context, replica_id: ReplicaId, seq: u64, op: Held<Op>) {
        let bytes = op.1.len();
        let dropped =
            self.gateways
                .hold(ctx.now, &replica_id, seq, op, bytes, ctx.sizes.held_bytes);
        if dropped > 0 {
            ctx.record_event(MeshEvent::HeldOpsDropped { ops: dropped });
        }
    }

    /// Applies held ops that follow the applied ones.
    pub(crate) fn drain(
        &mut self,
        ctx: &mut Context,
        replica_id: ReplicaId,
        sender: Option<ReplicaId>,
    ) {
        loop {
            let head = self.vector.seq(replica_id);
            let Some((seq, op)) = self.gateways.next_held(&replica_id, Some(&head)) else {
                return;
            };
            if seq != head + 1 || !self.apply_next(ctx, replica_id, &op.0, sender) {
                return;
            }
            self.record(ctx, replica_id, seq, op.1.clone());
            self.gateways.release(&replica_id, &seq);
        }
    }

    /// Applies the next op of a log, which the caller then records. Returns `false` if it has to wait for the clock or for chain content.
    fn apply_next(
        &mut self,
        ctx: &mut Context,
        replica_id: ReplicaId,
        op: &Op,
        sender: Option<ReplicaId>,
    ) -> bool {
        if ctx.is_future(op.timestamp()) && !mutant::is_active("held-counted") {
            return false;
        }
        if let Err(ApplyError::Unresolved(tip)) = self.apply(op) {
            self.request_content(ctx, replica_id, tip, sender);
            return false;
        }
        self.unresolved.remove(&replica_id);
        self.observe_timestamp(op.timestamp());
        ctx.record_event(MeshEvent::Applied {
            delay_ms: ctx.wall.0.saturating_sub(op.timestamp().hlc.ms()),
        });
        true
    }

    /// Returns whether the next op of some log waits for the local clock.
    pub(crate) fn waits_for_clock(&self, ctx: &Context) -> bool {
        let mut next = self
            .gateways
            .with_held()
            .into_iter()
            .map(|replica_id| (replica_id, self.vector.seq(replica_id) + 1));
        next.any(|(replica_id, seq)| {
            self.gateways
                .held(&replica_id, &seq)
                .is_some_and(|op| ctx.is_future(op.0.timestamp()))
        })
    }

    /// Applies held ops that the clock or new chain content has released.
    pub(crate) fn drain_all(&mut self, ctx: &mut Context) {
        for replica_id in self.gateways.with_held() {
            self.drain(ctx, replica_id, None);
        }
    }

    /// Moves a log to the position of merged state (the end of a repair session).
    pub(crate) fn jump(&mut self, ctx: &mut Context, replica_id: ReplicaId, seq: u64) {
        let is_ahead = seq > self.vector.seq(replica_id) || mutant::is_active("vector-jumps-back");
        if replica_id == ctx.replica_id || replica_id <= self.vector.watermark() || !is_ahead {
            return;
        }
        self.gateways.jump(&replica_id);
        self.vector.advance(replica_id, seq);
        self.gateways.advanced(&replica_id, Some(&seq), ctx.now);
        self.unresolved.remove(&replica_id);
        let cut = self.vector.cut(ctx.sizes.replica_ids);
        self.remove_replica_ids(ctx, &cut);
    }

    /// Discards what is too old or does not fit.
    pub(crate) fn trim(&mut self, ctx: &Context) {
        let (bytes, age_ms) = (ctx.sizes.log_bytes, ctx.sizes.log_age_ms);
        self.gateways.trim(ctx.now, bytes, age_ms);
        self.feeds.trim(
            ctx.now,
            bytes.min(crate::limits::FEED_LOG_BYTES_MAX),
            age_ms,
        );
        self.trim_staged(ctx.now);
    }

    /// Passes changes of the replica to the host. This compacts the chain store, so the content record follows.
    pub(crate) fn emit_changes(&mut self, ctx: &mut Context) {
        self.sync_feeds();
        for change in self.replica.take_changes() {
            self.content.follow(&change);
            ctx.output(Output::Changed(change));
        }
    }

    /// Discards all state of a link.
    pub(crate) fn forget_peer(&mut self, peer: ReplicaId) {
        self.close_push(peer);
        self.content.close(peer);
        self.gateways.forget_peer(peer);
        self.feeds.forget_peer(peer);
    }

    /// Starts a new own log. The replica and the logs of others stay, unless `is_discarded`.
    pub(crate) fn adopt_replica_id(&mut self, ctx: &mut Context, is_discarded: bool) {
        let queued = self.push.clear();
        self.release_all(queued);
        self.content = ContentRecord::default();
        if is_discarded {
            // References to chains that are not released would keep them in the store and in the read index.
            self.staged
                .drain(..)
                .for_each(|(_, end)| self.replica.release(end));
            self.replica.clear();
            self.emit_changes(ctx);
            let replica = std::mem::take(&mut self.replica);
            *self = Self {
                replica,
                loses_placements: self.loses_placements,
                ..Self::default()
            };
        }
    }
}
