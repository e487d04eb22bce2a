//! [`QueueTime`] is the time by which all gateways order their queued requests. A [`QueueClock`] provides it.

use std::ops::{Add, Sub};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::clock::{Instant, Now, micros};
use crate::tenants::WORK_DECAY_S;

/// The resolution of virtual times. Rounding keeps floating-point noise from changing the register.
pub(super) const RESOLUTION: Duration = Duration::from_millis(1);

/// An arrival time or a tenant's virtual time, in microseconds on one gateway's [`QueueClock`].
///
/// Unlike an [`Instant`], a queue time can be sent to other gateways, which convert it if their
/// clocks differ. It is signed, because a head start or such a conversion can move it before zero. All
/// arithmetic saturates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct QueueTime(i64);

impl QueueTime {
    /// The time that goes before all others.
    pub(super) const MIN: Self = Self(i64::MIN);
    pub(super) const MAX: Self = Self(i64::MAX);

    /// Returns a tenant's virtual time: the time at which its recent `usage` will have decayed to one token. Unlike the
    /// usage, it stays constant while the tenant is not served.
    pub(super) fn from_usage(usage: f64, now: Self) -> Self {
        if usage <= 1.0 {
            return Self::MIN;
        }

        let exact = now + Duration::from_micros((usage.ln() * WORK_DECAY_S * 1e6) as u64);
        let step = RESOLUTION.as_micros() as i64;
        Self(exact.0 / step * step)
    }

    /// The inverse of [`Self::from_usage`].
    pub(super) fn to_usage(self, now: Self) -> f64 {
        (self.micros_since(now) as f64 / 1e6 / WORK_DECAY_S).exp()
    }

    /// Returns the microseconds since zero.
    pub(super) const fn as_micros(self) -> i64 {
        self.0
    }

    /// Returns the microseconds since `origin`, which are negative if `origin` is later.
    pub(super) const fn micros_since(self, origin: Self) -> i64 {
        self.0.saturating_sub(origin.0)
    }

    /// Moves the time by a signed number of microseconds.
    pub(super) const fn shifted_by_micros(self, micros: i64) -> Self {
        Self(self.0.saturating_add(micros))
    }

    /// Returns the distance between two times, whichever is later.
    pub(super) const fn abs_diff(self, other: Self) -> Duration {
        Duration::from_micros(self.0.abs_diff(other.0))
    }
}

impl Add<Duration> for QueueTime {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self(self.0.saturating_add_unsigned(micros(duration)))
    }
}

impl Sub<Duration> for QueueTime {
    type Output = Self;

    fn sub(self, duration: Duration) -> Self {
        Self(self.0.saturating_sub_unsigned(micros(duration)))
    }
}

impl Sub for QueueTime {
    type Output = Duration;

    /// Returns the time since `earlier`, or zero if that is in fact later.
    fn sub(self, earlier: Self) -> Duration {
        Duration::from_micros(self.micros_since(earlier).max(0) as u64)
    }
}

/// A [`QueueClock`] that is this close to mesh time is left alone.
const ERROR_MAX: Duration = Duration::from_millis(10);

/// A strictly increasing clock that starts at mesh time. It does not follow a step of mesh time, which would change the
/// waiting times and the tenants' lifts. The queue replaces it as soon as nobody is waiting.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct QueueClock {
    last: QueueTime,
    /// This clock's value at the origin of the monotonic clock.
    origin: Option<QueueTime>,
}

impl QueueClock {
    pub(super) fn read(&mut self, now: Now) -> QueueTime {
        let uptime = now.instant - Instant::ZERO;
        let origin = *self.origin.get_or_insert(mesh_time(now) - uptime);

        self.last = (self.last + Duration::from_micros(1)).max(origin + uptime);
        self.last
    }

    /// Returns the time without advancing the clock.
    pub(super) fn peek(mut self, now: Now) -> QueueTime {
        self.read(now)
    }

    /// Returns whether mesh time has moved away from this clock.
    pub(super) fn is_off(self, now: Now) -> bool {
        self.peek(now).abs_diff(mesh_time(now)) > ERROR_MAX
    }
}

fn mesh_time(now: Now) -> QueueTime {
    QueueTime::default() + Duration::from_millis(now.mesh_time.0)
}
