//! [`Intervals`]: how fast a queue moves.

/// Bounds of the number of admissions over which their interval is averaged.
const INTERVALS_MIN: u64 = 4;
const INTERVALS_MAX: u64 = 256;
/// Time without a queue after which that average is out of date, in microseconds.
const INTERVALS_AGE_US_MAX: u64 = 60_000_000;

/// The times between admissions while requests waited. They include all that slows this queue down, also the requests
/// of other gateways.
#[derive(Debug, Default)]
pub(super) struct Intervals {
    mean_us: f64,
    count: u64,
    last_admission_us: u64,
    /// Whether requests have waited ever since.
    pub(super) is_open: bool,
}

impl Intervals {
    fn is_outdated(&self, now_us: u64) -> bool {
        !self.is_open && now_us > self.last_admission_us + INTERVALS_AGE_US_MAX
    }

    /// Returns the mean time between two admissions; `None` if there were too few. `in_flight` are this gateway's
    /// requests at the workers. They can end in waves, so the mean must cover all of them.
    pub(super) fn mean_us(&self, in_flight: impl FnOnce() -> u64, now_us: u64) -> Option<u64> {
        let is_known = self.count >= INTERVALS_MIN
            && (self.count == INTERVALS_MAX || self.count >= in_flight());
        (is_known && !self.is_outdated(now_us)).then_some(self.mean_us as u64)
    }

    pub(super) fn record_admission(&mut self, now_us: u64) {
        if self.is_outdated(now_us) {
            self.count = 0;
        } else if self.is_open {
            self.count = (self.count + 1).min(INTERVALS_MAX);
            let interval_us = now_us.saturating_sub(self.last_admission_us) as f64;
            self.mean_us += (interval_us - self.mean_us) / self.count as f64;
        }
        (self.last_admission_us, self.is_open) = (now_us, true);
    }
}
