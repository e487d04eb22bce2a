//! [`Wait`]: polls until a condition holds.

use std::fmt::Debug;
use std::time::Duration;

use tokio::time::{Instant, sleep};

/// Deadline and poll interval.
#[derive(Clone, Copy, Debug)]
pub struct Wait {
    /// Time after which waiting fails.
    pub timeout: Duration,
    /// Longest time between two polls. The interval is an eighth of the time so far.
    pub interval_max: Duration,
}

impl Wait {
    /// For conditions whose time is measured.
    pub const PRECISE: Self = Self {
        interval_max: Duration::from_millis(20),
        ..Self::DEFAULT
    };
    /// For all others. Only a fault reaches this deadline, also on a busy machine.
    pub const DEFAULT: Self = Self {
        timeout: Duration::from_secs(90),
        interval_max: Duration::from_millis(250),
    };

    /// Reads a value until it meets a condition, and returns it. The error contains the last value.
    pub async fn until<T: Debug>(
        self,
        what: &str,
        mut read: impl AsyncFnMut() -> T,
        mut holds: impl FnMut(&T) -> bool,
    ) -> Result<T, String> {
        let started = Instant::now();
        loop {
            let value = read().await;
            if holds(&value) {
                return Ok(value);
            }
            let waited = started.elapsed();
            if waited > self.timeout {
                return Err(format!("timed out after {waited:.0?}: {what}: {value:?}"));
            }
            sleep((waited / 8).clamp(Duration::from_millis(1), self.interval_max)).await;
        }
    }
}
