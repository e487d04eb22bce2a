//! Anti-entropy repair: fetching missing state from a peer when replaying ops is not enough.
//!
//! In a *session*, this node (the *receiver*) compares its replica with that of one peer (the *donor*), and merges
//! whatever differs. A node runs one session at a time. It starts one:
//!
//! - to *join* the mesh at startup (R7),
//! - when ops that it missed were *trimmed* from a peer's log, or the block hashes that they refer to are gone,
//! - when its digest differs from a peer's and pulling ops will not fix that, and
//! - once a minute, with a random peer (P9).
//!
//! The donor keeps applying ops during a session, so every reply includes its current version vector. At the end, the
//! receiver adopts the vector from the *first* reply. This is safe because each part of the state was either found
//! equal or transferred at some later point, and state only grows.
//!
//! Every reply also includes the donor's digest. As soon as the receiver has the same digest, there is nothing left to
//! compare, so the session ends early and adopts the vector from that reply.
//!
//! Later replies can reflect further ops. Their log positions become *targets*, and the replica is *dirty* from the
//! first merge until its version vector reaches them all (P4, P5). Otherwise it is *clean*. If an op was lost along
//! with the gateway that wrote it, the replica eventually gives up on that target (P6).
//!
//! [`donor`] implements the other side of a session.

mod donor;
mod session;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use covey_crdt::codec::decode_reply;
use covey_crdt::id::ReplicaId;
use covey_crdt::mutant;
use covey_crdt::repair::MergeError;

pub(crate) use self::donor::ByteBudget;
use self::donor::Donor;
use self::session::Session;
use crate::context::Context;
use crate::limits::{
    ALL_JOINING_WAIT, JOIN_ALONE_AFTER, MAINTENANCE_PERIOD, REPAIR_TIMEOUT, RETRY_AFTER_MAX,
    STUCK_AFTER,
};
use crate::log::Logs;
use crate::members::{Members, Peer};
use crate::mesh_event::{AbortReason, MeshEvent, RepairReason};
use crate::phase::Phase;
use crate::time::{MonoTime, millis};
use crate::version_vector::decode_positions;
use crate::wire::{RepairDeferred, RepairReply};

/// How long to avoid a donor after a failed session.
const AVOID_FAILED_FOR: Duration = Duration::from_secs(1);
/// How long to avoid a donor that was much slower than the alternatives.
const AVOID_SLOW_FOR: Duration = Duration::from_secs(10);
/// How long to avoid a donor whose state has timestamps in the future.
const AVOID_FUTURE_FOR: Duration = Duration::from_secs(5);
/// Divides the overdue limit while a joining gateway has received nothing from its donor.
const SILENT_DONOR_DIVISOR: u32 = 16;

/// A node's repair state, both as a receiver and as a donor.
#[derive(Clone, Debug)]
pub(crate) struct Repair {
    has_joined: bool,
    /// Whether the node has begun to copy a peer's state, and has not completed any session yet.
    pub(crate) is_partial: bool,
    /// When the node started looking for peers.
    pub(crate) started_at: MonoTime,
    /// When the node first saw that all its peers were joining too.
    all_joining_since: Option<MonoTime>,
    session: Option<Session>,
    /// A donor is abandoned once its replies have been this much later, in total, than another donor's would have been.
    overdue_max: Duration,
    /// The log positions that the version vector must reach before the replica is clean.
    targets: BTreeMap<ReplicaId, u64>,
    /// How many ops the version vector lacked to reach all targets, when that was last computed.
    ops_to_targets: u64,
    /// When a target was last raised, or came closer.
    targets_changed_at: MonoTime,
    next_periodic_at: Option<MonoTime>,
    /// The logs whose next op a peer no longer retains, each with this node's head at that time.
    trimmed_logs: BTreeMap<ReplicaId, u64>,
    /// The donors that were too busy in the current search for a donor.
    busy_donors: BTreeSet<ReplicaId>,
    pub(crate) donor: Donor,
}

impl Repair {
    /// Creates the initial state. A gateway that expects no peers skips the joining phase.
    pub(crate) fn new(now: MonoTime, expects_peers: bool) -> Self {
        Self {
            has_joined: !expects_peers,
            is_partial: false,
            started_at: now,
            all_joining_since: None,
            session: None,
            overdue_max: REPAIR_TIMEOUT,
            targets: BTreeMap::new(),
            ops_to_targets: 0,
            targets_changed_at: now,
            next_periodic_at: None,
            trimmed_logs: BTreeMap::new(),
            busy_donors: BTreeSet::new(),
            donor: Donor::new(now),
        }
    }

    pub(crate) fn phase(&self) -> Phase {
        let has_merged = self
            .session
            .as_ref()
            .is_some_and(|session| session.has_merged);
        let lacks_state = self.is_partial || !self.targets.is_empty();
        Phase::new(self.has_joined, has_merged, lacks_state)
    }

    pub(crate) const fn has_joined(&self) -> bool {
        self.has_joined
    }

    pub(crate) const fn is_running(&self) -> bool {
        self.session.is_some()
    }

    /// Starts a session with `donor`, unless one is already running.
    pub(crate) fn start(
        &mut self,
        ctx: &mut Context,
        logs: &Logs,
        donor: ReplicaId,
        reason: RepairReason,
    ) {
        if self.is_running() {
            return;
        }

        let session = self.session.insert(Session::new(ctx, donor, reason));
        ctx.record_event(MeshEvent::RepairStarted { donor, reason });
        session.send_request(ctx, logs);
    }

    /// Starts a session with a peer whose digest differs from ours.
    ///
    /// Does nothing if a state with that digest was already merged. In that case it is the peer that lacks something,
    /// and another session would not help.
    pub(crate) fn on_mismatch(
        &mut self,
        ctx: &mut Context,
        logs: &Logs,
        members: &Members,
        donor: ReplicaId,
    ) {
        if self.is_running() {
            return;
        }
        let Some(digest) = members.unmerged_digest(donor, ctx.now) else {
            return;
        };

        self.start(ctx, logs, donor, RepairReason::Mismatch);
        if let Some(session) = &mut self.session {
            session.mismatched_digest = Some(digest);
        }
    }

    /// Validates and merges a reply from the donor. Replies to earlier sessions or superseded requests are ignored.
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
        if !session.matches(from, message.session) || session.skip_if_stale(message) {
            return;
        }

        #[cfg_attr(
            not(feature = "mutants"),
            expect(unused_mut, reason = "only fault injection changes the reply")
        )]
        let (Ok(mut reply), Some(vector_changes), Some(donor_targets)) = (
            decode_reply(&message.reply),
            decode_positions(&message.vector),
            decode_positions(&message.targets),
        ) else {
            return self.reject_reply(ctx, members, from);
        };

        // Merging a timestamp from the future would drag our hybrid logical clock along with it (P14).
        let is_from_future = reply.newest().is_some_and(|newest| ctx.is_future(newest));
        if is_from_future && !mutant::is_active("future-slice-accepted") {
            members.avoid_donor(from, ctx.now + AVOID_FUTURE_FOR);
            return self.abort(ctx, AbortReason::FutureTimestamp);
        }

        #[cfg(feature = "mutants")]
        if logs.loses_placements {
            reply.drop_coverage();
        }

        session.donor_vector.extend(vector_changes);
        let has_state = !reply.is_empty();
        match session.merge(ctx.now, logs, message, reply) {
            Ok(()) => {
                if has_state {
                    self.mark_dirty(ctx.now, logs, donor_targets, message.has_more);
                }
                self.continue_session(ctx, logs, members, message.has_more);
            }
            // The reply refers to block hashes that we do not have.
            Err(MergeError::Unresolved(_)) => session.retry_with_all_content(ctx, logs, message),
            Err(MergeError::Mismatched) => self.reject_reply(ctx, members, from),
        }
    }

    /// Aborts the session and closes the link after an invalid reply.
    fn reject_reply(&mut self, ctx: &mut Context, members: &mut Members, donor: ReplicaId) {
        members.avoid_donor(donor, ctx.now + AVOID_FAILED_FOR);
        self.abort(ctx, AbortReason::Malformed);
        ctx.reject_frame(donor);
    }

    /// Marks the replica as dirty after a merge, until it reaches both the donor's version vector (P4) and the donor's
    /// targets (P5).
    fn mark_dirty(
        &mut self,
        now: MonoTime,
        logs: &Logs,
        donor_targets: Vec<(ReplicaId, u64)>,
        more_replies_follow: bool,
    ) {
        let Some(session) = &mut self.session else {
            return;
        };
        if mutant::is_active("dirty-at-session-end") && (more_replies_follow || !session.is_done())
        {
            return;
        }

        session.has_merged = true;

        let donor_vector = session.donor_vector.iter().map(|(id, seq)| (*id, *seq));
        let positions: Vec<_> = donor_vector.chain(donor_targets).collect();
        self.raise_targets(now, logs, positions.into_iter());
    }

    /// Adds a target for each of `positions` that the version vector has not reached.
    pub(crate) fn raise_targets(
        &mut self,
        now: MonoTime,
        logs: &Logs,
        positions: impl Iterator<Item = (ReplicaId, u64)>,
    ) {
        for (writer, seq) in positions {
            if !logs.vector.is_behind(writer, seq) {
                continue;
            }

            // Repeating a known target must not restart the timeout for lost ops (P6).
            let target = self.targets.entry(writer).or_default();
            if seq > *target {
                *target = seq;
                self.targets_changed_at = now;
            }
        }
    }

    /// Takes the next step after a merged reply: finishes the session, sends the next request, or waits for further
    /// replies.
    fn continue_session(
        &mut self,
        ctx: &mut Context,
        logs: &mut Logs,
        members: &mut Members,
        more_replies_follow: bool,
    ) {
        let Some(session) = &mut self.session else {
            return;
        };

        if session.is_done() {
            self.finish(ctx, logs, members);
        } else if !more_replies_follow {
            session.send_request(ctx, logs);
        }
    }

    /// Completes a successful session by adopting the version vector whose state it has merged.
    fn finish(&mut self, ctx: &mut Context, logs: &mut Logs, members: &mut Members) {
        let Some(session) = self.session.take() else {
            return;
        };
        debug_assert!(session.is_done());
        self.overdue_max = REPAIR_TIMEOUT;
        self.is_partial = false;
        self.busy_donors.clear();

        // Remember the digest that was merged, so that the same mismatch does not start another session.
        if let Some(digest) = session.mismatched_digest
            && let Some(donor) = members.peers.get_mut(&session.donor)
        {
            donor.merged_digest = Some(digest);
        }

        let adopted = if mutant::is_active("adopts-v-end") {
            &session.donor_vector
        } else {
            &session.merged_vector
        };
        for (writer, seq) in adopted {
            logs.fast_forward(ctx, *writer, *seq);
        }

        session.send_end(ctx);
        ctx.record_event(MeshEvent::RepairDone {
            donor: session.donor,
            cost: session.cost,
        });

        // Ops that arrived during the session may have been waiting for the gap that was just closed.
        logs.apply_all_held(ctx);
        self.clear_reached_targets(ctx.now, logs);
        self.mark_joined(ctx);
    }

    fn mark_joined(&mut self, ctx: &mut Context) {
        if !self.has_joined {
            self.has_joined = true;
            ctx.record_event(MeshEvent::Joined {
                is_partial: self.is_partial,
            });
        }
    }

    /// Removes the targets that the version vector has reached. Must be called after applying ops.
    pub(crate) fn clear_reached_targets(&mut self, now: MonoTime, logs: &Logs) {
        if self.targets.is_empty() {
            return;
        }

        self.targets
            .retain(|writer, seq| logs.vector.is_behind(*writer, *seq));

        let distances = self.targets.iter();
        let ops_to_targets = distances
            .map(|(writer, seq)| seq - logs.vector.seq(*writer))
            .fold(0, u64::saturating_add);
        if ops_to_targets < self.ops_to_targets {
            self.targets_changed_at = now;
        }
        self.ops_to_targets = ops_to_targets;
    }

    /// Adds received block hashes to the session's traffic statistics, if they came from the donor.
    pub(crate) fn on_content(&mut self, from: ReplicaId, bytes: usize) {
        if let Some(session) = &mut self.session
            && session.donor == from
        {
            session.cost.content_bytes += bytes as u64;
        }
    }

    /// Runs the periodic work: checks timeouts, and starts a session if one is due.
    pub(crate) fn maintain(&mut self, ctx: &mut Context, logs: &Logs, members: &mut Members) {
        self.check_session(ctx, logs, members);
        self.try_to_join(ctx, logs, members);
        self.start_for_trimmed(ctx, logs, members);
        self.drop_lost_targets(ctx);

        // A routine session would transfer the effects of the ops that are being pulled a second time.
        if !logs.is_catching_up(ctx, members) {
            self.start_periodic(ctx, logs, members);
        }
    }

    /// Starts a joining gateway's bootstrap session. If no peer has any state to offer, the gateway joins without a
    /// session after a timeout (R7). If that happens after an interrupted session, it keeps looking for a donor.
    fn try_to_join(&mut self, ctx: &mut Context, logs: &Logs, members: &Members) {
        if (self.has_joined && !self.is_partial) || self.is_running() {
            return;
        }

        let donors = members.bootstrap_donors(ctx.now);
        if let Some(donor) = ctx.pick_random(&donors) {
            self.is_partial = true;
            return self.start(ctx, logs, donor, RepairReason::Bootstrap);
        }

        let mut peer_phases = members.peers.values().filter_map(Peer::phase).peekable();
        if peer_phases.peek().is_none() {
            // We have not heard from any peer, so this may be the only gateway.
            self.all_joining_since = None;
            if ctx.now.since(self.started_at) >= JOIN_ALONE_AFTER {
                self.mark_joined(ctx);
            }
        } else if peer_phases.all(|phase| phase == Phase::Joining) {
            // The whole mesh is starting up, and some gateway has to go first.
            let since = *self.all_joining_since.get_or_insert(ctx.now);
            if ctx.now.since(since) >= ALL_JOINING_WAIT {
                self.mark_joined(ctx);
            }
        } else {
            // A peer has joined, but is not available as a donor right now. Keep waiting for it.
            self.all_joining_since = None;
        }
    }

    /// Gives up on the targets if they have not changed for [`STUCK_AFTER`] (P6). The missing ops were presumably lost
    /// when their writers failed. Their effects stay in the replica.
    fn drop_lost_targets(&mut self, ctx: &mut Context) {
        let is_stuck = !self.targets.is_empty()
            && !self.is_running()
            && ctx.now.since(self.targets_changed_at) >= STUCK_AFTER;

        if is_stuck && !mutant::is_active("targets-kept") {
            ctx.record_event(MeshEvent::TargetsDropped {
                replica_ids: u32::try_from(self.targets.len()).unwrap_or(u32::MAX),
            });
            self.targets.clear();
        }
    }

    /// Starts a routine session with a random donor when one is due (P9).
    ///
    /// Comparing digests is not enough to detect lost ops, because version vectors are rarely equal in a busy mesh.
    fn start_periodic(&mut self, ctx: &mut Context, logs: &Logs, members: &Members) {
        let period = Duration::from_millis(ctx.sizes.periodic_repair_ms);
        let due_at = *self
            .next_periodic_at
            .get_or_insert_with(|| ctx.jittered_deadline(period));
        if due_at > ctx.now || !self.has_joined || mutant::is_active("no-periodic-repair") {
            return;
        }

        self.next_periodic_at = Some(ctx.jittered_deadline(period));
        let donors = members.donors(ctx.now);
        if let Some(donor) = ctx.pick_random(&donors) {
            self.start(ctx, logs, donor, RepairReason::Periodic);
        }
    }

    /// Resets the repair state when the node switches to a new replica ID. The targets describe the replica, so they
    /// stay for as long as it does, even if the node is still joining (P4).
    pub(crate) fn adopt_replica_id(
        &mut self,
        now: MonoTime,
        discard_replica: bool,
        expects_peers: bool,
    ) {
        // Only a peer can make a gateway discard its replica, so even a gateway without seeds waits for one then.
        let expects_peers = expects_peers || discard_replica;
        let previous = std::mem::replace(self, Self::new(now, expects_peers));

        if !discard_replica {
            self.has_joined = previous.has_joined;
            self.is_partial = previous.is_partial;
            self.targets = previous.targets;
        }
    }
}

/// Handling donors that are busy, stalled or gone, so that no single peer can prevent convergence (I10). A slow link is
/// no reason to give up, because another session would have to repeat the comparison and the replies in transit.
impl Repair {
    /// Handles a donor's notice that it cannot serve our request now, by either waiting for it or dropping the session.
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
        if !session.matches(from, message.session) {
            return;
        }

        let is_refusal = message.retry_after_ms == 0;
        if is_refusal {
            members.avoid_donor(from, ctx.now + AVOID_FAILED_FOR);
            return self.abort(ctx, AbortReason::Refused);
        }

        let retry_after = Duration::from_millis(message.retry_after_ms).min(RETRY_AFTER_MAX);
        let retry_at = ctx.now + retry_after;
        ctx.record_event(MeshEvent::RepairDeferred {
            donor: from,
            retry_after_ms: millis(retry_after),
        });

        // Stay with a donor that has already sent state, or that admitted the session and is only rate limiting it.
        if session.has_merged || message.has_permit {
            return session.defer_until(retry_at);
        }

        // A routine session is still due, and must not wait for another period.
        if session.reason == RepairReason::Periodic {
            self.next_periodic_at = Some(retry_at);
        }

        // Switching donors loses nothing. If trimmed ops are missing, try another peer right away.
        self.session = None;
        members.avoid_donor(from, retry_at);
        self.busy_donors.insert(from);
        self.start_for_trimmed(ctx, logs, members);
    }

    /// Ends the session early, and frees the donor for other receivers. Any state that it already merged stays in the replica.
    fn abort(&mut self, ctx: &mut Context, reason: AbortReason) {
        if let Some(session) = self.session.take() {
            if reason != AbortReason::LinkDown {
                session.send_end(ctx);
            }
            ctx.record_event(MeshEvent::RepairAborted {
                donor: session.donor,
                reason,
            });
        }
    }

    /// Retries a deferred request when it is due, or aborts the session if the donor is gone or keeps stalling.
    fn check_session(&mut self, ctx: &mut Context, logs: &Logs, members: &mut Members) {
        let Some(session) = &mut self.session else {
            return;
        };
        let Some(donor) = members.get(session.donor).filter(|peer| peer.is_accepted()) else {
            return self.abort(ctx, AbortReason::LinkDown);
        };

        if let Some(retry_at) = session.retry_at() {
            if retry_at <= ctx.now {
                session.send_request(ctx, logs);
            }
            return;
        }

        let stalled_for = session.stalled_for(ctx.now, donor);
        if stalled_for >= donor.stall_timeout(REPAIR_TIMEOUT) {
            members.avoid_donor(session.donor, ctx.now + AVOID_FAILED_FOR);
            return self.abort(ctx, AbortReason::Timeout);
        }

        // During a rolling update, a new gateway often picks a donor that has just stopped. Give up sooner if nothing
        // has arrived yet, since switching then loses nothing.
        let mut overdue_max = self.overdue_max;
        if !self.has_joined && session.has_received_nothing() {
            overdue_max /= SILENT_DONOR_DIVISOR;
        }

        // A timeout alone would not bound the convergence time (I10): a donor that stalls repeatedly can meet every
        // timeout and still drag the session out for minutes.
        let mut alternatives = members.donors(ctx.now);
        alternatives.retain(|peer| *peer != session.donor);
        if session.reason == RepairReason::Trimmed {
            alternatives.retain(|peer| ops_ahead(logs, *peer, &self.trimmed_logs) > 0);
        }

        let mut alternatives = alternatives
            .into_iter()
            .filter_map(|peer| members.get(peer));
        if alternatives.any(|peer| stalled_for >= peer.retry_timeout()) {
            session.overdue += MAINTENANCE_PERIOD;
        }
        if session.overdue >= overdue_max {
            // Double the limit, so that a session eventually completes even if every donor is slow or only this one has
            // the state.
            self.overdue_max = self.overdue_max.saturating_mul(2);

            // The writer of the missing ops is always furthest ahead, which could lead straight back to this donor.
            members.avoid_donor(session.donor, ctx.now + AVOID_SLOW_FOR);
            self.abort(ctx, AbortReason::Timeout);
        }
    }

    /// Ends any session with a disconnected peer, in either direction.
    pub(crate) fn on_link_down(&mut self, ctx: &mut Context, peer: ReplicaId) {
        self.donor.forget_peer(peer);
        self.busy_donors.remove(&peer);
        if let Some(session) = &self.session
            && session.donor == peer
        {
            self.abort(ctx, AbortReason::LinkDown);
        }
    }
}

/// Choosing a donor for ops that were trimmed.
///
/// The best donor is the peer that has the most of these ops. Waiting for it while it is busy would serialize the
/// sessions, even though every finished session creates another possible donor. A deferred receiver therefore switches
/// to the next best peer immediately, which keeps the convergence time bounded (I10).
impl Repair {
    /// Records that a peer no longer retains the ops that we need from the logs of `writers`, and starts a session.
    pub(crate) fn on_trimmed(
        &mut self,
        ctx: &mut Context,
        logs: &Logs,
        members: &Members,
        writers: &[ReplicaId],
    ) {
        for &writer in writers {
            self.trimmed_logs.insert(writer, logs.vector.seq(writer));
        }
        self.start_for_trimmed(ctx, logs, members);
    }

    /// Starts a session if trimmed ops are still missing, and an available peer has some of them.
    fn start_for_trimmed(&mut self, ctx: &mut Context, logs: &Logs, members: &Members) {
        // A log that has advanced may be within reach of a pull again.
        self.trimmed_logs.retain(|writer, head| {
            *head == logs.vector.seq(*writer) && logs.gateways.is_behind(writer)
        });
        if self.trimmed_logs.is_empty() || self.is_running() {
            return;
        }

        match self.most_advanced_donor(ctx, logs, members) {
            Some(donor) => self.start(ctx, logs, donor, RepairReason::Trimmed),
            // Every candidate was busy, so the next search starts with the best one again.
            None => self.busy_donors.clear(),
        }
    }

    /// Returns the available peer that is furthest ahead in the trimmed logs and was not busy in this search, breaking
    /// ties at random. Returns `None` if no such peer is ahead.
    fn most_advanced_donor(
        &self,
        ctx: &mut Context,
        logs: &Logs,
        members: &Members,
    ) -> Option<ReplicaId> {
        let mut best_donors = Vec::new();
        let mut largest_lead = 1;

        for (&id, peer) in &members.peers {
            let can_serve = peer.is_available(ctx.now) && peer.phase() != Some(Phase::Joining);
            if !can_serve || self.busy_donors.contains(&id) {
                continue;
            }

            let lead = ops_ahead(logs, id, &self.trimmed_logs);
            if lead > largest_lead {
                largest_lead = lead;
                best_donors.clear();
            }
            if lead == largest_lead {
                best_donors.push(id);
            }
        }
        ctx.pick_random(&best_donors)
    }
}

/// Returns how many ops `peer` is ahead of this node, summed over `trimmed_logs`.
fn ops_ahead(logs: &Logs, peer: ReplicaId, trimmed_logs: &BTreeMap<ReplicaId, u64>) -> u64 {
    let mut total: u64 = 0;
    for writer in trimmed_logs.keys() {
        if let Some(peer_seq) = logs.gateways.claimed_position(peer, writer) {
            let lead = peer_seq.saturating_sub(logs.vector.seq(*writer));
            total = total.saturating_add(lead);
        }
    }
    total
}
