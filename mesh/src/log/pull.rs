//! Filling gaps: requesting ops that peers have and this node does not, and replying to such requests.
//!
//! Gaps result from links that went down, from blocked peers, and from gateways that cannot reach each other directly.
//!
//! Claims of peers are verified by use: if a peer does not deliver the ops that it counts, the next
//! peer is asked. If no peer retains them, a repair session (ops of gateways) or a transfer (ops of
//! feeds) follows.
//!
//! Not here: finding gaps (exchanges, `Logs::on_ops`), state that no peer retains as ops (`repair`, `events::transfer`).

use std::collections::BTreeMap;

use covey_crdt::change::BlockRef;
use covey_crdt::codec::decode_op;
use covey_crdt::id::{ReplicaId, WorkerId};
use covey_crdt::mutant;
use covey_crdt::stored::StoredKey;
use serde_bytes::ByteBuf;

use super::Logs;
use super::entries::Retained;
use super::feeds::is_newer_feed;
use crate::class::Class;
use crate::context::Context;
use crate::limits::{PULL_BYTES_MAX, PULL_LOGS_MAX};
use crate::observe::mesh_event::MeshEvent;
use crate::version_vector::{decode_replica_ids, encode_replica_ids};
use crate::wire::{FeedRow, Message, Ops, Pull, Trimmed};

/// Logs that a peer does not retain as far back as requested.
#[derive(Clone, Debug, Default)]
pub(crate) struct NotRetained {
    pub(crate) replica_ids: Vec<ReplicaId>,
    pub(crate) feeds: Vec<WorkerId>,
}

/// Logs to request from one peer: replica IDs with their last applied op, and feeds.
type Requested = (Vec<(ReplicaId, u64)>, Vec<FeedRow>);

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
                // The feed was removed with its worker. Exchanges do not report this, so the peer would ask without end.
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

    /// Sends ops of one log with the chain content that the peer needs, up to about `bytes_max`. Returns the number of bytes.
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
                    // Content counts, too. Otherwise a frame could need more of it than a pull delivers, and no op would ever follow.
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

    /// Returns the chain of a retained op. If it was evicted, the op is sent without it. A peer that needs the chain then starts a repair session.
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

    /// Handles the reply that ops are no longer retained. Returns the logs that need another way of repair, or `None` if the
    /// message is invalid.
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
