//! [`Pace`]: slows down periodic work when nothing is happening, so that an idle mesh uses little CPU.
//!
//! An idle node does all its periodic work (exchanges, summaries and maintenance) at a single *heartbeat*. Heartbeats
//! are aligned to multiples of [`HEARTBEAT_PERIOD`] in mesh time, so that frames from all peers arrive together. This
//! matters because waking a thread costs more than handling a frame. New ops never wait for a heartbeat.

use std::time::Duration;

use crate::context::Context;
use crate::exchange::Advertised;
use crate::limits::{HEARTBEAT_PERIOD, MAINTENANCE_PERIOD, STUCK_AFTER};
use crate::phase::Phase;
use crate::time::{MonoTime, millis};

/// Tracks a node's recent activity.
#[derive(Clone, Debug, Default)]
pub(crate) struct Pace {
    advertised: Advertised,
    /// Exchanges and summaries follow their regular periods until this time.
    changing_until: MonoTime,
    /// Maintenance runs at its full rate until this time.
    active_until: MonoTime,
    heartbeat_at: MonoTime,
}

impl Pace {
    /// Schedules the next heartbeat if the previous one has passed.
    pub(crate) fn advance(&mut self, ctx: &Context) {
        if self.heartbeat_at <= ctx.now {
            let into_period = Duration::from_millis(ctx.time.0 % millis(HEARTBEAT_PERIOD));
            self.heartbeat_at = ctx.now + (HEARTBEAT_PERIOD - into_period);
        }
    }

    /// Keeps maintenance at its full rate for a while, because an event may have started a timeout.
    pub(crate) fn record_activity(&mut self, now: MonoTime) {
        // Timeouts longer than this may fire up to one heartbeat late.
        self.active_until = now + STUCK_AFTER;
    }

    /// Records the node's state after an input. Returns `true` if a quiet period just ended, in which case exchanges
    /// should stop waiting for the heartbeat.
    pub(crate) fn record_state(&mut self, now: MonoTime, state: Advertised) -> bool {
        // Only a clean replica can be quiet. If gateways that start together ran in lockstep on the heartbeat, each
        // would see all the others still joining, and would publish every worker itself.
        if self.advertised == state && state.phase == Phase::Clean {
            return false;
        }

        let was_quiet = self.changing_until <= now;
        self.advertised = state;
        self.changing_until = now + HEARTBEAT_PERIOD;
        self.record_activity(now);
        was_quiet
    }

    pub(crate) fn is_idle(&self, now: MonoTime) -> bool {
        self.active_until <= now
    }

    /// Returns the time of the next heartbeat, or `None` if the state is changing and peers should not wait for it.
    pub(crate) fn heartbeat(&self, now: MonoTime) -> Option<MonoTime> {
        (self.changing_until <= now).then_some(self.heartbeat_at)
    }

    /// Returns the deadline for the next maintenance round.
    pub(crate) fn next_maintenance(&self, now: MonoTime, is_repairing: bool) -> MonoTime {
        let after_full_period = now + MAINTENANCE_PERIOD;

        // A repair session measures its peer's delay by counting maintenance rounds, so they must be evenly spaced.
        if is_repairing {
            return after_full_period;
        }

        match self.heartbeat(now) {
            Some(heartbeat) if self.is_idle(now) => heartbeat,
            Some(heartbeat) => heartbeat.min(after_full_period),
            None => after_full_period,
        }
    }
}
