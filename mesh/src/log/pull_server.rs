//! [`PullServer`]: answers a peer's [pull](super::pull) from the retained ops.
//!
//! The requested logs share the reply's bytes equally, so that one long backlog cannot starve the others.

use covey_crdt::codec::decode_op;
use covey_crdt::id::{ReplicaId, WorkerId};
use covey_crdt::mutant;
use covey_crdt::replica::Replica;
use covey_crdt::stored::StoredKey;
use serde_bytes::ByteBuf;

use super::content::op_rows;
use super::pull::{feed_head_row, parse_feed_rows};
use super::push::PushQueue;
use super::{FeedLogs, GatewayLogs, feed_head};
use crate::class::Class;
use crate::context::Context;
use crate::limits::{CATCH_UP_LAG, PULL_BYTES_MAX, PULL_LOGS_MAX};
use crate::version_vector::{VersionVector, decode_positions, encode_positions};
use crate::wire::{Message, OpRow, Ops, Pull, PullEnd};

/// A read-only borrow of the state from which pulls are served.
pub(super) struct PullServer<'a> {
    pub(super) replica: &'a Replica,
    pub(super) vector: &'a VersionVector,
    pub(super) gateways: &'a GatewayLogs,
    pub(super) feeds: &'a FeedLogs,
}

impl PullServer<'_> {
    /// Replies to a pull, and tells the peer which logs are no longer retained far enough back. Returns `false` if the
    /// request is invalid.
    pub(super) fn serve(
        &self,
        ctx: &mut Context,
        push_queue: &mut PushQueue,
        from: ReplicaId,
        pull: &Pull,
    ) -> bool {
        let Some(gateway_heads) = decode_positions(&pull.replica_ids) else {
            return false;
        };
        let Some(feed_heads) = parse_feed_rows(&pull.feeds) else {
            return false;
        };
        if gateway_heads.len().max(feed_heads.len()) > PULL_LOGS_MAX {
            return false;
        }

        let mut reply = Reply {
            to: from,
            bytes_left: pull.bytes_max.min(PULL_BYTES_MAX as u64) as usize,
            logs_left: gateway_heads.len() + feed_heads.len(),
            frame: Ops::default(),
            frame_bytes: 0,
        };
        let mut end = PullEnd::default();
        let mut trimmed_logs = Vec::new();

        for (writer, peer_head) in gateway_heads {
            let (served, new_head) = self.serve_gateway_log(ctx, &mut reply, writer, peer_head);
            end.has_more |= served == Served::Partial;
            if served == Served::Trimmed && !mutant::is_active("trimmed-unsaid") {
                trimmed_logs.push((writer, self.vector.seq(writer)));
            }
            if writer == ctx.replica_id {
                push_queue.set_catching_up(from, self.has_old_ops_after(ctx, new_head));
            }
        }

        for (worker, peer_head) in feed_heads {
            let served = self.serve_feed(ctx, &mut reply, &worker, peer_head.as_ref());
            end.has_more |= served == Served::Partial;
            if served == Served::Trimmed {
                end.trimmed_feeds.push(feed_head_row(self.replica, &worker));
            }
        }

        reply.flush(ctx);
        end.trimmed_logs = ByteBuf::from(encode_positions(trimmed_logs));
        ctx.send(from, Class::Repair, &Message::PullEnd(end));
        true
    }

    /// Returns whether a peer at `peer_head` in this gateway's log lacks a retained op that is no longer recent.
    fn has_old_ops_after(&self, ctx: &Context, peer_head: u64) -> bool {
        let mut lacking = self.gateways.retained_from(&ctx.replica_id, peer_head + 1);
        let oldest = lacking.next();
        oldest.is_some_and(|op| ctx.now.since(op.applied_at) >= CATCH_UP_LAG)
    }

    /// Sends the ops that follow `peer_head` in the log of `writer`. Also returns the peer's new head.
    fn serve_gateway_log(
        &self,
        ctx: &mut Context,
        reply: &mut Reply,
        writer: ReplicaId,
        mut peer_head: u64,
    ) -> (Served, u64) {
        let reserved_bytes = reply.start_log();
        if self.vector.seq(writer) <= peer_head {
            return (Served::Complete, peer_head);
        }
        let Some(ops) = self.gateways.retained_after(&writer, Some(&peer_head)) else {
            return (Served::Trimmed, peer_head);
        };

        // A frame holds ops from only one gateway log.
        reply.flush(ctx);

        for retained in ops {
            if reply.bytes_left <= reserved_bytes {
                return (Served::Partial, peer_head);
            }

            let op = decode_op(&retained.bytes, writer).expect("an applied op should decode");
            let Some(rows) = op_rows(self.replica, &op, &retained.bytes, retained.new_blocks)
            else {
                return (Served::Trimmed, peer_head);
            };
            for row in rows {
                reply.add_row(ctx, writer, retained.position, row);
            }
            peer_head = retained.position;
        }
        (Served::Complete, peer_head)
    }

    /// Sends the ops that follow `peer_head` in a worker's feed.
    fn serve_feed(
        &self,
        ctx: &mut Context,
        reply: &mut Reply,
        worker: &WorkerId,
        peer_head: Option<&StoredKey>,
    ) -> Served {
        let reserved_bytes = reply.start_log();
        let Some(our_head) = feed_head(self.replica, worker) else {
            // The feed was removed along with its worker. Version vector updates do not announce removals, so the peer
            // would otherwise keep asking forever.
            return Served::Trimmed;
        };
        if peer_head.is_some_and(|head| head >= our_head) {
            return Served::Complete;
        }
        let Some(ops) = self.feeds.retained_after(worker, peer_head) else {
            return Served::Trimmed;
        };

        for retained in ops {
            if reply.bytes_left <= reserved_bytes {
                return Served::Partial;
            }
            reply.add_feed_op(ctx, &retained.bytes);
        }
        Served::Complete
    }
}

/// How far a reply brought a peer in one log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Served {
    /// The peer has all ops.
    Complete,
    /// Further ops did not fit.
    Partial,
    /// The peer's next op is no longer available.
    Trimmed,
}

/// The reply to a pull while it is being sent.
struct Reply {
    to: ReplicaId,
    bytes_left: usize,
    /// How many of the requested logs have yet to be served.
    logs_left: usize,
    frame: Ops,
    frame_bytes: usize,
}

impl Reply {
    /// Gives the next log an equal share of the remaining bytes. Returns how many are reserved for later logs.
    const fn start_log(&mut self) -> usize {
        let share = self.bytes_left.div_ceil(self.logs_left);
        self.logs_left -= 1;
        self.bytes_left - share
    }

    fn add_row(&mut self, ctx: &mut Context, writer: ReplicaId, seq: u64, row: OpRow) {
        let bytes = row.bytes();
        self.frame.replica_id = writer.into();
        self.frame.add_row(seq, row);
        self.spend(ctx, bytes);
    }

    fn add_feed_op(&mut self, ctx: &mut Context, encoded: &[u8]) {
        self.frame.feeds.push(ByteBuf::from(encoded));
        self.spend(ctx, encoded.len());
    }

    /// Counts `bytes` that were added to the current frame, and sends the frame once it is full.
    fn spend(&mut self, ctx: &mut Context, bytes: usize) {
        self.bytes_left = self.bytes_left.saturating_sub(bytes);
        self.frame_bytes += bytes;
        if self.frame_bytes >= ctx.sizes.frame_bytes {
            self.flush(ctx);
        }
    }

    /// Sends the current frame, unless it is empty.
    fn flush(&mut self, ctx: &mut Context) {
        let frame = std::mem::take(&mut self.frame);
        self.frame_bytes = 0;
        if !frame.is_empty() {
            ctx.send(self.to, Class::Repair, &Message::PulledOps(Box::new(frame)));
        }
    }
}
