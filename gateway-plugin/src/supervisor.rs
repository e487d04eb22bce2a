//! Restarts background tasks after a panic, with exponential backoff.
//!
//! tokio ends only the task that panics. Without supervision, a gateway would stay ready while its queue, its health
//! checks or its discovery had stopped. Exiting is not an option, because the process may belong to an embedding
//! gateway.
//!
//! Run every task that outlives a request through this module. The mesh thread has its own watchdog.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

use tracing::error;

const DELAY_MIN: Duration = Duration::from_millis(100);
const DELAY_MAX: Duration = Duration::from_secs(5);
/// A task that has run this long without a panic is restarted after the minimum delay again.
const STABLE_AFTER: Duration = Duration::from_secs(60);

/// Runs the future that `start` returns, and starts a new one after each panic. Returns when one of them completes.
///
/// `start` should rebuild the task's private state, which a panic can leave inconsistent.
pub async fn supervise<F: Future<Output = ()>>(task: &'static str, mut start: impl FnMut() -> F) {
    use futures_util::FutureExt as _;

    let mut backoff = Backoff::new(task);
    loop {
        let started = Instant::now();
        let attempt = AssertUnwindSafe(async { start().await });
        let Err(panic) = attempt.catch_unwind().await else {
            return;
        };
        tokio::time::sleep(backoff.on_panic(panic, started.elapsed())).await;
    }
}

/// Calls `run` on the current thread, and calls it again after each panic. Returns when `run` returns.
pub fn supervise_blocking(task: &'static str, mut run: impl FnMut()) {
    let mut backoff = Backoff::new(task);
    loop {
        let started = Instant::now();
        let Err(panic) = catch_unwind(AssertUnwindSafe(&mut run)) else {
            return;
        };
        std::thread::sleep(backoff.on_panic(panic, started.elapsed()));
    }
}

struct Backoff {
    task: &'static str,
    next_delay: Duration,
}

impl Backoff {
    const fn new(task: &'static str) -> Self {
        Self {
            task,
            next_delay: DELAY_MIN,
        }
    }

    /// Logs a panic, and returns the delay before the restart.
    fn on_panic(&mut self, panic: Box<dyn Any + Send>, uptime: Duration) -> Duration {
        if uptime >= STABLE_AFTER {
            self.next_delay = DELAY_MIN;
        }
        let delay = self.next_delay;
        self.next_delay = DELAY_MAX.min(2 * delay);

        let message = match panic.downcast::<String>() {
            Ok(formatted) => *formatted,
            Err(other) => other
                .downcast_ref::<&str>()
                .copied()
                .unwrap_or_default()
                .to_owned(),
        };
        error!(
            task = self.task,
            panic = message,
            ?delay,
            "a background task panicked and will be restarted; please report this bug"
        );
        delay
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delay_doubles_up_to_a_limit_and_resets_after_a_stable_run() {
        let mut backoff = Backoff::new("test");
        for expected_ms in [100, 200, 400, 800, 1_600, 3_200, 5_000, 5_000] {
            let delay = backoff.on_panic(Box::new("injected"), Duration::ZERO);
            assert_eq!(delay.as_millis(), expected_ms);
        }
        assert_eq!(
            backoff.on_panic(Box::new("injected"), STABLE_AFTER),
            DELAY_MIN
        );
    }

    #[test]
    fn a_blocking_task_is_restarted_until_it_returns() {
        let mut starts = 0;
        supervise_blocking("test", || {
            starts += 1;
            assert!(starts > 1, "injected");
        });
        assert_eq!(starts, 2);
    }
}
