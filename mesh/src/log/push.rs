//! Pushes new ops and soft state (load, pending prompts and named registers) to all peers, after a short batching
//! delay.
//!
//! Each peer has a cursor into the queue of published ops. Peers with the same cursor get the same frame, which is
//! encoded only once. A peer that is blocked by backpressure later resumes from its cursor, and pulls any ops that have
//! dropped out of the queue in the meantime. Both the queue size and the bytes encoded per node input are bounded
//! (I9).
//!
//! Ops and soft state travel in the same frames. Routing a request changes both, so this halves the number of frames.
//!
//! While a peer catches up on this gateway's log, it gets that log only by [pulling](super::pull). It could not apply
//! pushed ops yet, so they would only take bandwidth from the ops that it needs first.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use covey_crdt::id::ReplicaId;
use serde_bytes::ByteBuf;

use crate::class::Class;
use crate::context::Context;
use crate::limits::{
    PENDING_BYTES_PER_FRAME, PUSH_BYTES_PER_TURN, PUSH_DELAY, PUSH_QUEUE_BYTES_MAX,
};
use crate::soft_state::loads::LocalLoads;
use crate::soft_state::pending::PendingSets;
use crate::time::MonoTime;
use crate::wire::{Message, OpRow, Ops};

/// A published op that is waiting to be pushed.
#[derive(Clone, Debug)]
enum QueuedOp {
    /// A row of the op with sequence number `seq` in this gateway's log.
    Gateway { seq: u64, row: OpRow },
    /// An encoded op from a KV event feed.
    Feed(Bytes),
}

impl QueuedOp {
    fn bytes(&self) -> usize {
        match self {
            Self::Gateway { row, .. } => row.bytes(),
            Self::Feed(bytes) => bytes.len(),
        }
    }
}

/// What has been pushed to a peer so far.
#[derive(Clone, Debug)]
struct Cursor {
    /// The queue index of the next op to send.
    next_op: u64,
    /// Whether ops from this gateway's log are left out, because the peer is pulling that log.
    is_catching_up: bool,
    loads_version: u64,
    registers_version: u64,
    /// The pending prompts that the peer has.
    pending: Arc<PendingSets>,
}

impl Cursor {
    fn is_at_same_position(&self, other: &Self) -> bool {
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
pub(crate) struct PushQueue {
    queue: VecDeque<QueuedOp>,
    queued_bytes: usize,
    /// The index of the op at the front. Indices count every op ever queued, so trimming does not change them.
    start: u64,
    cursors: BTreeMap<ReplicaId, Cursor>,
    next_push_at: Option<MonoTime>,
}

impl PushQueue {
    /// Queues a row of the op with sequence number `seq` in this gateway's log.
    pub(super) fn add_gateway_row(&mut self, now: MonoTime, seq: u64, row: OpRow) {
        self.add(now, QueuedOp::Gateway { seq, row });
    }

    /// Queues an op from a feed that this gateway publishes.
    pub(super) fn add_feed_op(&mut self, now: MonoTime, bytes: Bytes) {
        self.add(now, QueuedOp::Feed(bytes));
    }

    fn add(&mut self, now: MonoTime, op: QueuedOp) {
        self.queued_bytes += op.bytes();
        self.queue.push_back(op);
        self.schedule(now + PUSH_DELAY);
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

    /// Removes the ops that were sent to every peer, and the oldest ops if the queue is still too large.
    fn trim(&mut self) {
        let cursors = self.cursors.values().map(|cursor| cursor.next_op);
        let oldest_needed = cursors.min().unwrap_or(self.end());

        while (self.start < oldest_needed || self.queued_bytes > PUSH_QUEUE_BYTES_MAX)
            && let Some(op) = self.queue.pop_front()
        {
            self.start += 1;
            self.queued_bytes -= op.bytes();
        }
    }

    /// Finds the peers that are not up to date, and groups them by cursor. The group that is furthest behind comes
    /// first.
    fn lagging_groups(&self, peers: &[ReplicaId], loads: &LocalLoads) -> Vec<PeerGroup> {
        let up_to_date = Cursor {
            next_op: self.end(),
            is_catching_up: false,
            loads_version: loads.version(),
            registers_version: loads.named_registers.version(),
            pending: Arc::clone(loads.pending()),
        };

        let mut groups: Vec<PeerGroup> = Vec::new();
        for &peer in peers {
            let Some(cursor) = self.cursors.get(&peer) else {
                continue;
            };
            if cursor.is_at_same_position(&up_to_date) {
                continue;
            }

            // Skip the ops that have dropped out of the queue. The peer will pull them.
            let mut cursor = cursor.clone();
            cursor.next_op = cursor.next_op.max(self.start);

            let existing = groups.iter_mut().find(|group| {
                group.cursor.is_at_same_position(&cursor)
                    && group.cursor.is_catching_up == cursor.is_catching_up
            });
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

    /// Builds a frame with up to about `bytes_max` bytes of the ops after `cursor`. Also returns the index of the first
    /// op that remains.
    fn build_frame(&self, writer: ReplicaId, cursor: &Cursor, bytes_max: usize) -> (Ops, u64) {
        debug_assert!(cursor.next_op >= self.start);

        let mut frame = Ops {
            replica_id: writer.into(),
            ..Ops::default()
        };
        let mut next_op = cursor.next_op;
        let mut bytes = 0;

        let already_sent = usize::try_from(next_op - self.start).unwrap_or(usize::MAX);
        for op in self.queue.iter().skip(already_sent) {
            if bytes >= bytes_max {
                break;
            }
            next_op += 1;

            match op {
                QueuedOp::Gateway { .. } if cursor.is_catching_up => continue,
                QueuedOp::Gateway { seq, row } => frame.add_row(*seq, row.clone()),
                QueuedOp::Feed(encoded) => frame.feeds.push(ByteBuf::from(encoded.to_vec())),
            }
            bytes += op.bytes();
        }
        (frame, next_op)
    }
}

/// Sending the queue to peers.
impl PushQueue {
    /// Starts pushing to a peer, if not already doing so. The peer gets all soft state, but has to pull earlier ops.
    pub(crate) fn start_pushing_to(&mut self, now: MonoTime, peer: ReplicaId) {
        let next_op = self.end();
        if let Entry::Vacant(entry) = self.cursors.entry(peer) {
            entry.insert(Cursor {
                next_op,
                is_catching_up: false,
                loads_version: 0,
                registers_version: 0,
                pending: Arc::default(),
            });
            self.schedule_push(now);
        }
    }

    pub(super) fn stop_pushing_to(&mut self, peer: ReplicaId) {
        self.cursors.remove(&peer);
    }

    /// Pauses or resumes pushing this gateway's log to a peer. Feed ops and soft state are pushed either way.
    pub(crate) fn set_catching_up(&mut self, peer: ReplicaId, is_catching_up: bool) {
        if let Some(cursor) = self.cursors.get_mut(&peer) {
            cursor.is_catching_up = is_catching_up;
        }
    }

    pub(super) fn has_peer_catching_up(&self) -> bool {
        let mut cursors = self.cursors.values();
        cursors.any(|cursor| cursor.is_catching_up)
    }

    /// Schedules a push after the batching delay. Needed when soft state changes or a peer becomes writable.
    pub(crate) fn schedule_push(&mut self, now: MonoTime) {
        self.schedule(now + PUSH_DELAY);
    }

    pub(crate) const fn next_push_at(&self) -> Option<MonoTime> {
        self.next_push_at
    }

    /// Sends frames until all of `peers` are up to date. After [`PUSH_BYTES_PER_TURN`], yields to other inputs and
    /// schedules another push for the rest.
    pub(crate) fn push(&mut self, ctx: &mut Context, peers: &[ReplicaId], loads: &LocalLoads) {
        self.next_push_at = None;

        let mut encoded_bytes = 0;
        loop {
            let groups = self.lagging_groups(peers, loads);
            if groups.is_empty() {
                break;
            }

            for group in groups {
                if encoded_bytes >= PUSH_BYTES_PER_TURN {
                    self.schedule(ctx.now);
                    return;
                }
                encoded_bytes += self.push_frame(ctx, &group, loads);
            }
        }

        self.trim();
    }

    /// Sends a group its next frame and advances the peers' cursors. Returns the number of bytes encoded.
    fn push_frame(&mut self, ctx: &mut Context, group: &PeerGroup, loads: &LocalLoads) -> usize {
        let cursor = &group.cursor;
        let (mut frame, next_op) = self.build_frame(ctx.replica_id, cursor, ctx.sizes.frame_bytes);

        let pending_bytes_max = PENDING_BYTES_PER_FRAME.min(ctx.sizes.frame_bytes);
        let (load_rows, loads_version) = loads.rows_since(cursor.loads_version);
        let (register_rows, registers_version) =
            loads.named_registers.rows_since(cursor.registers_version);
        let (pending_rows, pending) = cursor.pending.diff(loads.pending(), pending_bytes_max);
        frame.loads = load_rows;
        frame.registers = register_rows;
        frame.pending = pending_rows;

        let next_cursor = Cursor {
            next_op,
            is_catching_up: cursor.is_catching_up,
            loads_version,
            registers_version,
            pending,
        };
        for &peer in &group.peers {
            self.cursors.insert(peer, next_cursor.clone());
        }
        if frame.is_empty() {
            return 0;
        }

        let encoded = Message::Ops(Box::new(frame)).encode();
        for &peer in &group.peers {
            ctx.send_frame(peer, Class::Push, encoded.clone());
        }
        encoded.len()
    }
}
