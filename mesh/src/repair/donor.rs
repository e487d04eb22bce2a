//! The serving side of anti-entropy repair.
//!
//! In a repair session, a *receiver* describes its replica in requests, and the *donor* replies with the state that
//! differs. Requests are self-contained, so the donor only stores a *permit* for each session. To bound the work (I9),
//! a donor grants few permits at a time, and limits its bandwidth with a token bucket.
//!
//! Each reply tells the receiver which ops the state reflects. These are the ops in the donor's version vector, plus
//! its *targets*: log positions whose effects the donor itself got through repair, and which its vector does not count
//! yet (P5).

use std::collections::BTreeMap;
use std::time::Duration;

use covey_crdt::codec::{decode_request, encode_reply};
use covey_crdt::id::ReplicaId;
use covey_crdt::mutant;
use covey_crdt::repair::{DiffRequest, ReplySizes};
use serde_bytes::ByteBuf;

use super::Repair;
use crate::class::Class;
use crate::context::Context;
use crate::limits::{
    PERMIT_IDLE_TIMEOUT, PERMIT_RETRY_DELAY, REPLICA_IDS_MAX, REPLIES_PER_REQUEST,
};
use crate::log::Logs;
use crate::members::{Members, Peer};
use crate::phase::Phase;
use crate::time::{MonoTime, millis};
use crate::version_vector::encode_positions;
use crate::wire::{Message, RepairDeferred, RepairEnd, RepairReply, RepairRequest};

/// An admitted repair session.
#[derive(Clone, Copy, Debug)]
struct Permit {
    session: u64,
    expires_at: MonoTime,
    /// The last change to our version vector that was sent in this session.
    vector_version: u64,
}

/// A donor's concurrency limit and rate limit.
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

    /// Grants or renews a session's permit for `ttl`. Returns `false` if other receivers hold all the permits.
    fn try_admit(
        &mut self,
        now: MonoTime,
        receiver: ReplicaId,
        session: u64,
        permits_max: usize,
        ttl: Duration,
    ) -> bool {
        self.permits.retain(|_, permit| permit.expires_at > now);
        if !self.permits.contains_key(&receiver) && self.permits.len() >= permits_max {
            return false;
        }

        let expires_at = now + ttl;
        if let Some(permit) = self.permits.get_mut(&receiver)
            && permit.session == session
        {
            permit.expires_at = expires_at;
        } else {
            // A receiver runs one session at a time, so this replaces any permit from its previous session.
            let permit = Permit {
                session,
                expires_at,
                vector_version: 0,
            };
            self.permits.insert(receiver, permit);
        }
        true
    }

    /// Extends the permit of a receiver that cannot send its next request, because the replies are still on their way.
    pub(crate) fn extend_permit(&mut self, now: MonoTime, receiver: ReplicaId) {
        if let Some(permit) = self.permits.get_mut(&receiver) {
            permit.expires_at = permit.expires_at.max(now + PERMIT_IDLE_TIMEOUT);
        }
    }

    fn release_permit(&mut self, receiver: ReplicaId, session: u64) {
        if let Some(permit) = self.permits.get(&receiver)
            && permit.session == session
        {
            self.permits.remove(&receiver);
        }
    }

    /// Returns the version vector entries for a receiver's next reply: all of them at first, and then only the changes
    /// (R13).
    fn take_vector_changes(&mut self, logs: &Logs, receiver: ReplicaId) -> Vec<(ReplicaId, u64)> {
        let Some(permit) = self.permits.get_mut(&receiver) else {
            return Vec::new();
        };

        let (changes, version) = logs
            .vector
            .replica_ids_since(permit.vector_version, REPLICA_IDS_MAX);
        permit.vector_version = version;
        changes
    }
}

impl Repair {
    /// Releases a receiver's permit at the end of its session.
    pub(crate) fn on_end(&mut self, logs: &mut Logs, from: ReplicaId, end: &RepairEnd) {
        self.donor.release_permit(from, end.session);
        logs.content.forget_sent(from);
    }

    /// Serves a repair request, or tells the receiver that it cannot be served now.
    pub(crate) fn on_request(
        &mut self,
        ctx: &mut Context,
        logs: &mut Logs,
        members: &Members,
        from: ReplicaId,
        message: &RepairRequest,
    ) {
        let Ok(request) = decode_request(&message.request) else {
            return ctx.reject_frame(from);
        };
        if let Err(deferral) = self.admit_request(ctx, members, from, message.session) {
            return ctx.send(from, Class::Control, &Message::RepairDeferred(deferral));
        }

        // If the receiver lacks block hashes that we believed it had, forget what we have sent it.
        if message.resend_content {
            logs.content.forget_sent(from);
        }
        self.send_replies(ctx, logs, from, message, request);
    }

    /// Checks a request against the concurrency limit and the rate limit. Returns the deferral to send if the request
    /// cannot be served now.
    fn admit_request(
        &mut self,
        ctx: &Context,
        members: &Members,
        receiver: ReplicaId,
        session: u64,
    ) -> Result<(), RepairDeferred> {
        // A node that is still joining the mesh cannot be a donor. A zero delay tells the receiver not to retry.
        if !self.has_joined {
            return Err(RepairDeferred {
                session,
                retry_after_ms: 0,
                has_permit: false,
            });
        }

        let donor = &mut self.donor;
        let ttl = members.get(receiver).map_or(PERMIT_IDLE_TIMEOUT, |peer| {
            peer.stall_timeout(PERMIT_IDLE_TIMEOUT)
        });

        // Sessions that share a thin link all finish late, so receivers should spread over the donors. The other permits
        // are for joining gateways, which cannot serve requests until they have a replica.
        let is_joining = members.get(receiver).and_then(Peer::phase) == Some(Phase::Joining);
        let permits_max = if is_joining { ctx.sizes.permits } else { 1 };

        if !donor.try_admit(ctx.now, receiver, session, permits_max, ttl) {
            return Err(RepairDeferred {
                session,
                retry_after_ms: millis(PERMIT_RETRY_DELAY),
                has_permit: false,
            });
        }

        let wait = donor.budget.wait(ctx.now, ctx.sizes.repair_bytes_per_s);
        if !wait.is_zero() {
            return Err(RepairDeferred {
                session,
                retry_after_ms: millis(wait),
                has_permit: true,
            });
        }
        Ok(())
    }

    /// Sends up to [`REPLIES_PER_REQUEST`] replies to a request, and charges them to the rate limit. The receiver has
    /// to ask again for anything that does not fit.
    fn send_replies(
        &mut self,
        ctx: &mut Context,
        logs: &mut Logs,
        to: ReplicaId,
        message: &RepairRequest,
        mut request: DiffRequest,
    ) {
        let sizes = ReplySizes {
            bucket_segments: ctx.sizes.bucket_segments,
            buckets: ctx.sizes.buckets,
            bytes: ctx.sizes.reply_bytes,
        };

        for reply_number in 1..=REPLIES_PER_REQUEST {
            // `logs.content` tracks which block hashes this session has sent. Flushing the replica's changes brings
            // it up to date.
            logs.emit_changes(ctx);
            let known_depth = |run| {
                if message.wants_content {
                    logs.content.sent_depth(to, run)
                } else {
                    u32::MAX
                }
            };
            let diff = logs.replica.reply(&request, sizes, &known_depth);

            // Send the missing block hashes first, so that they arrive before the reply that refers to them.
            let content_bytes = logs.content.send_for_repair(ctx, to, diff.chunks);
            let encoded = ByteBuf::from(encode_reply(&diff.reply));
            self.donor.budget.spend(content_bytes + encoded.len());

            let reply = RepairReply {
                session: message.session,
                reply: encoded,
                vector: ByteBuf::from(encode_positions(self.donor.take_vector_changes(logs, to))),
                targets: ByteBuf::from(encode_positions(self.unmet_targets())),
                digest: logs.replica.digest().0.to_be_bytes(),
                has_more: diff.rest.is_some() && reply_number < REPLIES_PER_REQUEST,
            };
            ctx.send(to, Class::Repair, &Message::RepairReply(Box::new(reply)));

            match diff.rest {
                Some(rest) => request = rest,
                None => break,
            }
        }
    }

    /// Returns the targets that this replica's version vector has yet to reach. Anyone who merges its state must wait
    /// for them too (P5).
    pub(crate) fn unmet_targets(&self) -> Vec<(ReplicaId, u64)> {
        if mutant::is_active("piece-without-target") {
            return Vec::new();
        }

        self.targets
            .iter()
            .map(|(writer, seq)| (*writer, *seq))
            .take(REPLICA_IDS_MAX)
            .collect()
    }
}

/// A token bucket that holds up to one second's worth of bytes.
///
/// A reply may overdraw the bucket. The next request then has to wait until the debt is paid off.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ByteBudget {
    /// The available bytes. Negative while the bucket is overdrawn.
    balance: i64,
    refilled_at: MonoTime,
}

impl ByteBudget {
    /// Creates a full bucket. The first refill caps the balance at the bucket's capacity.
    const fn new(now: MonoTime) -> Self {
        Self {
            balance: i64::MAX,
            refilled_at: now,
        }
    }

    /// Refills the bucket, and returns how long it will take for the balance to become positive, or 0 if it already is.
    pub(crate) fn wait(&mut self, now: MonoTime, bytes_per_s: u64) -> Duration {
        let bytes_per_s = i64::try_from(bytes_per_s.max(1)).unwrap_or(i64::MAX);
        self.refill(now, bytes_per_s);
        if self.balance > 0 {
            return Duration::ZERO;
        }

        let bytes_needed = (1 - self.balance).unsigned_abs();
        let wait_ms = bytes_needed
            .saturating_mul(1_000)
            .div_ceil(bytes_per_s.unsigned_abs());
        Duration::from_millis(wait_ms)
    }

    fn refill(&mut self, now: MonoTime, bytes_per_s: i64) {
        const US_PER_S: i64 = 1_000_000;

        let elapsed_us = now.us.saturating_sub(self.refilled_at.us);
        let elapsed_us = i64::try_from(elapsed_us).unwrap_or(i64::MAX);
        let earned = bytes_per_s.saturating_mul(elapsed_us) / US_PER_S;
        self.balance = self.balance.saturating_add(earned).min(bytes_per_s);

        // Only consume the time that earned whole bytes, so that fractions carry over to the next refill.
        self.refilled_at.us += (earned.saturating_mul(US_PER_S) / bytes_per_s).unsigned_abs();
    }

    pub(crate) fn spend(&mut self, bytes: usize) {
        let bytes = i64::try_from(bytes).unwrap_or(i64::MAX);
        self.balance = self.balance.saturating_sub(bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wait_ms(budget: &mut ByteBudget, now_ms: u64, bytes_per_s: u64) -> u64 {
        millis(budget.wait(MonoTime::from_ms(now_ms), bytes_per_s))
    }

    #[test]
    fn an_excess_is_compensated_at_the_stated_rate() {
        let mut budget = ByteBudget::new(MonoTime::from_ms(0));
        assert_eq!(wait_ms(&mut budget, 0, 1_000), 0);
        budget.spend(3_000);
        let wait = wait_ms(&mut budget, 0, 1_000);
        assert_eq!(wait, 2_001);
        assert_eq!(wait_ms(&mut budget, 2_000, 1_000), 1);
        assert_eq!(wait_ms(&mut budget, wait, 1_000), 0);
        budget.spend(1);
        assert_eq!(
            wait_ms(&mut budget, 60_000, 1_000),
            0,
            "at most one second is saved up"
        );
        budget.spend(1_000);
        assert_eq!(wait_ms(&mut budget, 60_000, 1_000), 1);
    }

    #[test]
    fn a_rate_below_a_byte_per_millisecond_is_not_lost_to_rounding() {
        let mut budget = ByteBudget::new(MonoTime::from_ms(0));
        assert_eq!(wait_ms(&mut budget, 0, 100), 0);
        budget.spend(110);
        let waits = (1..=200).find(|ms| wait_ms(&mut budget, *ms, 100) == 0);
        assert_eq!(waits, Some(110));
    }

    #[test]
    fn a_new_session_replaces_the_permit_of_the_old_one_and_others_wait() {
        let mut donor = Donor::new(MonoTime::default());
        let ttl = Duration::from_millis(100);
        let mut admit = |ms, receiver, session| {
            donor.try_admit(MonoTime::from_ms(ms), ReplicaId(receiver), session, 2, ttl)
        };
        assert!(admit(0, 1, 1) && admit(0, 2, 1) && !admit(0, 3, 1));
        assert!(admit(0, 1, 2) && !admit(0, 3, 1), "in place of its first");
        assert!(admit(150, 3, 1), "permits without requests expire");
    }
}
