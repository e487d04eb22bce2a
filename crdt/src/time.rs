//! [`MonoTime`]: the instants that a driver passes to Covey's state machines, and against which all timeouts are
//! measured. Unlike [timestamps](crate::timestamp), they are never replicated.
//!
//! The state machines keep time as instants and [`Duration`]s. Only frames, reports and settings that are serialized hold
//! integers, with the unit in their name.

use std::ops::Add;
use std::time::Duration;

/// A monotonic instant, measured from the start of the host process. Instants from different hosts are not comparable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MonoTime {
    /// Microseconds since the process started.
    pub us: u64,
}

impl MonoTime {
    /// Returns the time `ms` milliseconds after the start.
    #[must_use]
    #[inline]
    pub const fn from_ms(ms: u64) -> Self {
        Self { us: ms * 1_000 }
    }

    /// Returns the time `ms` milliseconds later.
    #[must_use]
    #[inline]
    pub const fn plus_ms(self, ms: u64) -> Self {
        Self {
            us: self.us.saturating_add(ms * 1_000),
        }
    }

    /// Returns the time since `earlier`, or zero if `earlier` is later. The result is rounded down to milliseconds,
    /// which is the resolution of timestamps, timeouts and reports.
    #[must_use]
    #[inline]
    pub const fn since(self, earlier: Self) -> Duration {
        Duration::from_millis(self.since_ms(earlier))
    }

    /// Returns [`Self::since`] as a number of milliseconds.
    #[must_use]
    #[inline]
    pub const fn since_ms(self, earlier: Self) -> u64 {
        self.us.saturating_sub(earlier.us) / 1_000
    }
}

impl Add<Duration> for MonoTime {
    type Output = Self;

    /// Saturates at the latest instant.
    #[inline]
    fn add(self, duration: Duration) -> Self {
        Self {
            us: self.us.saturating_add(micros(duration)),
        }
    }
}

/// Returns a duration in whole milliseconds, saturating at `u64::MAX`.
#[must_use]
#[inline]
pub const fn millis(duration: Duration) -> u64 {
    let whole_seconds_ms = duration.as_secs().saturating_mul(1_000);
    whole_seconds_ms.saturating_add(duration.subsec_millis() as u64)
}

/// Returns a duration in whole microseconds, saturating at `u64::MAX`.
#[must_use]
#[inline]
pub const fn micros(duration: Duration) -> u64 {
    let whole_seconds_us = duration.as_secs().saturating_mul(1_000_000);
    whole_seconds_us.saturating_add(duration.subsec_micros() as u64)
}
