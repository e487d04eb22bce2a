//! [`Clock`]: the only source of time of a router. The simulator replaces it.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A monotonic clock in microseconds.
#[derive(Clone)]
pub struct Clock(Arc<dyn Fn() -> u64 + Send + Sync>);

impl Clock {
    /// Creates a clock from a function.
    pub fn new(now_us: impl Fn() -> u64 + Send + Sync + 'static) -> Self {
        Self(Arc::new(now_us))
    }

    /// Returns the time in microseconds.
    #[must_use]
    pub fn now_us(&self) -> u64 {
        (self.0)()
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
        Self::new(move || micros(start.elapsed()))
    }
}

impl fmt::Debug for Clock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Clock").field(&self.now_us()).finish()
    }
}

/// Returns a duration in microseconds, or the largest number if it does not fit.
#[must_use]
pub fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}
