//! Pushing new ops, load registers and pending prompts to all peers, a few milliseconds after they were published.
//!
//! Each peer has a cursor into the queue of published ops. Peers with equal cursors receive the same frame, which is
//! encoded once. A blocked peer continues later from its cursor. If the queue no longer reaches back that far, it pulls
//! the rest.
//!
//! Load registers, pending prompts and ops of feeds share the frame with the ops of gateways. A placement also
//! changes the load, so this saves every second frame.
//!
//! Upholds I9: the queue and the bytes encoded per turn are bounded.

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
use crate::load::OwnLoads;
use crate::pending::PendingSets;
use crate::wire::Ops;

/// A published op.
#[derive(Clone, Debug)]
struct Published {
    /// Its number in the node's own log; `None` for an op of a feed.
    seq: Option<u64>,
    bytes: Bytes,
    /// End of its chain. The queue keeps it in the chain store.
    content: Option<BlockRef>,
}

/// Position of a peer: the next op, and the versions of the registers and the pending prompts that it has.
#[derive(Clone, Debug)]
struct Cursor {
    next: u64,
    loads: u64,
    named: u64,
    pending: Arc<PendingSets>,
}

impl Cursor {
    fn is_same(&self, other: &Self) -> bool {
        (self.next, self.loads, self.named) == (other.next, other.loads, other.named)
            && self.pending.is_same(&other.pending)
    }
}

/// Published ops that some peer has not received yet.
#[derive(Clone, Debug, Default)]
pub(super) struct PushQueue {
    queue: VecDeque<Published>,
    /// Number of the first op in the queue.
    first: u64,
    cursors: BTreeMap<ReplicaId, Cursor>,
    at: Option<MonoTime>,
}

impl PushQueue {
    /// Adds an op and schedules its push.
    pub(super) fn add(
        &mut self,
        now: MonoTime,
        seq: Option<u64>,
        bytes: Bytes,
        content: Option<BlockRef>,
    ) {
        self.queue.push_back(Published {
            seq,
            bytes,
            content,
        });
        self.schedule(now.plus_ms(PUSH_DELAY_MS));
    }

    fn schedule(&mut self, at: MonoTime) {
        self.at = Some(self.at.map_or(at, |earlier| earlier.min(at)));
    }

    fn end(&self) -> u64 {
        self.first + self.queue.len() as u64
    }

    /// Removes ops that every peer has received, and the oldest ones if there are too many. Returns the chains that
    /// they kept.
    fn trim(&mut self) -> Vec<BlockRef> {
        let end = self.end();
        let needed = self
            .cursors
            .values()
            .map(|cursor| cursor.next)
            .min()
            .unwrap_or(end);
        let keep = end
            .saturating_sub(needed.max(self.first))
            .min(PUSH_QUEUE_MAX as u64);
        let excess = self.queue.len()
            - usize::try_from(keep)
                .unwrap_or(usize::MAX)
                .min(self.queue.len());
        self.first += excess as u64;
        self.queue
            .drain(..excess)
            .filter_map(|op| op.content)
            .collect()
    }

    /// Removes everything. Returns the chains that the queue kept.
    pub(super) fn clear(&mut self) -> Vec<BlockRef> {
        std::mem::take(self)
            .queue
            .into_iter()
            .filter_map(|op| op.content)
            .collect()
    }

    /// Peers that have not received everything, by cursor.
    fn behind(&self, open: &[ReplicaId], loads: &OwnLoads) -> Vec<(Cursor, Vec<ReplicaId>)> {
        let end = Cursor {
            next: self.end(),
            loads: loads.version(),
            named: loads.named.version(),
            pending: Arc::clone(loads.pending()),
        };
        let mut groups: Vec<(Cursor, Vec<ReplicaId>)> = Vec::new();
        for peer in open {
            let Some(cursor) = self.cursors.get(peer).filter(|it| !it.is_same(&end)) else {
                continue;
            };
            let cursor = Cursor {
                next: cursor.next.max(self.first),
                ..cursor.clone()
            };
            match groups.iter_mut().find(|(known, _)| known.is_same(&cursor)) {
                Some((_, peers)) => peers.push(*peer),
                None => groups.push((cursor, vec![*peer])),
            }
        }
        groups.sort_by_key(|(cursor, _)| (cursor.next, cursor.loads));
        groups
    }

    /// Returns a frame with the ops from number `next` on, the ends of their chains, and the number after them.
    fn frame(
        &self,
        replica_id: ReplicaId,
        next: u64,
        bytes_max: usize,
    ) -> (Ops, Vec<BlockRef>, u64) {
        let (mut frame, mut ends, mut bytes) = (
            Ops {
                replica_id: replica_id.into(),
                ..Ops::default()
            },
            Vec::new(),
            0,
        );
        let skip = usize::try_from(next - self.first).unwrap_or(usize::MAX);
        let mut last = next;
        for op in self.queue.iter().skip(skip) {
            if bytes >= bytes_max {
                break;
            }
            bytes += op.bytes.len();
            last += 1;
            ends.extend(op.content);
            let encoded = ByteBuf::from(op.bytes.to_vec());
            match op.seq {
                Some(seq) => {
                    if frame.ops.is_empty() {
                        frame.first = seq;
                    }
                    frame.ops.push(encoded);
                }
                None => frame.feeds.push(encoded),
            }
        }
        (frame, ends, last)
    }
}

impl Logs {
    /// Starts pushing to a peer, unless this was done before. Earlier ops are pulled by the peer.
    pub(crate) fn open_push(&mut self, now: MonoTime, peer: ReplicaId) {
        let next = self.push.end();
        if let Entry::Vacant(cursor) = self.push.cursors.entry(peer) {
            cursor.insert(Cursor {
                next,
                loads: 0,
                named: 0,
                pending: Arc::default(),
            });
            self.schedule_push(now);
        }
    }

    /// Stops pushing to a peer.
    pub(super) fn close_push(&mut self, peer: ReplicaId) {
        self.push.cursors.remove(&peer);
    }

    /// Schedules a push for changed load registers or pending prompts, or for a peer that is writable again.
    pub(crate) fn schedule_push(&mut self, now: MonoTime) {
        self.push.schedule(now.plus_ms(PUSH_DELAY_MS));
    }

    /// Returns the time of the next push.
    pub(crate) const fn push_at(&self) -> Option<MonoTime> {
        self.push.at
    }

    /// Pushes new ops, load registers and pending prompts to the open peers, up to the limit of one turn.
    pub(crate) fn push(&mut self, ctx: &mut Context, open: &[ReplicaId], loads: &OwnLoads) {
        self.push.at = None;
        self.emit_changes(ctx);
        let mut encoded = 0;
        loop {
            let groups = self.push.behind(open, loads);
            if groups.is_empty() {
                break;
            }
            for (cursor, peers) in groups {
                if encoded >= PUSH_BYTES_PER_TURN {
                    return self.push.schedule(ctx.now);
                }
                encoded += self.push_frame(ctx, &cursor, &peers, loads);
            }
        }
        let sent = self.push.trim();
        self.release_all(sent);
    }

    /// Sends the next frame to peers with the same cursor. Returns the bytes that were encoded.
    fn push_frame(
        &mut self,
        ctx: &mut Context,
        cursor: &Cursor,
        peers: &[ReplicaId],
        loads: &OwnLoads,
    ) -> usize {
        let (mut frame, ends, next) =
            self.push
                .frame(ctx.replica_id, cursor.next, ctx.sizes.frame_bytes);
        let (rows, version) = loads.rows_since(cursor.loads);
        frame.loads = rows;
        let (rows, named) = loads.named.rows_since(cursor.named);
        frame.registers = rows;
        let bytes_max = PENDING_BYTES_PER_FRAME.min(ctx.sizes.frame_bytes);
        let (rows, pending) = cursor.pending.rows_to(loads.pending(), bytes_max);
        frame.pending = rows;
        let (reached, encoded) =
            self.send_ops(ctx, self.content.set_of(peers), Class::Push, &frame, &ends);
        for peer in self.content.peers(reached) {
            self.push.cursors.insert(
                peer,
                Cursor {
                    next,
                    loads: version,
                    named,
                    pending: Arc::clone(&pending),
                },
            );
        }
        encoded
    }
}
