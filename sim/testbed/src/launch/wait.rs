//! [`Wait`]: polls until a condition holds.

use std::fmt::Debug;
use std::time::Duration;

use anyhow::{Result, bail};
use tokio::time::{Instant, sleep};

/// Deadline and poll interval.
#[derive(Clone, Copy, Debug)]
pub struct Wait {
    /// How long to wait before giving up.
    pub timeout: Duration,
    /// The longest pause between polls. Up to this limit, the pause is an eighth of the time waited so far.
    pub interval_max: Duration,
}

impl Wait {
    /// Polls frequently, for callers that measure how long the wait takes.
    pub const PRECISE: Self = Self {
        interval_max: Duration::from_millis(20),
        ..Self::DEFAULT
    };
    /// Suits most waits. The timeout is generous, so that even on a busy machine only a real failure reaches it.
    pub const DEFAULT: Self = Self {
        timeout: Duration::from_secs(90),
        interval_max: Duration::from_millis(250),
    };

    /// Calls `read` until its result satisfies `condition`, and returns that result.
    ///
    /// # Errors
    /// On timeout. The message includes the description `description` and the last value read.
    pub async fn until<T: Debug>(
        self,
        description: &str,
        mut read: impl AsyncFnMut() -> T,
        mut condition: impl FnMut(&T) -> bool,
    ) -> Result<T> {
        let started = Instant::now();
        loop {
            let value = read().await;
            if condition(&value) {
                return Ok(value);
            }

            let waited = started.elapsed();
            if waited > self.timeout {
                bail!("timed out after {waited:.0?}: {description}: {value:?}");
            }
            sleep((waited / 8).clamp(Duration::from_millis(1), self.interval_max)).await;
        }
    }
}
