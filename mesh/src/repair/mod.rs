//! Repair sessions and the phase of the replica: joining, clean, dirty (P4-P6, P13, R7).
//!
//! A session transfers the state that one donor has and this replica does not. The replica is dirty from the first
//! merged reply, adopts the donor's first vector after the last one, and is clean again when its own vector reaches
//! every position that a merged reply named. If an op was lost with its writer, the replica stops waiting after a while
//! (P6).
//!
//! Adopting the first vector is exact: state that was equal when it was compared contained at least the ops of that
//! vector, state that differed was sent, and both only grow.
//!
//! A session starts if ops are no longer retained, if digests differ at equal vectors or unchanged for 5 s (once for
//! each digest), if chain content cannot be fetched, and once a minute with a random
//! peer (anti-entropy, P13). After a session, the donor's next exchange repeats the positions of
//! all feeds, because the receiver ignored those of workers that it considered removed.

mod donor;
mod session;

use std::collections::BTreeMap;

use covey_crdt::codec::{decode_reply, encode_request};
use covey_crdt::id::ReplicaId;
use covey_crdt::mutant;
use covey_crdt::repair::MergeError;
use serde_bytes::ByteBuf;

pub(crate) use self::donor::ByteBudget;
use self::donor::Donor;
use self::session::Session;
use crate::class::Class;
use crate::context::Context;
use crate::input::MonoTime;
use crate::limits::{ALL_JOINING_MS, ALONE_MS, RETRY_AFTER_MS_MAX, SESSION_MS, STUCK_MS};
use crate::log::Logs;
use crate::members::Members;
use crate::observe::mesh_event::{AbortReason, MeshEvent, RepairReason};
use crate::phase::Phase;
use crate::version_vector::decode_replica_ids;
use crate::wire::{Message, RepairDeferred, RepairEnd, RepairReply, RepairRequest};

/// Time for which a donor that failed is avoided, in milliseconds.
const AVOID_MS: u64 = 1_000;
/// The same if another donor would have been faster, in milliseconds.
const AVOID_SLOW_MS: u64 = 10_000;
/// The same if its timestamps are ahead of the local clock, in milliseconds.
const AVOID_FUTURE_MS: u64 = 5_000;
/// A joining gateway gives up a donor this many times sooner if it has sent nothing.
const UNANSWERED_DIVISOR: u64 = 16;

/// Repair sessions of a node, as receiver and as donor.
#[derive(Clone, Debug)]
pub(crate) struct Repair {
    has_joined: bool,
    pub(crate) started_at: MonoTime,
    all_joining_since: Option<MonoTime>,
    session: Option<Session>,
    /// Overdue time after which a slow donor is given up, in milliseconds.
    overdue_ms_max: u64,
    /// Positions that the vector must reach before the replica is clean.
    targets: BTreeMap<ReplicaId, u64>,
    progress_at: MonoTime,
    periodic_at: Option<MonoTime>,
    pub(crate) donor: Donor,
}

impl Repair {
    /// A gateway that expects no peers has joined from the start.
    pub(crate) fn new(now: MonoTime, expects_peers: bool) -> Self {
        Self {
            has_joined: !expects_peers,
            started_at: now,
            all_joining_since: None,
            session: None,
            overdue_ms_max: SESSION_MS,
            targets: BTreeMap::new(),
            progress_at: now,
            periodic_at: None,
            donor: Donor::new(now),
        }
    }

    pub(crate) fn phase(&self) -> Phase {
        let has_merged = self
            .session
            .as_ref()
            .is_some_and(|session| session.has_merged);
        Phase::new(self.has_joined, has_merged, !self.targets.is_empty())
    }

    pub(crate) const fn has_joined(&self) -> bool {
        self.has_joined
    }

    pub(crate) const fn is_running(&self) -> bool {
        self.session.is_some()
    }

    /// Starts a session, unless one is in progress.
    pub(crate) fn start(
        &mut self,
        ctx: &mut Context,
        logs: &Logs,
        donor: ReplicaId,
        why: RepairReason,
    ) {
        if self.session.is_none() {
            self.session = Some(Session::new(ctx, donor));
            ctx.record_event(MeshEvent::RepairStarted { donor, why });
            self.request(ctx, logs, false);
        }
    }

    /// Starts a session with a peer that has another digest. A state that was merged is not fetched again, from any
    /// peer: that peer is the one that misses something, and it may be unable to fetch it for a while.
    pub(crate) fn on_mismatch(
        &mut self,
        ctx: &mut Context,
        logs: &Logs,
        members: &Members,
        donor: ReplicaId,
    ) {
        if let Some(digest) = members
            .unmerged(donor, ctx.now)
            .filter(|_| !self.is_running())
        {
            self.start(ctx, logs, donor, RepairReason::Mismatch);
            self.session
                .iter_mut()
                .for_each(|session| session.cause = Some(digest));
        }
    }

    fn request(&mut self, ctx: &mut Context, logs: &Logs, resend_content: bool) {
        let Some(session) = &mut self.session else {
            return;
        };
        let request = ByteBuf::from(encode_request(&session.walk.request(&logs.replica)));
        session.requested(ctx.now, request.len());
        let message = Message::RepairRequest(RepairRequest {
            session: session.id,
            request,
            resend_content,
        });
        ctx.send(session.donor, Class::Control, &message);
    }

    /// Merges a reply of the donor.
    pub(crate) fn on_reply(
        &mut self,
        ctx: &mut Context,
        logs: &mut Logs,
        members: &mut Members,
        from: ReplicaId,
        message: &RepairReply,
    ) {
        let Some(session) = &mut self.session else {
            return;
        };
        if session.donor != from
            || session.id != message.session
            || session.skips_reply(message.more)
        {
            return;
        }
        #[cfg_attr(
            not(feature = "mutants"),
            expect(unused_mut, reason = "only a mutant changes the reply")
        )]
        let (Ok(mut reply), Some(vector), Some(targets)) = (
            decode_reply(&message.reply),
            decode_replica_ids(&message.vector),
            decode_replica_ids(&message.targets),
        ) else {
            self.abort(ctx, Some(members), AbortReason::Malformed);
            return ctx.malformed(from, 0);
        };
        // Rule c: timestamps ahead of the local clock are not merged.
        if reply
            .newest()
            .is_some_and(|timestamp| ctx.is_future(timestamp))
            && !mutant::is_active("future-slice-accepted")
        {
            return self.abort(ctx, Some(members), AbortReason::FutureTimestamp);
        }
        #[cfg(feature = "mutants")]
        if logs.loses_placements {
            reply.drop_coverage();
        }
        session.donor_vector.extend(vector);
        let (newest, has_state) = (reply.newest(), !reply.is_empty());
        match session.walk.merge(&mut logs.replica, reply) {
            Ok(merged) => {
                session.merged(ctx.now, message, merged);
                if let Some(peer) = members
                    .peers
                    .get_mut(&from)
                    .filter(|_| session.walk.is_done())
                {
                    peer.merged = session.cause.or(peer.merged);
                }
                newest
                    .into_iter()
                    .for_each(|timestamp| logs.observe_timestamp(timestamp));
                logs.sync_feeds();
                if has_state {
                    self.add_targets(ctx.now, logs, targets, message.more);
                }
                self.proceed(ctx, logs, message.more);
            }
            Err(MergeError::Unresolved(_)) => {
                session.skip_replies(message.more);
                self.request(ctx, logs, true);
            }
            Err(MergeError::Mismatched) => {
                self.abort(ctx, Some(members), AbortReason::Malformed);
                ctx.malformed(from, 0);
            }
        }
    }

    /// The replica is dirty until its vector reaches the donor's vector and the donor's own targets (P4, P5).
    fn add_targets(
        &mut self,
        now: MonoTime,
        logs: &Logs,
        targets: Vec<(ReplicaId, u64)>,
        more: bool,
    ) {
        let Some(session) = &mut self.session else {
            return;
        };
        if mutant::is_active("dirty-at-session-end") && (more || !session.walk.is_done()) {
            return;
        }
        session.has_merged = true;
        let vector = session.donor_vector.iter().map(|(id, seq)| (*id, *seq));
        let positions: Vec<_> = vector.chain(targets).collect();
        self.raise_targets(now, logs, positions.into_iter());
    }

    pub(crate) fn raise_targets(
        &mut self,
        now: MonoTime,
        logs: &Logs,
        positions: impl Iterator<Item = (ReplicaId, u64)>,
    ) {
        for (replica_id, seq) in positions {
            if seq > logs.vector.seq(replica_id) && replica_id > logs.vector.watermark() {
                let target = self.targets.entry(replica_id).or_default();
                if seq > *target {
                    // A session that only repeats earlier targets is no progress (P6).
                    (*target, self.progress_at) = (seq, now);
                }
            }
        }
    }

    fn proceed(&mut self, ctx: &mut Context, logs: &mut Logs, more: bool) {
        let Some(session) = &self.session else { return };
        if session.walk.is_done() {
            self.finish(ctx, logs);
        } else if !more {
            self.request(ctx, logs, false);
        }
    }

    fn finish(&mut self, ctx: &mut Context, logs: &mut Logs) {
        let Some(session) = self.session.take() else {
            return;
        };
        self.overdue_ms_max = SESSION_MS;
        let adopted = if mutant::is_active("adopts-v-end") {
            &session.donor_vector
        } else {
            &session.start
        };
        for (replica_id, seq) in adopted {
            logs.jump(ctx, *replica_id, *seq);
        }
        ctx.send(
            session.donor,
            Class::Control,
            &Message::RepairEnd(RepairEnd {
                session: session.id,
            }),
        );
        ctx.record_event(MeshEvent::RepairDone {
            donor: session.donor,
            cost: session.cost,
        });
        logs.drain_all(ctx);
        self.meet_targets(ctx.now, logs);
        self.join(ctx);
    }

    fn join(&mut self, ctx: &mut Context) {
        if !self.has_joined {
            self.has_joined = true;
            ctx.record_event(MeshEvent::Joined);
        }
    }

    /// Removes the targets that the vector has reached. Called after ops were applied.
    pub(crate) fn meet_targets(&mut self, now: MonoTime, logs: &Logs) {
        let before = self.targets.len();
        if before == 0 {
            return;
        }
        let vector = &logs.vector;
        self.targets.retain(|replica_id, seq| {
            *replica_id > vector.watermark() && vector.seq(*replica_id) < *seq
        });
        if self.targets.len() < before {
            self.progress_at = now;
        }
    }

    /// Counts chain content that the donor sent.
    pub(crate) fn on_content(&mut self, from: ReplicaId, bytes: usize) {
        if let Some(session) = self
            .session
            .as_mut()
            .filter(|session| session.donor == from)
        {
            session.cost.content_bytes += bytes as u64;
        }
    }

    /// Runs maintenance: timeouts, joining, lost ops and the periodic session.
    pub(crate) fn maintain(&mut self, ctx: &mut Context, logs: &Logs, members: &mut Members) {
        self.check_session(ctx, logs, members);
        self.try_to_join(ctx, logs, members);
        self.drop_lost_targets(ctx);
        self.start_periodic(ctx, logs, members);
    }

    /// A joining gateway fetches the state of a ready peer. Without one, it is ready after a while (R7).
    fn try_to_join(&mut self, ctx: &mut Context, logs: &Logs, members: &Members) {
        if self.has_joined || self.session.is_some() {
            return;
        }
        let donors = members.donors(ctx.now);
        if let Some(donor) = ctx.pick(&donors) {
            return self.start(ctx, logs, donor, RepairReason::Bootstrap);
        }
        let mut phases = members
            .peers
            .values()
            .filter_map(|peer| peer.phase())
            .peekable();
        if phases.peek().is_none() {
            self.all_joining_since = None;
            if ctx.now.since_ms(self.started_at) >= ALONE_MS {
                self.join(ctx);
            }
        } else if phases.all(|phase| phase == Phase::Joining) {
            let since = *self.all_joining_since.get_or_insert(ctx.now);
            if ctx.now.since_ms(since) >= ALL_JOINING_MS {
                self.join(ctx);
            }
        } else {
            self.all_joining_since = None;
        }
    }

    /// P6: ops that were lost with their writers never arrive. Their effects stay in the replica.
    fn drop_lost_targets(&mut self, ctx: &mut Context) {
        let is_stuck = !self.targets.is_empty()
            && self.session.is_none()
            && ctx.now.since_ms(self.progress_at) >= STUCK_MS;
        if is_stuck && !mutant::is_active("targets-kept") {
            ctx.record_event(MeshEvent::TargetsDropped {
                replica_ids: u32::try_from(self.targets.len()).unwrap_or(u32::MAX),
            });
            self.targets.clear();
        }
    }

    /// P13: in a busy mesh, vectors are rarely equal, so lost ops are not detected by comparing digests.
    fn start_periodic(&mut self, ctx: &mut Context, logs: &Logs, members: &Members) {
        let due = *self
            .periodic_at
            .get_or_insert_with(|| ctx.jittered(ctx.sizes.periodic_repair_ms));
        if due > ctx.now || !self.has_joined || mutant::is_active("no-periodic-repair") {
            return;
        }
        self.periodic_at = Some(ctx.jittered(ctx.sizes.periodic_repair_ms));
        let donors = members.donors(ctx.now);
        if let Some(donor) = ctx.pick(&donors) {
            self.start(ctx, logs, donor, RepairReason::Periodic);
        }
    }

    /// Starts a new replica ID. A gateway that keeps its replica stays ready.
    pub(crate) fn adopt_replica_id(
        &mut self,
        now: MonoTime,
        is_discarded: bool,
        expects_peers: bool,
    ) {
        let keeps = self.has_joined && !is_discarded;
        let targets = if keeps {
            std::mem::take(&mut self.targets)
        } else {
            BTreeMap::new()
        };
        *self = Self {
            targets,
            ..Self::new(now, expects_peers && !keeps)
        };
    }
}

/// Repair sessions that pause or end early: the donor defers, is slow, or loses its link. Upholds I10.
impl Repair {
    /// Handles a donor that does not reply now. Another donor can take over until state was merged.
    pub(crate) fn on_deferred(
        &mut self,
        ctx: &mut Context,
        logs: &Logs,
        members: &mut Members,
        from: ReplicaId,
        message: &RepairDeferred,
    ) {
        let Some(session) = &mut self.session else {
            return;
        };
        if session.donor != from || session.id != message.session {
            return;
        }
        if message.retry_after_ms == 0 {
            return self.abort(ctx, Some(members), AbortReason::Refused);
        }
        let retry_after_ms = message.retry_after_ms.min(RETRY_AFTER_MS_MAX);
        let until = ctx.now.plus_ms(retry_after_ms);
        ctx.record_event(MeshEvent::RepairDeferred {
            donor: from,
            retry_after_ms,
        });
        if session.has_merged || message.has_permit {
            return session.deferred(until);
        }
        let trimmed = std::mem::take(&mut session.trimmed);
        self.session = None;
        if let Some(peer) = members.peers.get_mut(&from) {
            peer.avoid_until = Some(until);
        }
        self.retry_trimmed(ctx, logs, members, trimmed);
    }

    /// Ends the session, and avoids its donor for a while if `members` is given.
    fn abort(&mut self, ctx: &mut Context, members: Option<&mut Members>, why: AbortReason) {
        let Some(session) = self.session.take() else {
            return;
        };
        let avoid_ms = if why == AbortReason::FutureTimestamp {
            // The receiver tries again until its clock has caught up. If it kept its permit, others would wait as long
            // (I10).
            let end = RepairEnd {
                session: session.id,
            };
            ctx.send(session.donor, Class::Control, &Message::RepairEnd(end));
            AVOID_FUTURE_MS
        } else {
            AVOID_MS
        };
        if let Some(peer) = members.and_then(|members| members.peers.get_mut(&session.donor)) {
            peer.avoid_until = Some(ctx.now.plus_ms(avoid_ms));
        }
        ctx.record_event(MeshEvent::RepairAborted {
            donor: session.donor,
            why,
        });
    }

    /// Repeats a deferred request, or gives up a donor that is gone, silent or slow.
    fn check_session(&mut self, ctx: &mut Context, logs: &Logs, members: &mut Members) {
        let Some(session) = &mut self.session else {
            return;
        };
        let Some(peer) = members.get(session.donor).filter(|peer| peer.is_accepted()) else {
            return self.abort(ctx, None, AbortReason::LinkDown);
        };
        match session.retry_at() {
            Some(at) if at <= ctx.now => self.request(ctx, logs, false),
            Some(_) => {}
            None if ctx.now.since_ms(session.progress_at()) >= peer.timeout_ms(SESSION_MS, 8) => {
                self.abort(ctx, Some(members), AbortReason::Timeout);
            }
            None => {
                session.count_overdue(ctx.now, logs, members);
                // In a rolling update, a new gateway often selects a donor that has just stopped. Before the first
                // reply, a change of the donor loses nothing.
                let is_unanswered = !self.has_joined
                    && session.cost.replies == 0
                    && session.cost.content_bytes == 0;
                let divisor = if is_unanswered { UNANSWERED_DIVISOR } else { 1 };
                if session.overdue_ms >= self.overdue_ms_max / divisor {
                    // The limit doubles, so that a session also ends if all donors are slow, or only this one has the
                    // state.
                    self.overdue_ms_max = self.overdue_ms_max.saturating_mul(2);
                    // Ops are pulled from their writer, so the next session would return to this donor.
                    if let Some(donor) = members.peers.get_mut(&session.donor) {
                        donor.avoid_until = Some(ctx.now.plus_ms(AVOID_SLOW_MS));
                    }
                    self.abort(ctx, None, AbortReason::Timeout);
                }
            }
        }
    }

    /// Ends the session with a peer after its link went down.
    pub(crate) fn on_link_down(&mut self, ctx: &mut Context, peer: ReplicaId) {
        self.donor.forget_peer(peer);
        if self
            .session
            .as_ref()
            .is_some_and(|session| session.donor == peer)
        {
            self.abort(ctx, None, AbortReason::LinkDown);
        }
    }
}

/// Selects the donor of a repair session for ops that are no longer retained.
///
/// All gateways pull a log from its writer, so all of them ask the writer first. If they waited for
/// it, they would be served one after the other, although each finished session creates another
/// donor. A deferred receiver therefore asks another peer at once. Upholds I10.
impl Repair {
    /// Starts a session for ops that a peer no longer retains. If this peer is unavailable, the
    /// donor is another peer with such ops.
    pub(crate) fn on_trimmed(
        &mut self,
        ctx: &mut Context,
        logs: &Logs,
        members: &Members,
        from: ReplicaId,
        trimmed: Vec<ReplicaId>,
    ) {
        if self.session.is_some() {
            return;
        }
        let is_available = members
            .get(from)
            .is_some_and(|peer| peer.is_available(ctx.now));
        let other = if is_available {
            None
        } else {
            donor_of(ctx, logs, members, &trimmed)
        };
        self.start_for_trimmed(ctx, logs, other.unwrap_or(from), trimmed);
    }

    /// Asks another donor after a deferral, if one has ops of these logs.
    fn retry_trimmed(
        &mut self,
        ctx: &mut Context,
        logs: &Logs,
        members: &Members,
        trimmed: Vec<ReplicaId>,
    ) {
        if let Some(donor) = donor_of(ctx, logs, members, &trimmed) {
            self.start_for_trimmed(ctx, logs, donor, trimmed);
        }
    }

    fn start_for_trimmed(
        &mut self,
        ctx: &mut Context,
        logs: &Logs,
        donor: ReplicaId,
        trimmed: Vec<ReplicaId>,
    ) {
        self.start(ctx, logs, donor, RepairReason::Trimmed);
        if let Some(session) = &mut self.session {
            session.trimmed = trimmed;
        }
    }
}

/// Returns the number of ops of these logs that a peer has and this replica does not.
fn missing_ops(logs: &Logs, peer: ReplicaId, writers: &[ReplicaId]) -> u64 {
    let lead = |writer: &ReplicaId| {
        let claimed = logs.gateways.claimed(peer, writer)?;
        Some(claimed.saturating_sub(logs.vector.seq(*writer)))
    };
    writers.iter().filter_map(lead).fold(0, u64::saturating_add)
}

/// Returns a random one of the available peers that have the most missing ops of these logs, or
/// `None` if none has any.
fn donor_of(
    ctx: &mut Context,
    logs: &Logs,
    members: &Members,
    writers: &[ReplicaId],
) -> Option<ReplicaId> {
    let available = members
        .peers
        .iter()
        .filter(|(_, peer)| peer.is_available(ctx.now) && peer.phase() != Some(Phase::Joining));
    let offers: Vec<_> = available
        .map(|(peer, _)| (*peer, missing_ops(logs, *peer, writers)))
        .collect();
    let most = offers
        .iter()
        .map(|(_, ops)| *ops)
        .max()
        .filter(|ops| *ops > 0)?;
    let best: Vec<_> = offers
        .into_iter()
        .filter(|(_, ops)| *ops == most)
        .map(|(peer, _)| peer)
        .collect();
    ctx.pick(&best)
}
