//! A machine's simulated clocks: an oscillator that can drift, and a wall clock that can also be skewed, jump and freeze.
//!
//! All `now_us` arguments are the true virtual time since the start of the run.

use covey_crdt::timestamp::WallMs;

/// The true wall time at the start of a run, in milliseconds since the Unix epoch.
pub(crate) const EPOCH_MS: u64 = 1_764_000_000_000;

/// A machine's oscillator and wall clock.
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

    /// Returns the microseconds that the oscillator has counted since the start of the run.
    pub(crate) const fn oscillator_us(&self, now_us: u64) -> u64 {
        if self.drift_ppm == 0 {
            return now_us;
        }
        (now_us as u128 * self.ticks_per_s() / 1_000_000) as u64
    }

    /// Returns the true time at which the oscillator reaches `oscillator_us`.
    pub(crate) const fn true_time_us(&self, oscillator_us: u64) -> u64 {
        if self.drift_ppm == 0 {
            return oscillator_us;
        }
        (oscillator_us as u128 * 1_000_000).div_ceil(self.ticks_per_s()) as u64
    }

    const fn ticks_per_s(&self) -> u128 {
        (1_000_000 + self.drift_ppm) as u128
    }

    /// Returns what the wall clock would read if it were not frozen, in microseconds since the Unix epoch.
    const fn running_us(&self, now_us: u64) -> i64 {
        let correct_us = EPOCH_MS * 1_000 + self.oscillator_us(now_us);
        (correct_us as i64).saturating_add(self.offset_us)
    }

    /// Reads the wall clock.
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
        self.stopped_at_us.get_or_insert(self.running_us(now_us));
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
    fn a_timer_fires_when_a_drifting_oscillator_has_just_reached_its_deadline() {
        for drift_ppm in [-500, 0, 137] {
            let clock = Clock::new(0, drift_ppm);
            let due_us = clock.true_time_us(123_456_789);
            assert!(clock.oscillator_us(due_us) >= 123_456_789);
            assert!(clock.oscillator_us(due_us - 1) < 123_456_789);
        }
    }

    #[test]
    fn a_large_jump_does_not_overflow() {
        let mut clock = Clock::new(0, 0);
        clock.step(1 << 47);
        assert_eq!(clock.wall(5_000_000).0, EPOCH_MS + 5_000 + (1 << 47));
        clock.step(i64::MIN);
        assert_eq!(clock.wall(0).0, 0);
    }
}
