//! Pushes new ops and soft state (load, pending prompts and named registers) to all peers, after a short batching
//! delay.
//!
//! Each peer has a cursor into the queue of published ops. Peers with the same cursor get the same frame, which is
//! encoded only once. A peer that is blocked by backpressure later resumes from its cursor, and pulls any ops that have
//! dropped out of the queue in the meantime. Both the queue length and the bytes encoded per node input are bounded
//! (I9).
//!
//! Ops and soft state travel in the same frames. Routing a request changes both, so this halves the number of frames.
//!
//! An op may refer to a *chain*, the block hashes of a prompt. The queue pins these chains in the replica's chain
//! store, so that they can be sent to peers that lack them.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use covey_crdt::change::BlockRef;
use covey_crdt::id::ReplicaId;
use serde_bytes::ByteBuf;

use super::Logs;
use crate::class::Class;
use crate::context::Context;
use crate::input::MonoTime;
use crate::limits::{PENDING_BYTES_PER_FRAME, PUSH_BYTES_PER_TURN, PUSH_DELAY_MS, PUSH_QUEUE_MAX};
use crate::load::LocalLoads;
use crate::pending::PendingSets;
use crate::wire::Ops;

/// A published op that is waiting to be pushed.
#[derive(Clone, Debug)]
struct QueuedOp {
    /// The op's sequence number in this gateway's log, or `None` if the op belongs to a KV event feed.
    seq: Option<u64>,
    bytes: Bytes,
    /// The pinned chain that the op refers to, if any.
    chain: Option<BlockRef>,
}

/// What has been pushed to a peer so far.
#[derive(Clone, Debug)]
struct Cursor {
    /// The queue index of the next op to send.
    next_op: u64,
    loads_version: u64,
    registers_version: u64,
    /// The pending prompts that the peer has.
    pending: Arc<PendingSets>,
}

impl Cursor {
    fn is_same(&self, other: &Self) -> bool {
        self.next_op == other.next_op
            && self.loads_version == other.loads_version
            && self.registers_version == other.registers_version
            && self.pending.is_same(&other.pending)
    }
}

/// Peers that have the same cursor, and can therefore share a frame.
struct PeerGroup {
    cursor: Cursor,
    peers: Vec<ReplicaId>,
}

/// The published ops that have not been sent to every peer yet.
#[derive(Clone, Debug, Default)]
pub(super) struct PushQueue {
    queue: VecDeque<QueuedOp>,
    /// The index of the op at the front. Indices count every op ever queued, so trimming does not change them.
    start: u64,
    cursors: BTreeMap<ReplicaId, Cursor>,
    next_push_at: Option<MonoTime>,
}

impl PushQueue {
    /// Queues an op from this gateway's log, and takes over the pin on its chain.
    pub(super) fn add_gateway_op(
        &mut self,
        now: MonoTime,
        seq: u64,
        bytes: Bytes,
        chain: Option<BlockRef>,
    ) {
        self.queue.push_back(QueuedOp {
            seq: Some(seq),
            bytes,
            chain,
        });
        self.schedule(now.plus_ms(PUSH_DELAY_MS));
    }

    /// Queues an op from a feed that this gateway publishes.
    pub(super) fn add_feed_op(&mut self, now: MonoTime, bytes: Bytes) {
        self.queue.push_back(QueuedOp {
            seq: None,
            bytes,
            chain: None,
        });
        self.schedule(now.plus_ms(PUSH_DELAY_MS));
    }

    /// Ensures that a push happens no later than `deadline`.
    fn schedule(&mut self, deadline: MonoTime) {
        if self.next_push_at.is_none_or(|at| deadline < at) {
            self.next_push_at = Some(deadline);
        }
    }

    /// Returns the index that the next queued op will get.
    fn end(&self) -> u64 {
        self.start + self.queue.len() as u64
    }

    /// Removes the ops that were sent to every peer, and the oldest ops if the queue is still too long. Returns their
    /// chains, which the caller must release.
    fn trim(&mut self) -> Vec<BlockRef> {
        let end = self.end();
        let cursors = self.cursors.values().map(|cursor| cursor.next_op);
        let oldest_needed = cursors.min().unwrap_or(end);
        let oldest_allowed = end.saturating_sub(PUSH_QUEUE_MAX as u64);

        let new_start = oldest_needed.max(oldest_allowed).clamp(self.start, end);
        let removed = self.queue.drain(..(new_start - self.start) as usize);
        self.start = new_start;
        removed.filter_map(|op| op.chain).collect()
    }

    /// Removes all ops and cursors. Returns the pinned chains, which the caller must release.
    pub(super) fn clear(&mut self) -> Vec<BlockRef> {
        std::mem::take(self)
            .queue
            .into_iter()
            .filter_map(|op| op.chain)
            .collect()
    }

    /// Finds the peers that are not up to date, and groups them by cursor. The group that is furthest behind comes
    /// first.
    fn lagging_groups(&self, peers: &[ReplicaId], loads: &LocalLoads) -> Vec<PeerGroup> {
        let up_to_date = Cursor {
            next_op: self.end(),
            loads_version: loads.version(),
            registers_version: loads.named_registers.version(),
            pending: Arc::clone(loads.pending()),
        };

        let mut groups: Vec<PeerGroup> = Vec::new();
        for &peer in peers {
            let Some(cursor) = self.cursors.get(&peer) else {
                continue;
            };
            if cursor.is_same(&up_to_date) {
                continue;
            }

            // Skip the ops that have dropped out of the queue. The peer will pull them.
            let mut cursor = cursor.clone();
            cursor.next_op = cursor.next_op.max(self.start);

            let existing = groups
                .iter_mut()
                .find(|group| group.cursor.is_same(&cursor));
            match existing {
                Some(group) => group.peers.push(peer),
                None => groups.push(PeerGroup {
                    cursor,
                    peers: vec![peer],
                }),
            }
        }

        groups.sort_by_key(|group| (group.cursor.next_op, group.cursor.loads_version));
        groups
    }

    /// Builds a frame with up to about `bytes_max` bytes of ops, starting at index `first_op`. Also returns the chains
    /// that those ops refer to.
    fn build_frame(
        &self,
        writer: ReplicaId,
        first_op: u64,
        bytes_max: usize,
    ) -> (Ops, Vec<BlockRef>) {
        debug_assert!(first_op >= self.start);

        let mut frame = Ops {
            replica_id: writer.into(),
            ..Ops::default()
        };
        let mut chains = Vec::new();
        let mut bytes = 0;

        let already_sent = usize::try_from(first_op - self.start).unwrap_or(usize::MAX);
        for op in self.queue.iter().skip(already_sent) {
            if bytes >= bytes_max {
                break;
            }
            bytes += op.bytes.len();
            chains.extend(op.chain);

            let encoded = ByteBuf::from(op.bytes.to_vec());
            match op.seq {
                Some(seq) => {
                    // Gateway ops are consecutive, so the frame only needs the first sequence number.
                    if frame.ops.is_empty() {
                        frame.first = seq;
                    }
                    frame.ops.push(encoded);
                }
                None => frame.feeds.push(encoded),
            }
        }
        (frame, chains)
    }
}

impl Logs {
    /// Starts pushing to a peer, if not already doing so. The peer gets all soft state, but has to pull earlier ops.
    pub(crate) fn start_pushing_to(&mut self, now: MonoTime, peer: ReplicaId) {
        let next_op = self.push_queue.end();
        if let Entry::Vacant(entry) = self.push_queue.cursors.entry(peer) {
            entry.insert(Cursor {
                next_op,
                loads_version: 0,
                registers_version: 0,
                pending: Arc::default(),
            });
            self.schedule_push(now);
        }
    }

    pub(super) fn stop_pushing_to(&mut self, peer: ReplicaId) {
        self.push_queue.cursors.remove(&peer);
    }

    /// Schedules a push after the batching delay. Needed when soft state changes or a peer becomes writable.
    pub(crate) fn schedule_push(&mut self, now: MonoTime) {
        self.push_queue.schedule(now.plus_ms(PUSH_DELAY_MS));
    }

    pub(crate) const fn next_push_at(&self) -> Option<MonoTime> {
        self.push_queue.next_push_at
    }

    /// Sends frames until all of `peers` are up to date. After [`PUSH_BYTES_PER_TURN`], yields to other inputs and
    /// schedules another push for the rest.
    pub(crate) fn push(&mut self, ctx: &mut Context, peers: &[ReplicaId], loads: &LocalLoads) {
        self.push_queue.next_push_at = None;

        // Flushing the replica's changes also updates the record of which chains each peer has.
        self.emit_changes(ctx);

        let mut encoded_bytes = 0;
        loop {
            let groups = self.push_queue.lagging_groups(peers, loads);
            if groups.is_empty() {
                break;
            }

            for group in groups {
                if encoded_bytes >= PUSH_BYTES_PER_TURN {
                    self.push_queue.schedule(ctx.now);
                    return;
                }
                encoded_bytes += self.push_frame(ctx, &group, loads);
            }
        }

        let chains = self.push_queue.trim();
        self.release_chains(chains);
    }

    /// Sends a group its next frame and advances the peers' cursors. Returns the number of bytes encoded.
    fn push_frame(&mut self, ctx: &mut Context, group: &PeerGroup, loads: &LocalLoads) -> usize {
        let cursor = &group.cursor;
        let (mut frame, chains) =
            self.push_queue
                .build_frame(ctx.replica_id, cursor.next_op, ctx.sizes.frame_bytes);
        let next_op = cursor.next_op + (frame.ops.len() + frame.feeds.len()) as u64;

        let pending_bytes_max = PENDING_BYTES_PER_FRAME.min(ctx.sizes.frame_bytes);
        let (load_rows, loads_version) = loads.rows_since(cursor.loads_version);
        let (register_rows, registers_version) =
            loads.named_registers.rows_since(cursor.registers_version);
        let (pending_rows, pending) = cursor.pending.diff(loads.pending(), pending_bytes_max);
        frame.loads = load_rows;
        frame.registers = register_rows;
        frame.pending = pending_rows;

        let peers = self.content.peer_set(&group.peers);
        let outcome = self.send_ops(ctx, peers, Class::Push, &frame, &chains);

        // A peer that lacks more block hashes than fit in one frame was sent only hashes, so its cursor stays put.
        let next_cursor = Cursor {
            next_op,
            loads_version,
            registers_version,
            pending,
        };
        for peer in self.content.peers(outcome.ops_sent_to) {
            self.push_queue.cursors.insert(peer, next_cursor.clone());
        }
        outcome.encoded_bytes
    }
}
