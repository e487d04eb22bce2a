//! [`Clock`] is the router's only source of time, so that the simulator can substitute virtual time.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

/// Shortest time between two calls of [`Router::tick`](crate::Router::tick).
pub const TICK: Duration = Duration::from_millis(20);
/// Longest time between two calls of [`Router::tick`](crate::Router::tick).
pub const IDLE_TICK: Duration = Duration::from_millis(500);

/// A monotonic clock in microseconds.
#[derive(Clone)]
pub struct Clock {
    now_us: Arc<dyn Fn() -> u64 + Send + Sync>,
    /// The wall clock in Unix milliseconds. Without one, the monotonic time doubles as Unix time.
    unix_ms: Option<Arc<dyn Fn() -> u64 + Send + Sync>>,
}

impl Clock {
    /// Creates a virtual clock from a function that returns microseconds.
    pub fn new(now_us: impl Fn() -> u64 + Send + Sync + 'static) -> Self {
        Self {
            now_us: Arc::new(now_us),
            unix_ms: None,
        }
    }

    /// Adds a wall clock, from a function that returns Unix milliseconds. It may be skewed and may jump.
    #[must_use]
    pub fn with_wall_clock(self, unix_ms: impl Fn() -> u64 + Send + Sync + 'static) -> Self {
        Self {
            unix_ms: Some(Arc::new(unix_ms)),
            ..self
        }
    }

    /// Returns the time in microseconds.
    #[must_use]
    pub fn now_us(&self) -> u64 {
        (self.now_us)()
    }

    /// Returns the Unix time in milliseconds, for deadlines that gateways exchange. This time is not monotonic.
    #[must_use]
    pub fn unix_ms(&self) -> u64 {
        match &self.unix_ms {
            Some(unix_ms) => unix_ms(),
            None => self.now_us() / 1_000,
        }
    }

    /// Returns the time since `start_us`.
    #[must_use]
    pub fn since(&self, start_us: u64) -> Duration {
        Duration::from_micros(self.now_us().saturating_sub(start_us))
    }
}

impl Default for Clock {
    /// Returns the system clock. Its monotonic time starts at zero.
    fn default() -> Self {
        let start = Instant::now();
        Self::new(move || micros(start.elapsed())).with_wall_clock(|| {
            micros(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()) / 1_000
        })
    }
}

impl fmt::Debug for Clock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Clock").field(&self.now_us()).finish()
    }
}

/// One instant, as both monotonic time and Unix time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Now {
    pub(crate) us: u64,
    pub(crate) unix_ms: u64,
}

impl Now {
    pub(crate) fn from_clock(clock: &Clock) -> Self {
        Self {
            us: clock.now_us(),
            unix_ms: clock.unix_ms(),
        }
    }
}

/// Converts a duration to microseconds, saturating at `u64::MAX`.
#[must_use]
pub fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}
