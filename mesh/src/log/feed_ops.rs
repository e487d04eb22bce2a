//! Applies, holds and retains the ops of KV event feeds.
//!
//! A feed op is a pure function of the engine's events (P3), so it does not matter which gateway publishes or forwards
//! it. A feed's state is either built op by op or installed as a whole, and always includes its key. The version vector
//! therefore describes feeds exactly at all times.

use std::sync::Arc;

use bytes::Bytes;
use covey_crdt::codec::{DecodeError, decode_stored, encode_stored};
use covey_crdt::id::{ReplicaId, WorkerId};
use covey_crdt::lattice::Merged;
use covey_crdt::stored::{FeedGap, StoredKey, StoredOp};

use super::entries::Retained;
use super::{FeedConflict, HeldFeedOp, Logs, ahead_of_replica, feed_head, saturating_u32};
use crate::context::Context;
use crate::mesh_event::MeshEvent;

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
        feed_head(&self.replica, worker)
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
    pub(super) fn on_feed_op(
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
