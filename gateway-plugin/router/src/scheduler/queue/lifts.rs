//! [`Lifts`] bounds the credit that a tenant can save up while it is idle.
//!
//! The fair queue serves the tenant with the least recent usage. A newcomer has none, so it would stall all other tenants
//! until it had caught up with them. As in the *counter lift* of [Virtual Token Counter](https://arxiv.org/abs/2401.00588),
//! an arriving tenant is therefore raised to almost the usage of the lightest waiting one (I14). When a queue
//! forms, the heaviest tenant that was served without waiting takes that role.
//!
//! Amounts are stored as [virtual times](virtual_time), so they decay without being updated.

use std::time::Duration;

use covey_crdt::table::Table;

use super::time::QueueTime;
use crate::tenants::WORK_DECAY_S;

/// A newcomer's credit, as a fraction of the lightest waiting tenant's usage. It is worth about 3 s of that tenant's service.
const CREDIT_SHARE: f64 = 0.1;
/// The resolution of virtual times. Rounding keeps floating-point noise from changing the register.
pub(super) const RESOLUTION: Duration = Duration::from_millis(1);
/// The most lifts that are kept.
const LIFTS_MAX: usize = 4_096;

/// The usage that is added to some competitors: either API keys, or the named tenants of one key.
#[derive(Debug, Default)]
pub(super) struct Lifts {
    by_id: Table<u64, QueueTime>,
}

impl Lifts {
    /// Lifts an arriving competitor with this `usage` towards the `floor`, which is the highest virtual time that the
    /// lightest waiting competitor has had. The current one would not do, because a newcomer lowers it for the next.
    pub(super) fn on_arrival(&mut self, id: u64, usage: f64, floor: QueueTime, now: QueueTime) {
        let missing = (1.0 - CREDIT_SHARE) * usage_at(floor, now) - usage;
        if missing <= self.lift(id, now).max(1.0) {
            return;
        }

        // A forgotten tenant is lifted again when its next request arrives.
        if self.by_id.len() >= LIFTS_MAX {
            self.by_id.clear();
        }
        self.by_id.insert(id, virtual_time(missing, now));
    }

    /// Returns a competitor's `usage` with its lift, in weighted tokens. The lift fades in as the credit is spent, so
    /// tenants that use very little keep their order among themselves.
    pub(super) fn lifted(&self, id: u64, usage: f64, now: QueueTime) -> f64 {
        (usage + self.lift(id, now)).min(usage / CREDIT_SHARE)
    }

    fn lift(&self, id: u64, now: QueueTime) -> f64 {
        self.by_id.get(&id).map_or(0.0, |time| usage_at(*time, now))
    }
}

/// Returns a tenant's virtual time: the time at which its recent usage will have decayed to one token. Unlike the
/// usage, it stays constant while the tenant is not served.
pub(super) fn virtual_time(usage: f64, now: QueueTime) -> QueueTime {
    if usage <= 1.0 {
        return QueueTime::MIN;
    }

    let decay = Duration::from_micros((usage.ln() * WORK_DECAY_S * 1e6) as u64);
    (now + decay).truncated_to(RESOLUTION)
}

/// The inverse of [`virtual_time`].
fn usage_at(virtual_time: QueueTime, now: QueueTime) -> f64 {
    (virtual_time.micros_since(now) as f64 / 1e6 / WORK_DECAY_S).exp()
}
