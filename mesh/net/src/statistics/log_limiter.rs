//! Rate limiting for log lines, so that a persistent problem or a hostile client cannot flood the log.

use std::collections::BTreeMap;
use std::time::Duration;

/// A fixed-window rate limiter for log lines. Lines with equal keys count against the same limit.
#[derive(Debug)]
pub struct LogLimiter<K> {
    config: LogLimiterConfig,
    windows: BTreeMap<K, Window>,
}

impl<K: Ord> LogLimiter<K> {
    /// Creates a limiter that has not counted any lines.
    #[must_use]
    pub const fn new(config: LogLimiterConfig) -> Self {
        Self {
            config,
            windows: BTreeMap::new(),
        }
    }

    /// Counts a line and decides whether to write it. `now` is the monotonic time since any fixed starting point.
    pub fn check(&mut self, key: K, now: Duration) -> LogDecision {
        if self.is_full() && !self.windows.contains_key(&key) {
            self.windows.retain(|_, window| now < window.ends_at);
            if self.is_full() {
                return LogDecision::TooManyKeys;
            }
        }

        let window = self.windows.entry(key).or_default();
        if now >= window.ends_at {
            window.ends_at = now + self.config.window;
            window.lines = 0;
        }
        window.lines = window.lines.saturating_add(1);

        match window.lines.saturating_sub(self.config.lines_max) {
            0 => LogDecision::Write,
            1 => LogDecision::StartSuppressing,
            _ => LogDecision::Suppress,
        }
    }

    fn is_full(&self) -> bool {
        self.windows.len() >= self.config.keys_max
    }
}

/// The rate that a [`LogLimiter`] enforces.
#[derive(Clone, Copy, Debug)]
pub struct LogLimiterConfig {
    /// The window length. A key's window starts with its first line.
    pub window: Duration,
    /// The maximum number of lines per key and window.
    pub lines_max: u32,
    /// The maximum number of keys to track, which bounds memory use.
    pub keys_max: usize,
}

/// What to do with a log line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum LogDecision {
    /// The line is within the limit.
    Write,
    /// The line is the first one over the limit. The caller may log a notice that lines are being dropped.
    StartSuppressing,
    /// The line is over the limit.
    Suppress,
    /// The line was not counted, because its key is new and the limiter is full.
    TooManyKeys,
}

#[derive(Debug, Default)]
struct Window {
    ends_at: Duration,
    lines: u32,
}

#[cfg(test)]
mod tests {
    use super::LogDecision::{StartSuppressing, Suppress, Write};
    use super::*;

    const CONFIG: LogLimiterConfig = LogLimiterConfig {
        window: Duration::from_secs(60),
        lines_max: 2,
        keys_max: 64,
    };

    #[test]
    fn a_persistent_problem_does_not_fill_the_log() {
        let mut limiter = LogLimiter::new(CONFIG);
        let decisions =
            [5, 6, 7, 64].map(|seconds| limiter.check("secret", Duration::from_secs(seconds)));
        assert_eq!(decisions, [Write, Write, StartSuppressing, Suppress]);

        assert_eq!(limiter.check("clock", Duration::from_secs(64)), Write);
        assert_eq!(limiter.check("secret", Duration::from_secs(65)), Write);
    }

    #[test]
    fn many_addresses_do_not_fill_the_log() {
        let mut limiter = LogLimiter::new(CONFIG);
        for (now, addresses) in [(Duration::ZERO, 0..5_000), (CONFIG.window, 5_000..10_000)] {
            let written = addresses.filter(|address| limiter.check(*address, now) == Write);
            assert_eq!(written.count(), CONFIG.keys_max);
            assert_eq!(limiter.windows.len(), CONFIG.keys_max);
        }
    }
}
