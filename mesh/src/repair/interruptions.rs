//! Repair sessions that pause or end early: the donor defers, is slow, or loses its link. Upholds I10.
//!
//! Not here: starting and completing sessions (`repair`).

use covey_crdt::id::ReplicaId;

use super::Repair;
use crate::class::Class;
use crate::context::Context;
use crate::limits::{RETRY_AFTER_MS_MAX, SESSION_MS};
use crate::log::Logs;
use crate::members::Members;
use crate::observe::mesh_event::{AbortReason, MeshEvent};
use crate::wire::{Message, RepairDeferred, RepairEnd};

/// Time for which a donor that failed is avoided, in milliseconds.
const AVOID_MS: u64 = 1_000;
/// The same if another donor would have been faster, in milliseconds.
const AVOID_SLOW_MS: u64 = 10_000;
/// The same if its timestamps are ahead of the local clock, in milliseconds.
const AVOID_FUTURE_MS: u64 = 5_000;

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
    pub(super) fn abort(
        &mut self,
        ctx: &mut Context,
        members: Option<&mut Members>,
        why: AbortReason,
    ) {
        let Some(session) = self.session.take() else {
            return;
        };
        let avoid_ms = if why == AbortReason::FutureTimestamp {
            // The receiver tries again until its clock has caught up. If it kept its permit, others would wait as long (I10).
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
    pub(super) fn check_session(&mut self, ctx: &mut Context, logs: &Logs, members: &mut Members) {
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
                if session.overdue_ms >= self.overdue_ms_max {
                    // The limit doubles, so that a session also ends if all donors are slow, or only this one has the state.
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
