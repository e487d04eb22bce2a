//! Pulls missed ops from peers, and serves their pulls.
//!
//! A node misses pushes when a link goes down, when backpressure lasts too long, or when it cannot reach the writer
//! directly. If the ops are no longer retained, the node falls back to a repair session for gateway logs, or to a full
//! state transfer for feeds.
//!
//! Pulls use window-based flow control. A node has at most one pull outstanding with each peer, and sends the next one
//! when the reply has arrived. The peer therefore sends only as fast as the link and the receiver can take the ops, and
//! never queues more than one reply. Replies are bulk data, so they cannot delay heartbeats or pushes.

use std::collections::{BTreeMap, BTreeSet};

use covey_crdt::codec::decode_op;
use covey_crdt::id::{ReplicaId, WorkerId};
use covey_crdt::mutant;
use covey_crdt::stored::StoredKey;
use covey_crdt::timestamp::{Hlc, Timestamp};
use serde_bytes::ByteBuf;

use super::{Logs, ahead_of_replica, saturating_u32};
use crate::class::Class;
use crate::context::Context;
use crate::limits::{CATCH_UP_LAG, PULL_BYTES_MAX, PULL_BYTES_MIN, PULL_LOGS_MAX, PULL_TIMEOUT};
use crate::members::Members;
use crate::mesh_event::MeshEvent;
use crate::time::MonoTime;
use crate::version_vector::{decode_positions, encode_positions};
use crate::wire::{FeedRow, Message, OpRow, Ops, Pull, PullEnd};

/// This node's pulls, by peer.
#[derive(Clone, Debug, Default)]
pub(super) struct Pulls {
    outstanding: BTreeMap<ReplicaId, PeerPull>,
    /// The size of the next reply from each peer whose previous reply was incomplete.
    window_bytes: BTreeMap<ReplicaId, usize>,
    /// The last op that each peer has pushed from its own log.
    last_pushed: BTreeMap<ReplicaId, u64>,
}

/// The logs that one pull requests.
#[derive(Clone, Debug, Default)]
struct PeerPull {
    sent_at: MonoTime,
    /// Each gateway log, with the last op that this node had from it.
    gateways: Vec<(ReplicaId, u64)>,
    feeds: Vec<WorkerId>,
}

impl Pulls {
    pub(super) fn forget_peer(&mut self, peer: ReplicaId) {
        self.outstanding.remove(&peer);
        self.window_bytes.remove(&peer);
        self.last_pushed.remove(&peer);
    }

    pub(super) fn record_push(&mut self, writer: ReplicaId, last_seq: u64) {
        self.last_pushed.insert(writer, last_seq);
    }

    fn window_bytes(&self, peer: ReplicaId) -> usize {
        let window_bytes = self.window_bytes.get(&peer);
        window_bytes.copied().unwrap_or(PULL_BYTES_MIN)
    }

    /// Returns whether `peer` has an outstanding pull, and shows no sign of answering it.
    fn is_stalled(&self, now: MonoTime, members: &Members, peer: ReplicaId) -> bool {
        let (Some(pull), Some(peer)) = (self.outstanding.get(&peer), members.get(peer)) else {
            return false;
        };
        peer.bulk.stalled_for(now, pull.sent_at) >= peer.stall_timeout(PULL_TIMEOUT)
    }

    /// Returns the outstanding pulls whose replies are on their way.
    fn in_progress(&self, now: MonoTime, members: &Members) -> impl Iterator<Item = &PeerPull> {
        self.outstanding
            .iter()
            .filter(move |(peer, _)| !self.is_stalled(now, members, **peer))
            .map(|(_, pull)| pull)
    }

    /// Picks a random peer that has no outstanding pull.
    fn pick_idle(&self, ctx: &mut Context, mut peers: Vec<ReplicaId>) -> Option<ReplicaId> {
        peers.retain(|peer| !self.outstanding.contains_key(peer));
        ctx.pick_random(&peers)
    }
}

/// The logs that could not be pulled, because the peer no longer retains the missing ops.
#[derive(Clone, Debug, Default)]
pub(crate) struct NotRetained {
    pub(crate) replica_ids: Vec<ReplicaId>,
    pub(crate) feeds: Vec<WorkerId>,
}

/// Requesting missed ops.
impl Logs {
    /// Requests missing ops from the peers that have no outstanding pull. Feeds for which `is_fetching` returns `true`
    /// are skipped, because their full state is already being transferred.
    pub(crate) fn pull(
        &mut self,
        ctx: &mut Context,
        members: &Members,
        is_fetching: impl Fn(&WorkerId) -> bool,
    ) {
        let mut plans = BTreeMap::new();
        self.plan_gateway_pulls(ctx, members, &mut plans);
        self.plan_feed_pulls(ctx, members, is_fetching, &mut plans);

        for (peer, mut plan) in plans {
            let feed_rows = plan.feeds.iter().map(|worker| self.feed_head_row(worker));
            let pull = Pull {
                replica_ids: ByteBuf::from(encode_positions(plan.gateways.iter().copied())),
                feeds: feed_rows.collect(),
                bytes_max: self.pulls.window_bytes(peer) as u64,
            };
            ctx.record_event(MeshEvent::Pulled {
                logs: saturating_u32(plan.gateways.len() + plan.feeds.len()),
            });
            ctx.send(peer, Class::Control, &Message::Pull(pull));

            plan.sent_at = ctx.now;
            self.pulls.outstanding.insert(peer, plan);
        }
    }

    /// Assigns each gateway log that is due for a pull to a peer that is ahead. The log's writer is preferred, which
    /// spreads the traffic over all links in the same way as pushes.
    fn plan_gateway_pulls(
        &mut self,
        ctx: &mut Context,
        members: &Members,
        plans: &mut BTreeMap<ReplicaId, PeerPull>,
    ) {
        let requested = self.pulled_logs(ctx.now, members);
        let can_hold_more = self.gateways.held_bytes() + PULL_BYTES_MAX <= ctx.sizes.held_bytes / 2;

        for writer in self.gateways.due_for_pull(ctx.now, members.retry_timeout()) {
            if requested.contains(&writer) {
                continue;
            }

            // A log that waits for the clock or for another log keeps its link busy, as long as the ops can be held.
            let last_received = self.last_received(writer);
            if last_received > self.vector.seq(writer) && !can_hold_more {
                continue;
            }

            if self.expects_push(ctx, writer, last_received) {
                continue;
            }

            let claims = self.gateways.claims(&writer);
            let mut peers_ahead: Vec<_> = claims
                .filter(|(_, position)| **position > last_received)
                .map(|(peer, _)| peer)
                .collect();
            if peers_ahead.contains(&writer) && !self.pulls.is_stalled(ctx.now, members, writer) {
                peers_ahead = vec![writer];
            }
            let Some(source) = self.pulls.pick_idle(ctx, peers_ahead) else {
                continue;
            };

            let plan = plans.entry(source).or_default();
            if plan.gateways.len() < PULL_LOGS_MAX {
                plan.gateways.push((writer, last_received));
                self.gateways.set_pulled_at(&writer, Some(ctx.now));
            }
        }
    }

    /// Returns whether the op after `last_received` is probably in transit from its writer. Pulling it would only send it
    /// twice over a link that is already busy.
    fn expects_push(&self, ctx: &Context, writer: ReplicaId, last_received: u64) -> bool {
        if self.pulls.last_pushed.get(&writer) != Some(&last_received) {
            return false;
        }

        // A busy log is always slightly behind some peer, and the last op of a quiet log is always old.
        let has_waited_long = self.gateways.behind_for(ctx.now, &writer) >= Some(CATCH_UP_LAG);
        !(has_waited_long && ctx.is_old(self.next_timestamp_min(writer)))
    }

    /// Returns the sequence number up to which this node has a gateway's log without a gap, including held ops.
    fn last_received(&self, writer: ReplicaId) -> u64 {
        let mut seq = self.vector.seq(writer);
        while self.gateways.is_held(&writer, &(seq + 1)) {
            seq += 1;
        }
        seq
    }

    /// Assigns each feed that is due for a pull to a random peer that is ahead.
    fn plan_feed_pulls(
        &mut self,
        ctx: &mut Context,
        members: &Members,
        is_fetching: impl Fn(&WorkerId) -> bool,
        plans: &mut BTreeMap<ReplicaId, PeerPull>,
    ) {
        let requested = self.pulls.in_progress(ctx.now, members);
        let requested: BTreeSet<WorkerId> = requested.flat_map(|pull| pull.feeds.clone()).collect();

        for worker in self.feeds.due_for_pull(ctx.now, members.retry_timeout()) {
            if requested.contains(&worker) || is_fetching(&worker) {
                continue;
            }

            let peers_ahead = self.prune_feed_claims(&worker);
            let Some(source) = self.pulls.pick_idle(ctx, peers_ahead) else {
                continue;
            };

            let plan = plans.entry(source).or_default();
            if plan.feeds.len() < PULL_LOGS_MAX {
                self.feeds.set_pulled_at(&worker, Some(ctx.now));
                plan.feeds.push(worker);
            }
        }
    }

    /// Encodes a feed's head for a `Pull` or `PullEnd` message, neither of which uses the digest field.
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

    /// Completes the pull from a peer. Returns the logs that the peer could not supply although it is ahead in them, or
    /// `None` if the message is invalid.
    pub(crate) fn on_pull_end(&mut self, from: ReplicaId, end: &PullEnd) -> Option<NotRetained> {
        let gateway_heads = decode_positions(&end.trimmed_logs)?;
        let feed_heads = parse_feed_rows(&end.trimmed_feeds)?;

        let doubled_window = PULL_BYTES_MAX.min(2 * self.pulls.window_bytes(from));
        if end.has_more {
            self.pulls.window_bytes.insert(from, doubled_window);
        } else {
            self.pulls.window_bytes.remove(&from);
        }

        // A log that has advanced can be pulled again right away, even if its new ops are still held.
        let pull = self.pulls.outstanding.remove(&from).unwrap_or_default();
        for (writer, position) in &pull.gateways {
            if self.gateways.is_held(writer, &(position + 1)) {
                self.gateways.set_pulled_at(writer, None);
            }
        }

        // A missing head means that the peer no longer has the feed at all.
        for (worker, peer_head) in &feed_heads {
            if peer_head.is_none() {
                self.feeds.forget_claim(from, worker);
            }
        }

        // On a slow link, a repair can move a log past the requested position before the reply arrives. The peer may
        // well retain the ops that follow the new position.
        let requested: BTreeMap<ReplicaId, u64> = pull.gateways.into_iter().collect();
        let replica_ids = gateway_heads
            .into_iter()
            .filter(|(writer, peer_head)| *peer_head > self.vector.seq(*writer))
            .map(|(writer, _)| writer)
            .filter(|writer| requested.get(writer) >= Some(&self.vector.seq(*writer)))
            .collect();
        let feeds = feed_heads
            .into_iter()
            .map(|(worker, _)| worker)
            .filter(|worker| self.feeds.claimed_position(from, worker).is_some())
            .collect();
        Some(NotRetained { replica_ids, feeds })
    }

    /// Returns whether this node is pulling a backlog, rather than a few recent ops.
    pub(crate) fn is_catching_up(&self, ctx: &Context, members: &Members) -> bool {
        self.oldest_pulled_timestamp(ctx.now, members)
            .is_some_and(|timestamp| ctx.is_old(timestamp))
    }

    /// Returns a lower bound for the timestamps of the unapplied ops in the gateway logs that are being pulled, or
    /// `None` if there is no such log.
    pub(super) fn oldest_pulled_timestamp(
        &self,
        now: MonoTime,
        members: &Members,
    ) -> Option<Timestamp> {
        let logs = self.pulled_logs(now, members).into_iter();
        logs.map(|writer| self.next_timestamp_min(writer)).min()
    }

    /// Returns the gateway logs from which pulled ops are on their way.
    pub(super) fn pulled_logs(&self, now: MonoTime, members: &Members) -> BTreeSet<ReplicaId> {
        let pulls = self.pulls.in_progress(now, members);
        let logs = pulls.flat_map(|pull| &pull.gateways);
        logs.map(|(writer, _)| *writer).collect()
    }

    /// Returns a lower bound for the timestamp of the next op in the log of `writer`.
    pub(super) fn next_timestamp_min(&self, writer: ReplicaId) -> Timestamp {
        let next_seq = self.vector.seq(writer) + 1;
        if let Some(next) = self.gateways.held_at(&writer, &next_seq) {
            return next.op.timestamp();
        }

        let previous = self.gateways.last_retained(&writer);
        match previous.and_then(|retained| decode_op(&retained.bytes, writer).ok()) {
            Some(previous) => previous.timestamp(),
            None => Timestamp {
                hlc: Hlc::default(),
                replica_id: writer,
            },
        }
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

/// Serving pulls.
impl Logs {
    /// Replies to a pull, and tells the peer which logs are no longer retained far enough back. Returns `false` if the
    /// request is invalid.
    pub(crate) fn on_pull(&mut self, ctx: &mut Context, from: ReplicaId, pull: &Pull) -> bool {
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
                self.set_catching_up(from, self.has_old_ops_after(ctx, new_head));
            }
        }

        for (worker, peer_head) in feed_heads {
            let served = self.serve_feed(ctx, &mut reply, &worker, peer_head.as_ref());
            end.has_more |= served == Served::Partial;
            if served == Served::Trimmed {
                end.trimmed_feeds.push(self.feed_head_row(&worker));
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
            let Some(rows) = self.op_rows(&op, &retained.bytes, retained.new_blocks) else {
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
        let Some(our_head) = self.feed_head(worker) else {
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

/// Parses feed positions from a message. Returns `None` if any row is invalid.
fn parse_feed_rows(rows: &[FeedRow]) -> Option<Vec<(WorkerId, Option<StoredKey>)>> {
    rows.iter().map(FeedRow::parse).collect()
}
