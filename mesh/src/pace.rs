//! [`Pace`]: the times of periodic work. They follow the activity, so that an idle mesh costs little.
//!
//! An idle node does all its work at its *heartbeat*. Heartbeats are at multiples of [`HEARTBEAT_MS`] on the wall
//! clock, so the frames of all peers arrive together: waking a thread costs more than handling a frame. If clocks
//! differ, only this saving is lost. Pushes never wait for a heartbeat.

use covey_crdt::digest::Digest;

use crate::context::Context;
use crate::input::MonoTime;
use crate::limits::{HEARTBEAT_MS, MAINTENANCE_MS, STUCK_MS};
use crate::phase::Phase;

/// The content of exchanges that peers must learn soon after it has changed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Advertised {
    pub(crate) phase: Phase,
    pub(crate) digest: Digest,
    pub(crate) vector: u64,
    pub(crate) reads_events: bool,
}

/// The recent activity of a node.
#[derive(Clone, Debug, Default)]
pub(crate) struct Pace {
    advertised: Advertised,
    changing_until: MonoTime,
    active_until: MonoTime,
    heartbeat_at: MonoTime,
}

impl Pace {
    /// Schedules the next heartbeat if the last one has passed.
    pub(crate) fn advance(&mut self, ctx: &Context) {
        if self.heartbeat_at <= ctx.now {
            self.heartbeat_at = ctx.now.plus_ms(HEARTBEAT_MS - ctx.wall.0 % HEARTBEAT_MS);
        }
    }

    /// Records an event that can start a timeout, which maintenance must then check.
    pub(crate) const fn record_activity(&mut self, now: MonoTime) {
        // Longer timeouts can be a heartbeat late.
        self.active_until = now.plus_ms(STUCK_MS);
    }

    /// Records the state after a turn. Returns whether it has changed while exchanges wait for a heartbeat.
    pub(crate) fn record_state(&mut self, now: MonoTime, state: Advertised) -> bool {
        // Gateways that start together must not work in step: each would find all others joining, and publish all
        // workers itself.
        if self.advertised == state && state.phase == Phase::Clean {
            return false;
        }
        let was_unchanged = self.changing_until <= now;
        (self.advertised, self.changing_until) = (state, now.plus_ms(HEARTBEAT_MS));
        self.record_activity(now);
        was_unchanged
    }

    pub(crate) fn is_idle(&self, now: MonoTime) -> bool {
        self.active_until <= now
    }

    /// Returns the time of the next heartbeat, if exchanges and summaries can wait for it.
    pub(crate) fn heartbeat(&self, now: MonoTime) -> Option<MonoTime> {
        (self.changing_until <= now).then_some(self.heartbeat_at)
    }

    /// Returns the latest time for the next maintenance.
    pub(crate) fn next_maintenance(&self, now: MonoTime, is_repairing: bool) -> MonoTime {
        let soon = now.plus_ms(MAINTENANCE_MS);
        // A session counts its overdue time in whole periods.
        match self.heartbeat(now).filter(|_| !is_repairing) {
            Some(at) if self.is_idle(now) => at,
            Some(at) => at.min(soon),
            None => soon,
        }
    }
}
