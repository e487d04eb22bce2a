//! The replica, the vector that describes it, and the logs of ops that lead to it.
//!
//! Ops are applied strictly in the order of their log. An op waits while its timestamp is ahead of the local clock or
//! its chain content is missing. The vector counts applied ops only (rule b).
//!
//! Submodules have the log type ([`entries`]), the queue of new ops ([`push`]), and the record of the chain content
//! that each peer has ([`content`]). Upholds I1, I4, I9.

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
use covey_crdt::hash::PathId;
use covey_crdt::id::{ReplicaId, WorkerId};
use covey_crdt::lattice::Merged;
use covey_crdt::mutant;
use covey_crdt::op::Op;
use covey_crdt::replica::{ApplyError, Replica};
use covey_crdt::stored::{FeedGap, Generation, StoredKey, StoredOp};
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
    CONTENT_REQUEST_MAX, PULL_BYTES_MAX, PULL_LOGS_MAX, RETRY_MS, SEQ_MAX, STAGED_MAX, STAGED_MS,
};
use crate::observe::mesh_event::MeshEvent;
use crate::output::{NewReplicaId, Output};
use crate::version_vector::{VersionVector, decode_replica_ids, encode_replica_ids};
use crate::wire::{Content, ContentRequest, FeedRow, Message, Ops, Pull, Row, Trimmed, rows};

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
    unresolved: BTreeMap<ReplicaId, AwaitedContent>,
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

    /// Returns whether the node can publish ops now. If all replica IDs in a full vector are newer, the node requests a
    /// new replica ID: the vector would not count the ops of this one (P14).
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

    /// Applies the next op of a log, which the caller then records. Returns `false` if it has to wait for the clock or
    /// for chain content.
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

/// Ops of worker feeds: applying, holding and retaining them.
///
/// A feed op is a pure function of the engine's events (P3), so it does not matter which gateway publishes or forwards
/// it. Feeds never make a replica dirty: a state is reached op by op or adopted as a whole, and its vector entry is its
/// own key.
impl Logs {
    /// Updates the vector entries of feeds that changed. Called after every change of the replica.
    pub(crate) fn sync_feeds(&mut self) {
        while let Some((worker, state)) = self.replica.next_changed_feed() {
            self.vector.set_feed(&worker, state);
        }
    }

    /// Applies an op that the local subscriber created, and schedules its push.
    pub(crate) fn publish_feed_op(
        &mut self,
        ctx: &mut Context,
        op: &StoredOp,
    ) -> Result<Merged, FeedGap> {
        let bytes = Bytes::from(encode_stored(op));
        let merged = self.apply_feed_op(ctx, op, bytes.clone())?;
        if merged == Merged::Changed {
            self.push.add(ctx.now, None, bytes, None);
        }
        Ok(merged)
    }

    fn apply_feed_op(
        &mut self,
        ctx: &mut Context,
        op: &StoredOp,
        bytes: Bytes,
    ) -> Result<Merged, FeedGap> {
        let before = self.replica.feed(&op.worker).map(|state| state.key.clone());
        let merged = self.replica.apply_feed(op)?;
        self.sync_feeds();
        if merged == Merged::Changed {
            if op.begins {
                self.feeds.jump(&op.worker);
                if op.key.generation != Generation::default() {
                    ctx.record_event(MeshEvent::Generation {
                        worker: op.worker.clone(),
                    });
                }
            }
            self.ops_applied += 1;
            let op_at = Retained {
                position: op.key.clone(),
                bytes,
                starts: op.begins,
                at: ctx.now,
            };
            self.feeds.retain(&op.worker, before, op_at);
        }
        Ok(merged)
    }

    /// Handles a feed op from a peer.
    fn on_feed_op(
        &mut self,
        ctx: &mut Context,
        from: ReplicaId,
        bytes: Bytes,
    ) -> Result<(), DecodeError> {
        let op = decode_stored(&bytes)?;
        if self
            .replica
            .feed(&op.worker)
            .is_some_and(|state| op.key <= state.key)
        {
            if self.is_replicated(&op, &bytes) == Some(false) {
                self.conflicts
                    .push_back((op.worker.clone(), op.key.clone(), from));
            }
            ctx.record_event(MeshEvent::Duplicate { ops: 1 });
            return Ok(());
        }
        if let Err(FeedGap) = self.receive_feed_op(ctx, &op, bytes.clone()) {
            self.feeds.claim(ctx.now, from, &op.worker, op.key.clone());
            let (worker, key) = (op.worker.clone(), op.key.clone());
            let (held, size) = (Arc::new((op, bytes.clone())), bytes.len());
            let dropped = self
                .feeds
                .hold(ctx.now, &worker, key, held, size, ctx.sizes.held_bytes);
            if dropped > 0 {
                ctx.record_event(MeshEvent::HeldOpsDropped { ops: dropped });
            }
        }
        Ok(())
    }

    fn receive_feed_op(
        &mut self,
        ctx: &mut Context,
        op: &StoredOp,
        bytes: Bytes,
    ) -> Result<(), FeedGap> {
        if self.apply_feed_op(ctx, op, bytes)? == Merged::Changed {
            ctx.record_event(MeshEvent::FeedApplied {
                hashes: u32::try_from(op.blocks()).unwrap_or(u32::MAX),
            });
            self.drain_feed(ctx, &op.worker);
        }
        Ok(())
    }

    /// Applies held ops that follow the state.
    fn drain_feed(&mut self, ctx: &mut Context, worker: &WorkerId) {
        loop {
            let head = self.replica.feed(worker).map(|state| state.key.clone());
            let Some((key, op)) = self.feeds.next_held(worker, head.as_ref()) else {
                return;
            };
            let Ok(merged) = self.apply_feed_op(ctx, &op.0, op.1.clone()) else {
                return;
            };
            self.feeds.release(worker, &key);
            if merged == Merged::Changed {
                ctx.record_event(MeshEvent::FeedApplied {
                    hashes: u32::try_from(op.0.blocks()).unwrap_or(u32::MAX),
                });
            }
        }
    }

    /// Returns whether `op` is the replicated op at its position; `None` if that one is not retained.
    pub(crate) fn is_replicated(&self, op: &StoredOp, bytes: &[u8]) -> Option<bool> {
        self.feeds
            .at(&op.worker, &op.key)
            .map(|known| known.bytes == bytes)
    }

    /// Handles the position that a peer reports for a feed, with the low 64 bits of its digest.
    pub(crate) fn on_feed_position(
        &mut self,
        ctx: &Context,
        from: ReplicaId,
        worker: &WorkerId,
        key: StoredKey,
        digest: u64,
    ) {
        // After a restart, each peer reports all feeds. Nearly all are known, which the vector shows with fewer cache
        // misses.
        let is_known = |(own, own_digest): &(StoredKey, u64)| {
            key < *own || (key == *own && digest == *own_digest)
        };
        if self.vector.feed(worker).is_some_and(is_known) {
            return self.feeds.forget_claim(from, worker);
        }
        if is_newer_feed(&self.replica, worker)(&key) {
            return self.feeds.claim(ctx.now, from, worker, key);
        }
        self.feeds.forget_claim(from, worker);
        if self.feed_digest(worker) != digest
            && self
                .replica
                .feed(worker)
                .is_some_and(|state| state.key == key)
        {
            self.conflicts.push_back((worker.clone(), key, from));
        }
    }

    /// Returns the low 64 bits of the digest of a feed, and 0 if there is none.
    pub(crate) fn feed_digest(&self, worker: &WorkerId) -> u64 {
        self.replica
            .feed(worker)
            .map_or(0, |state| state.digest().0 as u64)
    }

    /// Adopts the complete state of a feed, which `op` begins.
    pub(crate) fn install_feed(&mut self, ctx: &mut Context, op: &StoredOp) -> Merged {
        let worker = &op.worker;
        let merged = self.replica.install_feed(op);
        self.sync_feeds();
        if merged == Merged::Changed {
            self.feeds.jump(worker);
            let key = self.replica.feed(worker).map(|state| state.key.clone());
            self.feeds.advanced(worker, key.as_ref(), ctx.now);
            self.drain_feed(ctx, worker);
        }
        merged
    }
}

/// Logs that a peer does not retain as far back as requested.
#[derive(Clone, Debug, Default)]
pub(crate) struct NotRetained {
    pub(crate) replica_ids: Vec<ReplicaId>,
    pub(crate) feeds: Vec<WorkerId>,
}

/// Logs to request from one peer: replica IDs with their last applied op, and feeds.
type Requested = (Vec<(ReplicaId, u64)>, Vec<FeedRow>);

/// Filling gaps: requesting ops that peers have and this node does not, and replying to such requests.
///
/// Gaps result from links that went down, from blocked peers, and from gateways that cannot reach each other directly.
///
/// Claims of peers are verified by use: if a peer does not deliver the ops that it counts, the next
/// peer is asked. If no peer retains them, a repair session (ops of gateways) or a transfer (ops of
/// feeds) follows.
impl Logs {
    /// Requests missing ops. `is_fetched` returns whether the complete state of a feed is being fetched.
    pub(crate) fn pull(
        &mut self,
        ctx: &mut Context,
        retry_ms: u64,
        is_fetched: impl Fn(&WorkerId) -> bool,
    ) {
        let mut pulls: BTreeMap<ReplicaId, Requested> = BTreeMap::new();
        for replica_id in self.gateways.due(ctx.now, retry_ms) {
            let head = self.vector.seq(replica_id);
            // An op that waits for the clock or for content is here already.
            if self.gateways.holds(&replica_id, &(head + 1)) {
                continue;
            }
            let having: Vec<_> = self
                .gateways
                .claims(&replica_id)
                .map(|(peer, _)| peer)
                .collect();
            let peer = if having.contains(&replica_id) {
                Some(replica_id)
            } else {
                ctx.pick(&having)
            };
            let rows = peer.map(|peer| &mut pulls.entry(peer).or_default().0);
            if let Some(rows) = rows.filter(|rows| rows.len() < PULL_LOGS_MAX) {
                rows.push((replica_id, head));
                self.gateways.pulled(ctx.now, &replica_id);
            }
        }
        for worker in self.feeds.due(ctx.now, retry_ms) {
            let having = self.valid_claims(&worker);
            let rows = ctx
                .pick(&having)
                .map(|peer| &mut pulls.entry(peer).or_default().1);
            if let Some(rows) =
                rows.filter(|rows| rows.len() < PULL_LOGS_MAX && !is_fetched(&worker))
            {
                let key = self.replica.feed(&worker).map(|state| &state.key);
                rows.push(FeedRow::new(&worker, key, 0));
                self.feeds.pulled(ctx.now, &worker);
            }
        }
        for (peer, (replica_ids, feeds)) in pulls {
            if !replica_ids.is_empty() || !feeds.is_empty() {
                ctx.record_event(MeshEvent::Pulled {
                    logs: u32::try_from(replica_ids.len() + feeds.len()).unwrap_or(u32::MAX),
                });
                let replica_ids = ByteBuf::from(encode_replica_ids(replica_ids));
                ctx.send(
                    peer,
                    Class::Control,
                    &Message::Pull(Pull { replica_ids, feeds }),
                );
            }
        }
    }

    /// Discards claims that are obsolete because the worker has a new incarnation. Returns the peers of the others.
    fn valid_claims(&mut self, worker: &WorkerId) -> Vec<ReplicaId> {
        let (mut valid, mut obsolete) = (Vec::new(), Vec::new());
        let is_newer = is_newer_feed(&self.replica, worker);
        for (peer, key) in self.feeds.claims(worker) {
            if is_newer(key) {
                &mut valid
            } else {
                &mut obsolete
            }
            .push(peer);
        }
        for peer in obsolete {
            self.feeds.forget_claim(peer, worker);
        }
        valid
    }

    /// Replies to a pull with the ops that follow, up to a limit. Returns `false` if the request is invalid.
    pub(crate) fn on_pull(&mut self, ctx: &mut Context, from: ReplicaId, pull: &Pull) -> bool {
        let feeds: Option<Vec<_>> = pull.feeds.iter().map(FeedRow::read).collect();
        let (Some(replica_ids), Some(feeds)) = (decode_replica_ids(&pull.replica_ids), feeds)
        else {
            return false;
        };
        let mut trimmed = Trimmed::default();
        let (mut left, mut gone) = (PULL_BYTES_MAX, Vec::new());
        for (replica_id, head) in replica_ids {
            let seq = self.vector.seq(replica_id);
            if seq <= head {
                continue;
            }
            match self
                .gateways
                .after(&replica_id, Some(&head))
                .map(|ops| batch(ops, left))
            {
                Some(ops) => {
                    left = left.saturating_sub(self.send_pulled(
                        ctx,
                        from,
                        replica_id,
                        head + 1,
                        ops,
                        left,
                    ))
                }
                None if mutant::is_active("trimmed-unsaid") => {}
                None => gone.push((replica_id, seq)),
            }
        }
        for (worker, after) in feeds {
            let Some(key) = self.replica.feed(&worker).map(|state| state.key.clone()) else {
                // The feed was removed with its worker. Exchanges do not report this, so the peer would ask without
                // end.
                trimmed.feeds.push(FeedRow::new(&worker, None, 0));
                continue;
            };
            if after.as_ref().is_some_and(|after| *after >= key) {
                continue;
            }
            match self
                .feeds
                .after(&worker, after.as_ref())
                .map(|ops| batch(ops, left))
            {
                Some(ops) => left = left.saturating_sub(self.send_pulled_feed(ctx, from, ops)),
                None => trimmed.feeds.push(FeedRow::new(&worker, Some(&key), 0)),
            }
        }
        if !gone.is_empty() || !trimmed.feeds.is_empty() {
            trimmed.replica_ids = ByteBuf::from(encode_replica_ids(gone));
            ctx.send(from, Class::Control, &Message::Trimmed(trimmed));
        }
        true
    }

    /// Sends ops of one log with the chain content that the peer needs, up to about `bytes_max`. Returns the number of
    /// bytes.
    fn send_pulled(
        &mut self,
        ctx: &mut Context,
        to: ReplicaId,
        replica_id: ReplicaId,
        first: u64,
        ops: Vec<ByteBuf>,
        bytes_max: usize,
    ) -> usize {
        self.emit_changes(ctx);
        let peer = self.content.set_of(&[to]);
        let (mut next, mut spent) = (first, 0);
        let mut rest = ops.into_iter().peekable();
        while spent < bytes_max && rest.peek().is_some() {
            let (mut frame, mut ends, mut bytes) = (
                Ops {
                    replica_id: replica_id.into(),
                    first: next,
                    ..Ops::default()
                },
                Vec::new(),
                0,
            );
            while bytes < ctx.sizes.frame_bytes
                && let Some(op) = rest.next()
            {
                bytes += op.len();
                if let Some(end) = self.chain_of(replica_id, &op) {
                    // Content counts, too. Otherwise a frame could need more of it than a pull delivers, and no op
                    // would ever follow.
                    let known = |run| self.content.depth(run, Class::Control, peer);
                    bytes += 8
                        * (end.depth - self.replica.chains().last_known(end, &known).depth)
                            as usize;
                    ends.push(end);
                }
                frame.ops.push(op);
            }
            next += frame.ops.len() as u64;
            // Content of a long chain takes several frames.
            loop {
                let (reached, encoded) = self.send_ops(ctx, peer, Class::Control, &frame, &ends);
                spent += encoded;
                if reached == peer || encoded == 0 {
                    break;
                }
                if spent >= bytes_max {
                    return spent;
                }
            }
        }
        spent
    }

    /// Returns the chain of a retained op. If it was evicted, the op is sent without it. A peer that needs the chain
    /// then starts a repair session.
    fn chain_of(&self, replica_id: ReplicaId, op: &[u8]) -> Option<BlockRef> {
        self.replica
            .chains()
            .resolve(decode_op(op, replica_id).ok()?.tip()?)
    }

    fn send_pulled_feed(&mut self, ctx: &mut Context, to: ReplicaId, ops: Vec<ByteBuf>) -> usize {
        let mut spent = 0;
        let mut rest = ops.into_iter().peekable();
        while rest.peek().is_some() {
            let (mut frame, mut bytes) = (
                Ops {
                    replica_id: ctx.replica_id.into(),
                    ..Ops::default()
                },
                0,
            );
            while bytes < ctx.sizes.frame_bytes
                && let Some(op) = rest.next()
            {
                bytes += op.len();
                frame.feeds.push(op);
            }
            spent += bytes;
            ctx.send(to, Class::Control, &Message::Ops(Box::new(frame)));
        }
        spent
    }

    /// Handles the reply that ops are no longer retained. Returns the logs that need another way of repair, or `None`
    /// if the message is invalid.
    pub(crate) fn on_trimmed(&mut self, from: ReplicaId, trimmed: &Trimmed) -> Option<NotRetained> {
        let replica_ids = decode_replica_ids(&trimmed.replica_ids)?;
        let feeds: Vec<(WorkerId, Option<StoredKey>)> = trimmed
            .feeds
            .iter()
            .map(FeedRow::read)
            .collect::<Option<_>>()?;
        for (worker, _) in feeds.iter().filter(|(_, key)| key.is_none()) {
            self.feeds.forget_claim(from, worker);
        }
        let replica_ids = replica_ids
            .into_iter()
            .filter(|(replica_id, seq)| *seq > self.vector.seq(*replica_id))
            .map(|(replica_id, _)| replica_id);
        let feeds = feeds
            .into_iter()
            .filter(|(worker, _)| self.feeds.claimed(from, worker).is_some());
        Some(NotRetained {
            replica_ids: replica_ids.collect(),
            feeds: feeds.map(|(worker, _)| worker).collect(),
        })
    }
}

/// Chain content that the next op of a log needs.
#[derive(Clone, Copy, Debug)]
struct AwaitedContent {
    tip: Tip,
    /// Whether a request is open. Each reply leads to a new request until the chain is complete.
    is_requested: bool,
    requested_at: MonoTime,
    /// Whether a reply continued content that is missing here, so the peer's record of sent content is wrong.
    has_gap: bool,
}

/// Chain content: receiving it, requesting what is missing, and adding it to frames.
///
/// Content is added to a frame only for peers that do not have it, in bounded amounts: a long chain takes several
/// frames, and the op follows with the last one.
impl Logs {
    /// Stores the content of a frame until its ops arrive. Returns whether it continues content that is missing here.
    fn learn(
        &mut self,
        ctx: &mut Context,
        from: ReplicaId,
        content: &Content,
    ) -> Result<bool, DecodeError> {
        if content.chunks.is_empty() {
            return Ok(false);
        }
        let mut has_gap = false;
        let chunks = decode_chunks(&content.chunks)?;
        self.emit_changes(ctx);
        self.content
            .received_frame(from, content.class, content.serial);
        let peer = self.content.set_of(&[from]);
        for chunk in &chunks {
            let learned = self.replica.learn(chunk);
            has_gap |= learned == Ok(None);
            let Ok(Some(end)) = learned else { continue };
            let runs = self
                .replica
                .chains()
                .ascend(end)
                .take_while(|at| at.depth > chunk.base.depth);
            runs.for_each(|at| self.content.received(at, peer));
            self.staged.push_back((ctx.now, end));
            if self.staged.len() > STAGED_MAX
                && let Some((_, oldest)) = self.staged.pop_front()
            {
                self.replica.release(oldest);
            }
        }
        Ok(has_gap)
    }

    /// Releases content if its op did not follow. While a chain is requested, its first parts stay until the last one
    /// arrives.
    fn trim_staged(&mut self, now: MonoTime) {
        if !self.unresolved.is_empty() {
            return;
        }
        while self
            .staged
            .front()
            .is_some_and(|(at, _)| now.since_ms(*at) >= STAGED_MS)
        {
            if let Some((_, end)) = self.staged.pop_front() {
                self.replica.release(end);
            }
        }
    }

    /// Handles a frame that contains only chain content. Returns whether the sender does not have a requested chain.
    pub(crate) fn on_content(
        &mut self,
        ctx: &mut Context,
        from: ReplicaId,
        content: &Content,
    ) -> Result<bool, DecodeError> {
        let has_gap = self.learn(ctx, from, content)?;
        let tips = |bytes: &[u8]| read_tips(bytes).ok_or(DecodeError { offset: 0 });
        let (requested, unknown) = (tips(&content.requested)?, tips(&content.unknown)?);
        // The rest of a chain is requested at once. Without progress, maintenance sends the request to another peer.
        if !content.chunks.is_empty() {
            let answered = self
                .unresolved
                .values_mut()
                .filter(|missing| requested.contains(&missing.tip));
            answered.for_each(|missing| (missing.is_requested, missing.has_gap) = (false, has_gap));
        }
        for replica_id in self.unresolved.keys().copied().collect::<Vec<_>>() {
            self.drain(ctx, replica_id, Some(from));
        }
        Ok(self
            .unresolved
            .values()
            .any(|missing| unknown.contains(&missing.tip)))
    }

    /// Requests the chain of the next op of `replica_id` from the peer that sent the op.
    fn request_content(
        &mut self,
        ctx: &mut Context,
        replica_id: ReplicaId,
        tip: Tip,
        from: Option<ReplicaId>,
    ) {
        let open = self
            .unresolved
            .get(&replica_id)
            .filter(|missing| missing.tip == tip);
        if open.is_some_and(|missing| missing.is_requested) {
            return;
        }
        let has_gap = open.is_some_and(|missing| missing.has_gap);
        // Logs that wait for the same chain share a request. Otherwise each reply would lead to several requests.
        let is_open = self
            .unresolved
            .values()
            .any(|missing| missing.tip == tip && missing.is_requested);
        // Without a sender, maintenance selects a peer.
        let requested_at = if from.is_some() {
            ctx.now
        } else {
            MonoTime::default()
        };
        let missing = AwaitedContent {
            tip,
            is_requested: from.is_some(),
            requested_at,
            has_gap,
        };
        self.unresolved.insert(replica_id, missing);
        if let Some(from) = from.filter(|_| !is_open) {
            send_request(ctx, from, tip, has_gap);
        }
    }

    /// Repeats requests without a reply, each to a random peer.
    pub(crate) fn repeat_content_requests(&mut self, ctx: &mut Context, peers: &[ReplicaId]) {
        for missing in self.unresolved.values_mut() {
            if ctx.now.since_ms(missing.requested_at) >= RETRY_MS
                && let Some(peer) = ctx.pick(peers)
            {
                (missing.is_requested, missing.requested_at) = (true, ctx.now);
                send_request(ctx, peer, missing.tip, missing.has_gap);
            }
        }
    }

    /// Replies to a request for chain content.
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
        let peer = self.content.set_of(&[from]);
        let (mut ends, mut unknown) = (Vec::new(), Vec::new());
        for tip in tips {
            match self.replica.chains().resolve(tip) {
                Some(end) => {
                    // The record is wrong about this chain if the peer has all of it by the record, or reports a gap.
                    if request.resend
                        || self.content.depth(end.run, Class::Control, peer) >= end.depth
                    {
                        self.replica
                            .chains()
                            .ascend(end)
                            .for_each(|at| self.content.retract(from, at.run));
                    }
                    ends.push(end);
                }
                None => write_tip(&mut unknown, tip),
            }
        }
        let (mut content, _) = self.gather(peer, Class::Control, &ends, ctx.sizes.frame_bytes);
        (content.requested, content.unknown) = (request.tips.clone(), ByteBuf::from(unknown));
        ctx.send(from, Class::Control, &Message::Content(content));
        true
    }

    /// Splits a set of peers so that within a group, all need the same content.
    fn partition(&self, peers: PeerSet, class: Class, ends: &[BlockRef]) -> Vec<PeerSet> {
        let mut groups = vec![peers];
        let mut split = |set: PeerSet| {
            if groups
                .iter()
                .any(|&group| !(group & set).is_empty() && !(group - set).is_empty())
            {
                groups = groups
                    .iter()
                    .flat_map(|&group| [group & set, group - set])
                    .filter(|group| !group.is_empty())
                    .collect();
            }
        };
        for end in ends {
            // `rest`: the peers that do not have the chain up to the depth `last`.
            let (mut rest, mut last) = (peers, end.depth);
            for at in self.replica.chains().ascend(*end) {
                for (depth, having) in self.content.parts(at.run, class) {
                    if depth.min(at.depth) < last {
                        split(rest);
                    }
                    (rest, last) = (rest - having, depth.min(at.depth));
                }
                if rest.is_empty() {
                    break;
                }
            }
            split(rest);
        }
        groups
    }

    /// Collects content of these chains that the peers need, up to about `bytes_max` (at least one chunk). Returns
    /// whether the peers can resolve all chains afterwards.
    fn gather(
        &mut self,
        peers: PeerSet,
        class: Class,
        ends: &[BlockRef],
        bytes_max: usize,
    ) -> (Content, bool) {
        let (mut chunks, mut bytes, mut is_complete, mut serial) = (Vec::new(), 0, true, None);
        for end in ends {
            let known = |run| self.content.depth(run, class, peers);
            if bytes >= bytes_max && known(end.run) < end.depth {
                is_complete = false;
                break;
            }
            let missing =
                self.replica
                    .chains()
                    .missing(*end, &known, bytes_max.saturating_sub(bytes));
            for (at, chunk) in missing.chunks {
                let serial = *serial.get_or_insert_with(|| self.content.next_serial());
                self.content.sent(at, class, serial, peers);
                bytes += chunk.bytes();
                chunks.push(chunk);
            }
            if !missing.is_complete {
                is_complete = false;
                break;
            }
        }
        let Some(serial) = serial else {
            return (Content::default(), is_complete);
        };
        let chunks = ByteBuf::from(encode_chunks(&chunks));
        (
            Content {
                class: class as u8,
                serial,
                chunks,
                ..Content::default()
            },
            is_complete,
        )
    }

    /// Sends ops with the chain content that each peer needs. If the content does not fit, only content is sent.
    /// Returns the peers that received the ops, and the bytes that were encoded.
    fn send_ops(
        &mut self,
        ctx: &mut Context,
        to: PeerSet,
        class: Class,
        frame: &Ops,
        ends: &[BlockRef],
    ) -> (PeerSet, usize) {
        let (mut reached, mut encoded) = (PeerSet::default(), 0);
        for part in self.partition(to, class, ends) {
            let (content, is_complete) = self.gather(part, class, ends, ctx.sizes.frame_bytes);
            let message = if is_complete {
                reached |= part;
                Message::Ops(Box::new(Ops {
                    content,
                    ..frame.clone()
                }))
            } else {
                Message::Content(content)
            };
            let bytes = message.encode();
            encoded += bytes.len();
            for peer in self.content.peers(part).collect::<Vec<_>>() {
                ctx.send_frame(peer, class, bytes.clone());
            }
        }
        (reached, encoded)
    }

    /// Sends chain content that a repair reply needs. Returns its size.
    pub(crate) fn send_chunks(
        &mut self,
        ctx: &mut Context,
        to: ReplicaId,
        chunks: Vec<(BlockRef, ChainChunk)>,
    ) -> usize {
        let peer = self.content.set_of(&[to]);
        let (mut all, mut rest) = (0, chunks.into_iter().peekable());
        while rest.peek().is_some() {
            let serial = self.content.next_serial();
            let (mut frame, mut bytes) = (Vec::new(), 0);
            while bytes < ctx.sizes.frame_bytes
                && let Some((at, chunk)) = rest.next()
            {
                self.content.sent(at, Class::Repair, serial, peer);
                bytes += chunk.bytes();
                frame.push(chunk);
            }
            all += bytes;
            let chunks = ByteBuf::from(encode_chunks(&frame));
            let content = Content {
                class: Class::Repair as u8,
                serial,
                chunks,
                ..Content::default()
            };
            ctx.send(to, Class::Repair, &Message::Content(content));
        }
        all
    }
}

/// Returns a test of whether a state of a worker's feed is newer than the replicated one.
fn is_newer_feed(replica: &Replica, worker: &WorkerId) -> impl Fn(&StoredKey) -> bool {
    let (state, record) = (replica.feed(worker), replica.record(worker));
    move |key| {
        state.is_none_or(|state| state.key < *key)
            && record.is_none_or(|record| record.incarnation <= key.incarnation)
    }
}

/// Copies ops up to a number of bytes, at least one.
fn batch<'a, P: 'a>(ops: impl Iterator<Item = &'a Retained<P>>, bytes_max: usize) -> Vec<ByteBuf> {
    let mut spent = 0;
    let fits = |op: &&Retained<P>| {
        spent += op.bytes.len();
        spent - op.bytes.len() < bytes_max
    };
    ops.take_while(fits)
        .map(|op| ByteBuf::from(op.bytes.to_vec()))
        .collect()
}

fn send_request(ctx: &mut Context, to: ReplicaId, tip: Tip, resend: bool) {
    let mut tips = Vec::new();
    write_tip(&mut tips, tip);
    ctx.record_event(MeshEvent::ContentRequested);
    ctx.send(
        to,
        Class::Control,
        &Message::ContentRequest(ContentRequest {
            tips: ByteBuf::from(tips),
            resend,
        }),
    );
}

fn write_tip(bytes: &mut Vec<u8>, tip: Tip) {
    bytes.extend_from_slice(&tip.path.0.to_le_bytes());
    bytes.extend(
        [tip.depth, tip.tags.block, tip.tags.anchor]
            .into_iter()
            .flat_map(u32::to_le_bytes),
    );
}

fn read_tips(bytes: &[u8]) -> Option<Vec<Tip>> {
    let tips = rows::<{ Tip::BYTES }>(bytes, CONTENT_REQUEST_MAX)?.map(|row| {
        let mut row = Row(row);
        Tip {
            path: PathId(row.u128()),
            depth: row.u32(),
            tags: Tags {
                block: row.u32(),
                anchor: row.u32(),
            },
        }
    });
    Some(tips.collect())
}
