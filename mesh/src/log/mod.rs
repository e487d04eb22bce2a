//! The replica, the vector that describes it, and the logs of ops that lead to it.
//!
//! Ops are applied strictly in the order of their log. An op waits while its stamp is ahead of the local clock or its chain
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
use covey_crdt::id::{LifeId, WorkerId};
use covey_crdt::lattice::Merged;
use covey_crdt::op::Op;
use covey_crdt::plant::{Plant, planted};
use covey_crdt::replica::{ApplyError, Replica};
use covey_crdt::stamp::{Hlc, Stamp};
use covey_crdt::stored::{StoredKey, StoredOp};

use self::chains::MissingContent;
use self::content::ContentRecord;
use self::entries::{LogSet, Retained};
use self::push::PushQueue;
use crate::context::Context;
use crate::input::MonoTime;
use crate::limits::SEQ_MAX;
use crate::observe::note::Note;
use crate::output::{NewLife, Output};
use crate::vector::Vector;
use crate::wire::Ops;

/// A received op that waits, and its encoded form.
type Held<T> = Arc<(T, Bytes)>;

/// Replica, vector and logs.
#[derive(Clone, Debug, Default)]
pub(crate) struct Logs {
    pub(crate) replica: Replica,
    pub(crate) vector: Vector,
    /// Logs of gateway lives.
    pub(crate) gateways: LogSet<LifeId, u64, Held<Op>>,
    /// Logs of worker feeds.
    pub(crate) feeds: LogSet<WorkerId, StoredKey, Held<StoredOp>>,
    pub(crate) content: ContentRecord,
    push: PushQueue,
    /// Chain content that arrived before its op, kept in the chain store for a while.
    staged: VecDeque<(MonoTime, BlockRef)>,
    /// Logs with a next op that waits for chain content.
    unresolved: BTreeMap<LifeId, MissingContent>,
    /// States of feeds that differ from a peer's at the same position.
    pub(crate) conflicts: VecDeque<(WorkerId, StoredKey, LifeId)>,
    clock: Hlc,
    pub(crate) ops_applied: u64,
    /// Test hook: placements are counted but not applied.
    pub(crate) loses_placements: bool,
}

impl Logs {
    /// Issues a stamp: later than every stamp that was applied or issued before.
    pub(crate) fn stamp(&mut self, ctx: &Context) -> Stamp {
        self.clock = self.clock.tick(ctx.wall);
        Stamp { hlc: self.clock, life: ctx.life }
    }

    /// Returns the reading of the logical clock.
    pub(crate) const fn clock(&self) -> Hlc {
        self.clock
    }

    /// Advances the logical clock to a stamp that was received.
    pub(crate) fn observe_stamp(&mut self, stamp: Stamp) {
        self.clock = self.clock.max(stamp.hlc);
    }

    /// Returns whether the node can publish ops now. If all lives in a full vector are newer, the node requests a new life: the
    /// vector would not count the ops of this one (P14).
    pub(crate) fn can_publish(&self, ctx: &mut Context) -> bool {
        if let Some(oldest) = self.vector.exceeded_by(ctx.life, ctx.sizes.lives) {
            ctx.request_life(NewLife::BelowFloor, oldest.started_ms());
        }
        !ctx.is_halted
    }

    /// Appends an op to the node's own log, applies it and schedules its push.
    pub(crate) fn publish(&mut self, ctx: &mut Context, op: &Op) {
        if !self.can_publish(ctx) {
            return;
        }
        let seq = self.vector.seq(ctx.life) + 1;
        let bytes = Bytes::from(encode_op(op));
        let queued = op.tip().and_then(|tip| self.replica.retain(tip));
        assert!(self.apply(op).is_ok(), "the chain of an own op is stored");
        self.push.add(ctx.now, Some(seq), bytes.clone(), queued);
        self.record(ctx, ctx.life, seq, bytes);
    }

    fn apply(&mut self, op: &Op) -> Result<Merged, ApplyError> {
        let is_lost = self.loses_placements && matches!(op, Op::Touch(_));
        let merged = if is_lost { Ok(Merged::Unchanged) } else { self.replica.apply(op) };
        self.sync_feeds();
        merged
    }

    /// Counts and retains an op that was applied.
    fn record(&mut self, ctx: &mut Context, life: LifeId, seq: u64, bytes: Bytes) {
        self.vector.advance(life, seq);
        self.ops_applied += 1;
        let op = Retained { position: seq, bytes, starts: false, at: ctx.now };
        self.gateways.retain(&life, Some(seq - 1), op);
        if seq == 1 {
            let cut = self.vector.cut(ctx.sizes.lives);
            self.remove_lives(ctx, &cut);
        }
    }

    /// Raises the floor of the vector to a peer's (P14).
    pub(crate) fn raise_floor(&mut self, ctx: &mut Context, floor: LifeId) {
        if floor > self.vector.floor() {
            let cut = self.vector.raise_floor(floor);
            self.remove_lives(ctx, &cut);
        }
    }

    /// Removes the logs of lives that were cut, and those at or below the floor of which only peers have ops.
    fn remove_lives(&mut self, ctx: &mut Context, cut: &[LifeId]) {
        let floor = self.vector.floor();
        for life in cut.iter().copied().chain(self.gateways.through(&floor)) {
            self.gateways.remove(&life);
            self.unresolved.remove(&life);
        }
        if !cut.is_empty() {
            ctx.note(Note::VectorCut { lives: u32::try_from(cut.len()).unwrap_or(u32::MAX) });
        }
        if ctx.life <= floor {
            ctx.request_life(NewLife::BelowFloor, floor.started_ms());
        }
    }

    fn release_all(&mut self, chains: Vec<BlockRef>) {
        chains.into_iter().for_each(|end| self.replica.release(end));
    }

    /// Applies the ops of a frame, or holds them if ops before them are missing.
    pub(crate) fn on_ops(&mut self, ctx: &mut Context, from: LifeId, frame: Ops) -> Result<(), DecodeError> {
        self.learn(ctx, from, &frame.content)?;
        let (life, first) = (LifeId::from(frame.life), frame.first);
        let last = first.saturating_add(frame.ops.len() as u64).saturating_sub(1);
        if !frame.ops.is_empty() && (first == 0 || last > SEQ_MAX) {
            return Err(DecodeError { offset: 0 });
        }
        if life == ctx.life && last > self.vector.seq(life) {
            ctx.request_life(NewLife::Restored, 0);
            return Ok(());
        }
        let mut duplicates = 0;
        for (seq, bytes) in (first..).zip(frame.ops) {
            if seq <= self.vector.seq(life) || life <= self.vector.floor() || self.gateways.holds(&life, &seq) {
                duplicates += 1;
                continue;
            }
            let (op, bytes) = (decode_op(&bytes, life)?, Bytes::from(bytes.into_vec()));
            if seq == self.vector.seq(life) + 1 && self.apply_next(ctx, life, &op, Some(from)) {
                self.record(ctx, life, seq, bytes);
            } else {
                self.hold(ctx, life, seq, Arc::new((op, bytes)));
            }
        }
        if duplicates > 0 {
            ctx.note(Note::Duplicate { ops: duplicates });
        }
        self.drain(ctx, life, Some(from));
        if last > self.vector.seq(life) && life > self.vector.floor() {
            self.gateways.claim(ctx.now, from, &life, last);
        }
        for bytes in frame.feeds {
            self.on_feed_op(ctx, from, Bytes::from(bytes.into_vec()))?;
        }
        Ok(())
    }

    fn hold(&mut self, ctx: &mut Context, life: LifeId, seq: u64, op: Held<Op>) {
        let bytes = op.1.len();
        let dropped = self.gateways.hold(ctx.now, &life, seq, op, bytes, ctx.sizes.held_bytes);
        if dropped > 0 {
            ctx.note(Note::HeldOpsDropped { ops: dropped });
        }
    }

    /// Applies held ops that follow the applied ones.
    pub(crate) fn drain(&mut self, ctx: &mut Context, life: LifeId, sender: Option<LifeId>) {
        loop {
            let head = self.vector.seq(life);
            let Some((seq, op)) = self.gateways.next_held(&life, Some(&head)) else { return };
            if seq != head + 1 || !self.apply_next(ctx, life, &op.0, sender) {
                return;
            }
            self.record(ctx, life, seq, op.1.clone());
            self.gateways.release(&life, &seq);
        }
    }

    /// Applies the next op of a log, which the caller then records. Returns `false` if it has to wait for the clock or for chain content.
    fn apply_next(&mut self, ctx: &mut Context, life: LifeId, op: &Op, sender: Option<LifeId>) -> bool {
        if ctx.is_future(op.stamp()) && !planted(Plant::HeldCounted) {
            return false;
        }
        if let Err(ApplyError::Unresolved(tip)) = self.apply(op) {
            self.request_content(ctx, life, tip, sender);
            return false;
        }
        self.unresolved.remove(&life);
        self.observe_stamp(op.stamp());
        ctx.note(Note::Applied { delay_ms: ctx.wall.0.saturating_sub(op.stamp().hlc.ms()) });
        true
    }

    /// Returns whether the next op of some log waits for the local clock.
    pub(crate) fn waits_for_clock(&self, ctx: &Context) -> bool {
        let mut next = self.gateways.with_held().into_iter().map(|life| (life, self.vector.seq(life) + 1));
        next.any(|(life, seq)| self.gateways.held(&life, &seq).is_some_and(|op| ctx.is_future(op.0.stamp())))
    }

    /// Applies held ops that the clock or new chain content has released.
    pub(crate) fn drain_all(&mut self, ctx: &mut Context) {
        for life in self.gateways.with_held() {
            self.drain(ctx, life, None);
        }
    }

    /// Moves a log to the position of merged state (the end of a repair session).
    pub(crate) fn jump(&mut self, ctx: &mut Context, life: LifeId, seq: u64) {
        let is_ahead = seq > self.vector.seq(life) || planted(Plant::VectorJumpsBack);
        if life == ctx.life || life <= self.vector.floor() || !is_ahead {
            return;
        }
        self.gateways.jump(&life);
        self.vector.advance(life, seq);
        self.gateways.advanced(&life, Some(&seq), ctx.now);
        self.unresolved.remove(&life);
        let cut = self.vector.cut(ctx.sizes.lives);
        self.remove_lives(ctx, &cut);
    }

    /// Discards what is too old or does not fit.
    pub(crate) fn trim(&mut self, ctx: &Context) {
        let (bytes, age_ms) = (ctx.sizes.log_bytes, ctx.sizes.log_age_ms);
        self.gateways.trim(ctx.now, bytes, age_ms);
        self.feeds.trim(ctx.now, bytes.min(crate::limits::FEED_LOG_BYTES_MAX), age_ms);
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
    pub(crate) fn forget_peer(&mut self, peer: LifeId) {
        self.close_push(peer);
        self.content.close(peer);
        self.gateways.forget_peer(peer);
        self.feeds.forget_peer(peer);
    }

    /// Starts a new own log. The replica and the logs of others stay, unless `is_discarded`.
    pub(crate) fn begin_life(&mut self, ctx: &mut Context, is_discarded: bool) {
        let queued = self.push.clear();
        self.release_all(queued);
        self.content = ContentRecord::default();
        if is_discarded {
            // References to chains that are not released would keep them in the store and in the read index.
            self.staged.drain(..).for_each(|(_, end)| self.replica.release(end));
            self.replica.clear();
            self.emit_changes(ctx);
            let replica = std::mem::take(&mut self.replica);
            *self = Self { replica, loses_placements: self.loses_placements, ..Self::default() };
        }
    }
}
