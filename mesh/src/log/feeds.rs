//! Ops of worker feeds: applying, holding and retaining them.
//!
//! A feed op is a pure function of the engine's events (P3), so it does not matter which gateway publishes or forwards it.
//! Feeds never make a replica dirty: a state is reached op by op or adopted as a whole, and its vector entry is its own key.
//!
//! Not here: the choice of the publisher (`events`), the state (`covey_crdt::stored`).

use std::sync::Arc;

use bytes::Bytes;
use covey_crdt::codec::{DecodeError, decode_stored, encode_stored};
use covey_crdt::id::{ReplicaId, WorkerId};
use covey_crdt::lattice::Merged;
use covey_crdt::replica::Replica;
use covey_crdt::stored::{FeedGap, Generation, StoredKey, StoredOp};

use super::Logs;
use super::entries::Retained;
use crate::context::Context;
use crate::observe::mesh_event::MeshEvent;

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
    pub(super) fn on_feed_op(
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
        // After a restart, each peer reports all feeds. Nearly all are known, which the vector shows with fewer cache misses.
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

/// Returns a test of whether a state of a worker's feed is newer than the replicated one.
pub(super) fn is_newer_feed(replica: &Replica, worker: &WorkerId) -> impl Fn(&StoredKey) -> bool {
    let (state, record) = (replica.feed(worker), replica.record(worker));
    move |key| {
        state.is_none_or(|state| state.key < *key)
            && record.is_none_or(|record| record.incarnation <= key.incarnation)
    }
}
