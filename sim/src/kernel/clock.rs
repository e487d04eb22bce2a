//! A gateway's simulated wall clock, which can be skewed, drift, jump and freeze.
//!
//! All `now_us` arguments are the true virtual time since the start of the run.

use covey_crdt::timestamp::WallMs;

/// The true wall time at the start of a run, in milliseconds since the Unix epoch.
pub(crate) const EPOCH_MS: u64 = 1_764_000_000_000;
/// The maximum skew that remains after a clock is corrected.
const RESIDUAL_SKEW_MS: i64 = 100;

/// A wall clock.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Clock {
    offset_us: i64,
    drift_ppm: i64,
    /// The clock's reading while it is frozen.
    stopped_at_us: Option<i64>,
}

impl Clock {
    pub(crate) const fn new(offset_ms: i64, drift_ppm: i64) -> Self {
        Self {
            offset_us: offset_ms.saturating_mul(1_000),
            drift_ppm,
            stopped_at_us: None,
        }
    }

    /// Returns what the clock would read if it were not frozen, in microseconds since the Unix epoch.
    fn running_us(&self, now_us: u64) -> i64 {
        let elapsed_us = now_us as i64;
        let drift_us = elapsed_us / 1_000 * self.drift_ppm / 1_000;
        (EPOCH_MS as i64 * 1_000 + elapsed_us + drift_us).saturating_add(self.offset_us)
    }

    /// Reads the clock.
    pub(crate) fn wall(&self, now_us: u64) -> WallMs {
        let reading_us = self
            .stopped_at_us
            .unwrap_or_else(|| self.running_us(now_us));
        WallMs(u64::try_from(reading_us).unwrap_or(0) / 1_000)
    }

    /// Steps the clock forward, or backward if `ms` is negative.
    pub(crate) const fn step(&mut self, ms: i64) {
        self.offset_us = self.offset_us.saturating_add(ms.saturating_mul(1_000));
        if let Some(frozen_us) = &mut self.stopped_at_us {
            *frozen_us = frozen_us.saturating_add(ms.saturating_mul(1_000));
        }
    }

    /// Freezes the clock at its current reading.
    pub(crate) fn stop(&mut self, now_us: u64) {
        if self.stopped_at_us.is_none() {
            self.stopped_at_us = Some(self.running_us(now_us));
        }
    }

    /// Unfreezes the clock. With `catches_up`, the clock jumps ahead by the time it lost. Otherwise, it continues from
    /// its frozen reading.
    pub(crate) fn resume(&mut self, now_us: u64, catches_up: bool) {
        if let Some(stopped) = self.stopped_at_us.take()
            && !catches_up
        {
            self.offset_us += stopped - self.running_us(now_us);
        }
    }

    /// Unfreezes the clock and removes its drift. Sets the skew to `error_ms` if given, and otherwise clamps it to
    /// [`RESIDUAL_SKEW_MS`].
    pub(crate) fn correct(&mut self, now_us: u64, error_ms: Option<i64>) {
        self.resume(now_us, false);

        let true_time_us = Self::default().running_us(now_us);
        let skew_ms = (self.running_us(now_us) - true_time_us) / 1_000;
        let residual_ms = skew_ms.clamp(-RESIDUAL_SKEW_MS, RESIDUAL_SKEW_MS);
        *self = Self::new(error_ms.unwrap_or(residual_ms), 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_drifts_stops_and_continues() {
        let mut clock = Clock::new(10, 500);
        assert_eq!(clock.wall(0).0, EPOCH_MS + 10);
        assert_eq!(clock.wall(100_000_000).0, EPOCH_MS + 10 + 100_000 + 50);
        let mut slow = clock;
        clock.stop(1_000_000);
        let stopped = clock.wall(9_000_000);
        assert_eq!(stopped, clock.wall(1_000_000));
        clock.resume(9_000_000, false);
        assert_eq!(clock.wall(9_000_000), stopped);
        slow.stop(1_000_000);
        slow.resume(9_000_000, true);
        assert_eq!(slow.wall(9_000_000).0, EPOCH_MS + 10 + 9_000 + 4);
    }

    #[test]
    fn a_corrected_clock_has_a_small_error_and_a_large_jump_does_not_overflow() {
        let mut clock = Clock::new(0, 0);
        clock.step(1 << 47);
        assert_eq!(clock.wall(5_000_000).0, EPOCH_MS + 5_000 + (1 << 47));
        clock.correct(5_000_000, None);
        assert_eq!(clock.wall(5_000_000).0, EPOCH_MS + 5_100);
        clock.correct(5_000_000, Some(-700));
        assert_eq!(clock.wall(6_000_000).0, EPOCH_MS + 5_300);
        clock.step(i64::MIN);
        assert_eq!(clock.wall(0).0, 0);
    }
}
