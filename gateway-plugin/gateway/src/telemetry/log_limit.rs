//! Applies a [`LogLimiter`] to log statements that clients can trigger. The metrics still count every event.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

use covey_mesh_net::{LogDecision, LogLimiter, LogLimiterConfig};
use parking_lot::Mutex;
use tracing::warn;

const LINES_MAX: u32 = 20;

/// The rate limit for one log statement. Declare it as a `static` next to that statement.
pub(crate) struct LogLimit(Mutex<LogLimiter<()>>);

impl LogLimit {
    pub(crate) const fn new() -> Self {
        Self(Mutex::new(LogLimiter::new(LogLimiterConfig {
            window: Duration::from_secs(60),
            lines_max: LINES_MAX,
            keys_max: 1,
        })))
    }

    /// Counts an event and returns whether to log it.
    pub(crate) fn allows(&self) -> bool {
        static START: LazyLock<Instant> = LazyLock::new(Instant::now);

        let decision = self.0.lock().check((), START.elapsed());
        if decision == LogDecision::StartSuppressing {
            warn!(
                "{LINES_MAX} similar lines were written within a minute: further ones are only counted in the metrics"
            );
        }
        decision == LogDecision::Write
    }
}
