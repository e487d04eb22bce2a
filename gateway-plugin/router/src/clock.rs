//! [`Clock`]: the only source of time of a router. The simulator replaces it.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

/// A monotonic clock in microseconds.
#[derive(Clone)]
pub struct Clock {
    now_us: Arc<dyn Fn() -> u64 + Send + Sync>,
    /// Whether the date is that of the system. Otherwise, the clock starts in 1970.
    has_date: bool,
}

impl Clock {
    /// Creates a clock from a function.
    pub fn new(now_us: impl Fn() -> u64 + Send + Sync + 'static) -> Self {
        Self {
            now_us: Arc::new(now_us),
            has_date: false,
        }
    }

    /// Returns the time in microseconds.
    #[must_use]
    pub fn now_us(&self) -> u64 {
        (self.now_us)()
    }

    /// Returns the milliseconds since 1970, for deadlines that gateways share. This time can jump.
    #[must_use]
    pub fn unix_ms(&self) -> u64 {
        let date = || micros(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default());
        let us = if self.has_date { date() } else { self.now_us() };
        us / 1_000
    }

    /// Returns the time since `start_us`.
    #[must_use]
    pub fn since(&self, start_us: u64) -> Duration {
        Duration::from_micros(self.now_us().saturating_sub(start_us))
    }
}

impl Default for Clock {
    /// Returns the monotonic clock of the process.
    fn default() -> Self {
        let start = Instant::now();
        Self {
            has_date: true,
            ..Self::new(move || micros(start.elapsed()))
        }
    }
}

impl fmt::Debug for Clock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Clock").field(&self.now_us()).finish()
    }
}

/// The time on both clocks of a gateway.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Now {
    pub(crate) us: u64,
    pub(crate) unix_ms: u64,
}

impl Now {
    pub(crate) fn of(clock: &Clock) -> Self {
        Self {
            us: clock.now_us(),
            unix_ms: clock.unix_ms(),
        }
    }
}

/// Returns a duration in microseconds, or the largest number if it does not fit.
#[must_use]
pub fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}
