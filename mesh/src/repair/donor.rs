//! The donor's side of repair sessions: replies from its own state, to few receivers at the same time and within a byte
//! budget.
//!
//! A donor stores only a permit per receiver. Requests contain everything else.
//!
//! Upholds P5 and I9.

use std::collections::BTreeMap;

use covey_crdt::codec::{decode_request, encode_reply};
use covey_crdt::id::ReplicaId;
use covey_crdt::mutant;
use covey_crdt::repair::{DiffRequest, ReplySizes};
use serde_bytes::ByteBuf;

use super::Repair;
use crate::class::Class;
use crate::context::Context;
use crate::input::MonoTime;
use crate::limits::{PERMIT_IDLE_MS, PERMIT_RETRY_MS, REPLICA_IDS_MAX, REPLIES_PER_REQUEST};
use crate::log::Logs;
use crate::members::{Members, SentVersionVector};
use crate::version_vector::encode_replica_ids;
use crate::wire::{Message, RepairDeferred, RepairEnd, RepairReply, RepairRequest};

/// Permission of a receiver to send requests.
#[derive(Clone, Copy, Debug)]
struct Permit {
    session: u64,
    until: MonoTime,
    /// Version of the own vector that the receiver has.
    vector_sent: u64,
}

/// Permits and byte budget.
#[derive(Clone, Debug)]
pub(crate) struct Donor {
    permits: BTreeMap<ReplicaId, Permit>,
    pub(crate) budget: ByteBudget,
}

impl Donor {
    pub(super) const fn new(now: MonoTime) -> Self {
        Self {
            permits: BTreeMap::new(),
            budget: ByteBudget::new(now),
        }
    }

    pub(super) fn forget_peer(&mut self, peer: ReplicaId) {
        self.permits.remove(&peer);
    }

    /// Returns the permit if the session has or gets one.
    fn permit(
        &mut self,
        now: MonoTime,
        receiver: ReplicaId,
        session: u64,
        most: usize,
        idle_ms: u64,
    ) -> Option<&mut Permit> {
        self.permits.retain(|_, permit| permit.until > now);
        let until = now.plus_ms(idle_ms);
        let is_known = self
            .permits
            .get(&receiver)
            .is_some_and(|permit| permit.session == session);
        if !is_known {
            // A receiver has one session at a time: a new one replaces its old permit.
            if !self.permits.contains_key(&receiver) && self.permits.len() >= most {
                return None;
            }
            self.permits.insert(
                receiver,
                Permit {
                    session,
                    until,
                    vector_sent: 0,
                },
            );
        }
        let permit = self.permits.get_mut(&receiver)?;
        permit.until = until;
        Some(permit)
    }

    fn end(&mut self, receiver: ReplicaId, session: u64) {
        if self
            .permits
            .get(&receiver)
            .is_some_and(|permit| permit.session == session)
        {
            self.permits.remove(&receiver);
        }
    }
}

impl Repair {
    /// Handles the end of a receiver's session. Exchanges then repeat the positions of all feeds: the receiver ignored
    /// those of workers that it considered removed, and the session can have added such workers again.
    pub(crate) fn on_end(&mut self, members: &mut Members, from: ReplicaId, end: &RepairEnd) {
        self.donor.end(from, end.session);
        if let Some(peer) = members.peers.get_mut(&from) {
            peer.sent = SentVersionVector {
                replica_ids: peer.sent.replica_ids,
                ..SentVersionVector::default()
            };
        }
    }

    /// Replies to a request, or defers it.
    pub(crate) fn on_request(
        &mut self,
        ctx: &mut Context,
        logs: &mut Logs,
        members: &Members,
        from: ReplicaId,
        message: &RepairRequest,
    ) {
        let Ok(request) = decode_request(&message.request) else {
            return ctx.malformed(from, 0);
        };
        let defer = |ctx: &mut Context, retry_after_ms, has_permit| {
            let deferred = RepairDeferred {
                session: message.session,
                retry_after_ms,
                has_permit,
            };
            ctx.send(from, Class::Control, &Message::RepairDeferred(deferred));
        };
        if !self.has_joined {
            return defer(ctx, 0, false);
        }
        let idle_ms = members
            .get(from)
            .map_or(PERMIT_IDLE_MS, |peer| peer.timeout_ms(PERMIT_IDLE_MS, 8));
        if self
            .donor
            .permit(ctx.now, from, message.session, ctx.sizes.permits, idle_ms)
            .is_none()
        {
            return defer(ctx, PERMIT_RETRY_MS, false);
        }
        let wait_ms = self
            .donor
            .budget
            .wait_ms(ctx.now, ctx.sizes.repair_bytes_per_s);
        if wait_ms > 0 {
            return defer(ctx, wait_ms, true);
        }
        if message.resend_content {
            logs.content.retract_all(from);
        }
        self.reply(ctx, logs, from, message.session, request);
    }

    fn reply(
        &mut self,
        ctx: &mut Context,
        logs: &mut Logs,
        to: ReplicaId,
        session: u64,
        request: DiffRequest,
    ) {
        let mut next = Some(request);
        for nth in 1..=REPLIES_PER_REQUEST {
            let Some(request) = next.take() else { return };
            logs.emit_changes(ctx);
            let sizes = ReplySizes {
                bucket_segments: ctx.sizes.bucket_segments,
                buckets: ctx.sizes.buckets,
                bytes: ctx.sizes.reply_bytes,
            };
            let peer = logs.content.set_of(&[to]);
            let answer = logs.replica.reply(&request, sizes, &|run| {
                logs.content.depth(run, Class::Repair, peer)
            });
            next = answer.rest.filter(|_| nth < REPLIES_PER_REQUEST);
            let content_bytes = logs.send_chunks(ctx, to, answer.chunks);
            let reply = ByteBuf::from(encode_reply(&answer.reply));
            self.donor.budget.spend(content_bytes + reply.len());
            let vector = ByteBuf::from(encode_replica_ids(self.vector_for(logs, to)));
            let targets = ByteBuf::from(encode_replica_ids(self.own_targets()));
            let reply = RepairReply {
                session,
                reply,
                vector,
                targets,
                more: next.is_some(),
            };
            ctx.send(to, Class::Repair, &Message::RepairReply(Box::new(reply)));
        }
    }

    /// Returns the own vector with the first reply, then its changes (R13).
    fn vector_for(&mut self, logs: &Logs, receiver: ReplicaId) -> Vec<(ReplicaId, u64)> {
        let Some(permit) = self.donor.permits.get_mut(&receiver) else {
            return Vec::new();
        };
        let (changed, version) = logs
            .vector
            .replica_ids_since(permit.vector_sent, REPLICA_IDS_MAX);
        permit.vector_sent = version;
        changed
    }

    /// Returns the positions that this replica waits for itself (P5).
    pub(crate) fn own_targets(&self) -> Vec<(ReplicaId, u64)> {
        if mutant::is_active("piece-without-target") {
            return Vec::new();
        }
        self.targets
            .iter()
            .map(|(replica_id, seq)| (*replica_id, *seq))
            .take(REPLICA_IDS_MAX)
            .collect()
    }
}

/// A budget of bytes per second. One reply can exceed it; the next one waits until the excess is compensated.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ByteBudget {
    /// Available bytes; negative after an excess.
    left: i64,
    at: MonoTime,
}

impl ByteBudget {
    const fn new(now: MonoTime) -> Self {
        Self {
            left: i64::MAX,
            at: now,
        }
    }

    /// Returns the milliseconds until bytes are available; 0 if some are.
    pub(crate) fn wait_ms(&mut self, now: MonoTime, bytes_per_s: u64) -> u64 {
        let rate = i64::try_from(bytes_per_s.max(1)).unwrap_or(i64::MAX);
        let since_us = i64::try_from(now.us.saturating_sub(self.at.us)).unwrap_or(i64::MAX);
        let earned = rate.saturating_mul(since_us) / 1_000_000;
        self.left = self.left.saturating_add(earned).min(rate);
        // The remainder of the division counts next time.
        self.at.us += (earned.saturating_mul(1_000_000) / rate).unsigned_abs();
        if self.left > 0 {
            0
        } else {
            (1 - self.left)
                .unsigned_abs()
                .saturating_mul(1_000)
                .div_ceil(rate.unsigned_abs())
        }
    }

    pub(crate) fn spend(&mut self, bytes: usize) {
        self.left = self
            .left
            .saturating_sub(i64::try_from(bytes).unwrap_or(i64::MAX));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_excess_is_compensated_at_the_stated_rate() {
        let mut budget = ByteBudget::new(MonoTime::from_ms(0));
        assert_eq!(budget.wait_ms(MonoTime::from_ms(0), 1_000), 0);
        budget.spend(3_000);
        let wait = budget.wait_ms(MonoTime::from_ms(0), 1_000);
        assert_eq!(wait, 2_001);
        assert_eq!(budget.wait_ms(MonoTime::from_ms(2_000), 1_000), 1);
        assert_eq!(budget.wait_ms(MonoTime::from_ms(wait), 1_000), 0);
        budget.spend(1);
        assert_eq!(
            budget.wait_ms(MonoTime::from_ms(60_000), 1_000),
            0,
            "at most one second is saved up"
        );
        budget.spend(1_000);
        assert_eq!(budget.wait_ms(MonoTime::from_ms(60_000), 1_000), 1);
    }

    #[test]
    fn a_rate_below_a_byte_per_millisecond_is_not_lost_to_rounding() {
        let mut budget = ByteBudget::new(MonoTime::from_ms(0));
        assert_eq!(budget.wait_ms(MonoTime::from_ms(0), 100), 0);
        budget.spend(110);
        let waits = (1..=200).find(|ms| budget.wait_ms(MonoTime::from_ms(*ms), 100) == 0);
        assert_eq!(waits, Some(110));
    }

    #[test]
    fn a_new_session_replaces_the_permit_of_the_old_one_and_others_wait() {
        let mut donor = Donor::new(MonoTime::default());
        let mut admit = |ms, receiver, session| {
            donor
                .permit(MonoTime::from_ms(ms), ReplicaId(receiver), session, 2, 100)
                .is_some()
        };
        assert!(admit(0, 1, 1) && admit(0, 2, 1) && !admit(0, 3, 1));
        assert!(admit(0, 1, 2) && !admit(0, 3, 1), "in place of its first");
        assert!(admit(150, 3, 1), "permits without requests expire");
    }
}
