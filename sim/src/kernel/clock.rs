//! The wall clock of a gateway: its error, drift, jumps and stops.

use covey_crdt::timestamp::WallMs;

/// Virtual wall time at the start, milliseconds since the Unix epoch.
pub(crate) const EPOCH_MS: u64 = 1_764_000_000_000;
/// Largest error of a corrected clock in milliseconds.
const CORRECTED_MS: i64 = 100;

/// A wall clock.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Clock {
    offset_us: i64,
    drift_ppm: i64,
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

    fn running_us(&self, now_us: u64) -> i64 {
        let now = now_us as i64;
        (EPOCH_MS as i64 * 1_000 + now + now / 1_000 * self.drift_ppm / 1_000)
            .saturating_add(self.offset_us)
    }

    /// Returns its time.
    pub(crate) fn wall(&self, now_us: u64) -> WallMs {
        let us = self
            .stopped_at_us
            .unwrap_or_else(|| self.running_us(now_us));
        WallMs(u64::try_from(us).unwrap_or(0) / 1_000)
    }

    pub(crate) const fn step(&mut self, ms: i64) {
        self.offset_us = self.offset_us.saturating_add(ms.saturating_mul(1_000));
        if let Some(us) = &mut self.stopped_at_us {
            *us = us.saturating_add(ms.saturating_mul(1_000));
        }
    }

    pub(crate) fn stop(&mut self, now_us: u64) {
        self.stopped_at_us = Some(
            self.stopped_at_us
                .unwrap_or_else(|| self.running_us(now_us)),
        );
    }

    /// Continues at the time at which it stopped, or at the time that it would have without the stop.
    pub(crate) fn resume(&mut self, now_us: u64, catches_up: bool) {
        if let Some(stopped) = self.stopped_at_us.take()
            && !catches_up
        {
            self.offset_us += stopped - self.running_us(now_us);
        }
    }

    /// Corrects the clock, or sets its error to `error_ms`.
    pub(crate) fn correct(&mut self, now_us: u64, error_ms: Option<i64>) {
        self.resume(now_us, false);
        let right = Self::default().running_us(now_us);
        let error_now_ms = (self.running_us(now_us) - right) / 1_000;
        *self = Self::new(
            error_ms.unwrap_or_else(|| error_now_ms.clamp(-CORRECTED_MS, CORRECTED_MS)),
            0,
        );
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
