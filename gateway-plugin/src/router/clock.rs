//! A monotonic clock, which the simulator replaces.
//!
//! Not here: its use (`load`).

use std::fmt;
use std::sync::Arc;
use std::time::Instant;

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
}

impl Default for Clock {
    /// Returns the monotonic clock of the process.
    fn default() -> Self {
        let start = Instant::now();
        Self::new(move || u64::try_from(start.elapsed().as_micros()).unwrap_or(u64::MAX))
    }
}

impl fmt::Debug for Clock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Clock").field(&self.now_us()).finish()
    }
}
