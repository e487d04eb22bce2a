//! [`Pulls`]: requests missed ops from peers. The other side is in [`pull_server`](super::pull_server).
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
use covey_crdt::replica::Replica;
use covey_crdt::stored::StoredKey;
use covey_crdt::timestamp::{Hlc, Timestamp};
use serde_bytes::ByteBuf;

use super::{FeedLogs, GatewayLogs, ReceivedOp, ahead_of_replica, feed_head, saturating_u32};
use crate::class::Class;
use crate::context::Context;
use crate::limits::{CATCH_UP_LAG, PULL_BYTES_MAX, PULL_BYTES_MIN, PULL_LOGS_MAX, PULL_TIMEOUT};
use crate::members::Members;
use crate::mesh_event::MeshEvent;
use crate::time::MonoTime;
use crate::version_vector::{VersionVector, decode_positions, encode_positions};
use crate::wire::{FeedRow, Message, Pull, PullEnd};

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
pub(super) struct PeerPull {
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
impl Pulls {
    /// Assigns each gateway log that is due for a pull to a peer that is ahead. The log's writer is preferred, which
    /// spreads the traffic over all links in the same way as pushes.
    pub(super) fn plan_gateway_pulls(
        &self,
        ctx: &mut Context,
        members: &Members,
        gateways: &mut GatewayLogs,
        vector: &VersionVector,
        plans: &mut BTreeMap<ReplicaId, PeerPull>,
    ) {
        let requested = self.pulled_logs(ctx.now, members);
        let can_hold_more = gateways.held_bytes() + PULL_BYTES_MAX <= ctx.sizes.held_bytes / 2;

        for writer in gateways.due_for_pull(ctx.now, members.retry_timeout()) {
            if requested.contains(&writer) {
                continue;
            }

            // A log that waits for the clock or for another log keeps its link busy, as long as the ops can be held.
            let last_received = last_received(gateways, vector, writer);
            if last_received > vector.seq(writer) && !can_hold_more {
                continue;
            }

            if self.expects_push(ctx, gateways, vector, writer, last_received) {
                continue;
            }

            let claims = gateways.claims(&writer);
            let mut peers_ahead: Vec<_> = claims
                .filter(|(_, position)| **position > last_received)
                .map(|(peer, _)| peer)
                .collect();
            if peers_ahead.contains(&writer) && !self.is_stalled(ctx.now, members, writer) {
                peers_ahead = vec![writer];
            }
            let Some(source) = self.pick_idle(ctx, peers_ahead) else {
                continue;
            };

            let plan = plans.entry(source).or_default();
            if plan.gateways.len() < PULL_LOGS_MAX {
                plan.gateways.push((writer, last_received));
                gateways.set_pulled_at(&writer, Some(ctx.now));
            }
        }
    }

    /// Returns whether the op after `last_received` is probably in transit from its writer. Pulling it would only send it
    /// twice over a link that is already busy.
    fn expects_push(
        &self,
        ctx: &Context,
        gateways: &GatewayLogs,
        vector: &VersionVector,
        writer: ReplicaId,
        last_received: u64,
    ) -> bool {
        if self.last_pushed.get(&writer) != Some(&last_received) {
            return false;
        }

        // A busy log is always slightly behind some peer, and the last op of a quiet log is always old.
        let has_waited_long = gateways.behind_for(ctx.now, &writer) >= Some(CATCH_UP_LAG);
        !(has_waited_long && ctx.is_old(next_timestamp_min(gateways, vector, writer)))
    }

    /// Assigns each feed that is due for a pull to a random peer that is ahead.
    pub(super) fn plan_feed_pulls(
        &self,
        ctx: &mut Context,
        members: &Members,
        feeds: &mut FeedLogs,
        replica: &Replica,
        is_fetching: impl Fn(&WorkerId) -> bool,
        plans: &mut BTreeMap<ReplicaId, PeerPull>,
    ) {
        let requested = self.in_progress(ctx.now, members);
        let requested: BTreeSet<WorkerId> = requested.flat_map(|pull| pull.feeds.clone()).collect();

        for worker in feeds.due_for_pull(ctx.now, members.retry_timeout()) {
            if requested.contains(&worker) || is_fetching(&worker) {
                continue;
            }

            let peers_ahead = prune_feed_claims(feeds, replica, &worker);
            let Some(source) = self.pick_idle(ctx, peers_ahead) else {
                continue;
            };

            let plan = plans.entry(source).or_default();
            if plan.feeds.len() < PULL_LOGS_MAX {
                feeds.set_pulled_at(&worker, Some(ctx.now));
                plan.feeds.push(worker);
            }
        }
    }

    /// Sends each peer the pull that was planned for it.
    pub(super) fn send(
        &mut self,
        ctx: &mut Context,
        replica: &Replica,
        plans: BTreeMap<ReplicaId, PeerPull>,
    ) {
        for (peer, mut plan) in plans {
            let feed_rows = plan
                .feeds
                .iter()
                .map(|worker| feed_head_row(replica, worker));
            let pull = Pull {
                replica_ids: ByteBuf::from(encode_positions(plan.gateways.iter().copied())),
                feeds: feed_rows.collect(),
                bytes_max: self.window_bytes(peer) as u64,
            };
            ctx.record_event(MeshEvent::Pulled {
                logs: saturating_u32(plan.gateways.len() + plan.feeds.len()),
            });
            ctx.send(peer, Class::Control, &Message::Pull(pull));

            plan.sent_at = ctx.now;
            self.outstanding.insert(peer, plan);
        }
    }

    /// Completes the pull from a peer. Returns the logs that the peer could not supply although it is ahead in them, or
    /// `None` if the message is invalid.
    pub(super) fn on_end(
        &mut self,
        gateways: &mut GatewayLogs,
        feeds: &mut FeedLogs,
        vector: &VersionVector,
        from: ReplicaId,
        end: &PullEnd,
    ) -> Option<NotRetained> {
        let gateway_heads = decode_positions(&end.trimmed_logs)?;
        let feed_heads = parse_feed_rows(&end.trimmed_feeds)?;

        let doubled_window = PULL_BYTES_MAX.min(2 * self.window_bytes(from));
        if end.has_more {
            self.window_bytes.insert(from, doubled_window);
        } else {
            self.window_bytes.remove(&from);
        }

        // A log that has advanced can be pulled again right away, even if its new ops are still held.
        let pull = self.outstanding.remove(&from).unwrap_or_default();
        for (writer, position) in &pull.gateways {
            if gateways.is_held(writer, &(position + 1)) {
                gateways.set_pulled_at(writer, None);
            }
        }

        // A missing head means that the peer no longer has the feed at all.
        for (worker, peer_head) in &feed_heads {
            if peer_head.is_none() {
                feeds.forget_claim(from, worker);
            }
        }

        // On a slow link, a repair can move a log past the requested position before the reply arrives. The peer may
        // well retain the ops that follow the new position.
        let requested: BTreeMap<ReplicaId, u64> = pull.gateways.into_iter().collect();
        let replica_ids = gateway_heads
            .into_iter()
            .filter(|(writer, peer_head)| *peer_head > vector.seq(*writer))
            .map(|(writer, _)| writer)
            .filter(|writer| requested.get(writer) >= Some(&vector.seq(*writer)))
            .collect();
        let feeds = feed_heads
            .into_iter()
            .map(|(worker, _)| worker)
            .filter(|worker| feeds.claimed_position(from, worker).is_some())
            .collect();
        Some(NotRetained { replica_ids, feeds })
    }

    /// Returns the gateway logs from which pulled ops are on their way.
    fn pulled_logs(&self, now: MonoTime, members: &Members) -> BTreeSet<ReplicaId> {
        let pulls = self.in_progress(now, members);
        let logs = pulls.flat_map(|pull| &pull.gateways);
        logs.map(|(writer, _)| *writer).collect()
    }

    /// Returns a view of the gateway ops that are held or on their way.
    pub(super) fn backlog<'a>(
        &self,
        now: MonoTime,
        members: &Members,
        gateways: &'a GatewayLogs,
        vector: &'a VersionVector,
    ) -> Backlog<'a> {
        Backlog {
            pulled_logs: self.pulled_logs(now, members),
            gateways,
            vector,
        }
    }
}

/// A read-only view of the gateway ops that this node has yet to apply.
pub(super) struct Backlog<'a> {
    /// The logs from which pulled ops are on their way.
    pub(super) pulled_logs: BTreeSet<ReplicaId>,
    gateways: &'a GatewayLogs,
    vector: &'a VersionVector,
}

impl<'a> Backlog<'a> {
    /// Returns a lower bound for the timestamps of the unapplied ops in the logs that are being pulled, or `None` if
    /// there is no such log.
    pub(super) fn oldest_pulled_timestamp(&self) -> Option<Timestamp> {
        let logs = self.pulled_logs.iter();
        logs.map(|writer| self.next_timestamp_min(*writer)).min()
    }

    /// Returns a lower bound for the timestamp of the next op in the log of `writer`.
    pub(super) fn next_timestamp_min(&self, writer: ReplicaId) -> Timestamp {
        next_timestamp_min(self.gateways, self.vector, writer)
    }

    /// Returns the held ops that follow the head of a log without a gap, but at most `count_max`.
    pub(super) fn held_ops(&self, writer: ReplicaId, count_max: usize) -> Vec<&'a ReceivedOp> {
        let positions = (self.vector.seq(writer) + 1..).take(count_max);
        let held = positions.map_while(|seq| self.gateways.held_at(&writer, &seq));
        held.map(AsRef::as_ref).collect()
    }
}

/// Returns the sequence number up to which this node has a gateway's log without a gap, including held ops.
fn last_received(gateways: &GatewayLogs, vector: &VersionVector, writer: ReplicaId) -> u64 {
    let mut seq = vector.seq(writer);
    while gateways.is_held(&writer, &(seq + 1)) {
        seq += 1;
    }
    seq
}

/// Returns a lower bound for the timestamp of the next op in the log of `writer`.
fn next_timestamp_min(
    gateways: &GatewayLogs,
    vector: &VersionVector,
    writer: ReplicaId,
) -> Timestamp {
    let next_seq = vector.seq(writer) + 1;
    if let Some(next) = gateways.held_at(&writer, &next_seq) {
        return next.op.timestamp();
    }

    let previous = gateways.last_retained(&writer);
    match previous.and_then(|retained| decode_op(&retained.bytes, writer).ok()) {
        Some(previous) => previous.timestamp(),
        None => Timestamp {
            hlc: Hlc::default(),
            replica_id: writer,
        },
    }
}

/// Discards a feed's obsolete claims, such as those from before an engine restart. Returns the peers that are still
/// ahead.
fn prune_feed_claims(feeds: &mut FeedLogs, replica: &Replica, worker: &WorkerId) -> Vec<ReplicaId> {
    let is_ahead = ahead_of_replica(replica, worker);
    let mut peers_ahead = Vec::new();
    let mut obsolete = Vec::new();
    for (peer, key) in feeds.claims(worker) {
        if is_ahead(key) {
            peers_ahead.push(peer);
        } else {
            obsolete.push(peer);
        }
    }

    for peer in obsolete {
        feeds.forget_claim(peer, worker);
    }
    peers_ahead
}

/// Encodes a feed's head for a `Pull` or `PullEnd` message, neither of which uses the digest field.
pub(super) fn feed_head_row(replica: &Replica, worker: &WorkerId) -> FeedRow {
    FeedRow::new(worker, feed_head(replica, worker), 0)
}

/// Parses feed positions from a message. Returns `None` if any row is invalid.
pub(super) fn parse_feed_rows(rows: &[FeedRow]) -> Option<Vec<(WorkerId, Option<StoredKey>)>> {
    rows.iter().map(FeedRow::parse).collect()
}
