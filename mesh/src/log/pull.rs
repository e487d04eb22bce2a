//! Filling gaps: requesting ops that peers have and this node does not, and replying to such requests.
//!
//! Gaps result from links that went down, from blocked peers, and from gateways that cannot reach each other directly.
//!
//! Not here: finding gaps (exchanges, `Logs::on_ops`), state that no peer retains as ops (`repair`, `events::transfer`).

use std::collections::BTreeMap;

use covey_crdt::change::BlockRef;
use covey_crdt::codec::decode_op;
use covey_crdt::id::{LifeId, WorkerId};
use covey_crdt::plant::{Plant, planted};
use covey_crdt::stored::StoredKey;
use serde_bytes::ByteBuf;

use super::Logs;
use super::entries::Retained;
use crate::class::Class;
use crate::context::Context;
use crate::limits::{PULL_BYTES_MAX, PULL_LOGS_MAX};
use crate::observe::note::Note;
use crate::vector::{decode_lives, encode_lives};
use crate::wire::{FeedRow, Message, Ops, Pull, Trimmed};

/// Logs that a peer does not retain as far back as requested.
#[derive(Clone, Debug, Default)]
pub(crate) struct NotRetained {
    pub(crate) lives: Vec<LifeId>,
    pub(crate) feeds: Vec<WorkerId>,
}

/// Logs to request from one peer: lives with their last applied op, and feeds.
type Requested = (Vec<(LifeId, u64)>, Vec<FeedRow>);

impl Logs {
    /// Requests missing ops. `is_fetched` returns whether the complete state of a feed is being fetched.
    pub(crate) fn pull(&mut self, ctx: &mut Context, retry_ms: u64, is_fetched: impl Fn(&WorkerId) -> bool) {
        let mut pulls: BTreeMap<LifeId, Requested> = BTreeMap::new();
        for (life, having) in self.gateways.due(ctx.now, retry_ms) {
            let head = self.vector.seq(life);
            // An op that waits for the clock or for content is here already.
            if self.gateways.holds(&life, &(head + 1)) {
                continue;
            }
            let peer = if having.contains(&life) { Some(life) } else { ctx.pick(&having) };
            let rows = peer.map(|peer| &mut pulls.entry(peer).or_default().0);
            if let Some(rows) = rows.filter(|rows| rows.len() < PULL_LOGS_MAX) {
                rows.push((life, head));
                self.gateways.pulled(ctx.now, &life);
            }
        }
        for (worker, having) in self.feeds.due(ctx.now, retry_ms) {
            let having = self.valid_claims(&worker, having);
            let rows = ctx.pick(&having).map(|peer| &mut pulls.entry(peer).or_default().1);
            if let Some(rows) = rows.filter(|rows| rows.len() < PULL_LOGS_MAX && !is_fetched(&worker)) {
                let key = self.replica.feed(&worker).map(|state| &state.key);
                rows.push(FeedRow::new(&worker, key, 0));
                self.feeds.pulled(ctx.now, &worker);
            }
        }
        for (peer, (lives, feeds)) in pulls {
            if !lives.is_empty() || !feeds.is_empty() {
                ctx.note(Note::Pulled { logs: u32::try_from(lives.len() + feeds.len()).unwrap_or(u32::MAX) });
                let lives = ByteBuf::from(encode_lives(lives));
                ctx.send(peer, Class::Control, &Message::Pull(Pull { lives, feeds }));
            }
        }
    }

    /// Discards claims that are obsolete because the worker has a new incarnation. Returns the peers of the others.
    fn valid_claims(&mut self, worker: &WorkerId, having: Vec<LifeId>) -> Vec<LifeId> {
        let is_valid =
            |peer: &LifeId| self.feeds.claimed(*peer, worker).is_some_and(|key| self.is_newer_feed(worker, key));
        let (valid, obsolete): (Vec<LifeId>, Vec<LifeId>) = having.into_iter().partition(is_valid);
        obsolete.into_iter().for_each(|peer| self.feeds.forget_claim(peer, worker));
        valid
    }

    /// Replies to a pull with the ops that follow, up to a limit. Returns `false` if the request is invalid.
    pub(crate) fn on_pull(&mut self, ctx: &mut Context, from: LifeId, pull: &Pull) -> bool {
        let feeds: Option<Vec<_>> = pull.feeds.iter().map(FeedRow::read).collect();
        let (Some(lives), Some(feeds)) = (decode_lives(&pull.lives), feeds) else { return false };
        let mut trimmed = Trimmed::default();
        let (mut left, mut gone) = (PULL_BYTES_MAX, Vec::new());
        for (life, head) in lives {
            let seq = self.vector.seq(life);
            if seq <= head {
                continue;
            }
            match self.gateways.after(&life, Some(&head)).map(|ops| batch(ops, left)) {
                Some(ops) => left = left.saturating_sub(self.send_pulled(ctx, from, life, head + 1, ops, left)),
                None if planted(Plant::TrimmedUnsaid) => {}
                None => gone.push((life, seq)),
            }
        }
        for (worker, after) in feeds {
            let Some(key) = self.replica.feed(&worker).map(|state| state.key.clone()) else { continue };
            if after.as_ref().is_some_and(|after| *after >= key) {
                continue;
            }
            match self.feeds.after(&worker, after.as_ref()).map(|ops| batch(ops, left)) {
                Some(ops) => left = left.saturating_sub(self.send_pulled_feed(ctx, from, ops)),
                None => trimmed.feeds.push(FeedRow::new(&worker, Some(&key), 0)),
            }
        }
        if !gone.is_empty() || !trimmed.feeds.is_empty() {
            trimmed.lives = ByteBuf::from(encode_lives(gone));
            ctx.send(from, Class::Control, &Message::Trimmed(trimmed));
        }
        true
    }

    /// Sends ops of one log with the chain content that the peer needs, up to about `bytes_max`. Returns the number of bytes.
    fn send_pulled(
        &mut self,
        ctx: &mut Context,
        to: LifeId,
        life: LifeId,
        first: u64,
        ops: Vec<ByteBuf>,
        bytes_max: usize,
    ) -> usize {
        self.emit_changes(ctx);
        let peer = self.content.set_of(&[to]);
        let (mut next, mut spent) = (first, 0);
        let mut rest = ops.into_iter().peekable();
        while spent < bytes_max && rest.peek().is_some() {
            let (mut frame, mut ends, mut bytes) =
                (Ops { life: life.into(), first: next, ..Ops::default() }, Vec::new(), 0);
            while bytes < ctx.sizes.frame_bytes
                && let Some(op) = rest.next()
            {
                bytes += op.len();
                if let Some(end) = self.chain_of(life, &op) {
                    // Content counts, too. Otherwise a frame could need more of it than a pull delivers, and no op would ever follow.
                    let known = |run| self.content.depth(run, Class::Control, peer);
                    bytes += 8 * (end.depth - self.replica.chains().last_known(end, &known).depth) as usize;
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
    fn chain_of(&self, life: LifeId, op: &[u8]) -> Option<BlockRef> {
        self.replica.chains().resolve(decode_op(op, life).ok()?.tip()?)
    }

    fn send_pulled_feed(&mut self, ctx: &mut Context, to: LifeId, ops: Vec<ByteBuf>) -> usize {
        let mut spent = 0;
        let mut rest = ops.into_iter().peekable();
        while rest.peek().is_some() {
            let (mut frame, mut bytes) = (Ops { life: ctx.life.into(), ..Ops::default() }, 0);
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
    pub(crate) fn on_trimmed(&mut self, from: LifeId, trimmed: &Trimmed) -> Option<NotRetained> {
        let lives = decode_lives(&trimmed.lives)?;
        let feeds: Vec<(WorkerId, Option<StoredKey>)> =
            trimmed.feeds.iter().map(FeedRow::read).collect::<Option<_>>()?;
        let lives = lives.into_iter().filter(|(life, seq)| *seq > self.vector.seq(*life)).map(|(life, _)| life);
        let feeds = feeds.into_iter().filter(|(worker, _)| self.feeds.claimed(from, worker).is_some());
        Some(NotRetained { lives: lives.collect(), feeds: feeds.map(|(worker, _)| worker).collect() })
    }
}

/// Copies ops up to a number of bytes, at least one.
fn batch<'a, P: 'a>(ops: impl Iterator<Item = &'a Retained<P>>, bytes_max: usize) -> Vec<ByteBuf> {
    let mut spent = 0;
    let fits = |op: &&Retained<P>| {
        spent += op.bytes.len();
        spent - op.bytes.len() < bytes_max
    };
    ops.take_while(fits).map(|op| ByteBuf::from(op.bytes.to_vec())).collect()
}
