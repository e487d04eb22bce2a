//! [`DrainRate`] measures how fast a queue moves, to predict waiting times.

use std::time::Duration;

use crate::clock::{Instant, micros};

/// The bounds on the number of admissions that are averaged.
const SAMPLES_MIN: u64 = 4;
const SAMPLES_MAX: u64 = 256;
/// How long the average stays valid after the queue has emptied.
const VALID_FOR: Duration = Duration::from_secs(60);

/// The mean interval between admissions while requests were waiting. It reflects everything that slows this gateway's
/// queue down, including the other gateways' requests.
#[derive(Debug, Default)]
pub(super) struct DrainRate {
    interval_us: f64,
    samples: u64,
    last_admission_at: Instant,
    /// Whether requests have been waiting ever since the last admission.
    is_backlogged: bool,
}

impl DrainRate {
    /// Returns the mean interval, or `None` if there are too few samples. Running requests can end in waves, so the
    /// samples must cover all of them. `in_flight` returns their number.
    pub(super) fn interval(
        &self,
        in_flight: impl FnOnce() -> u64,
        now: Instant,
    ) -> Option<Duration> {
        if self.samples < SAMPLES_MIN || self.is_outdated(now) {
            return None;
        }

        let covers_wave = self.samples == SAMPLES_MAX || self.samples >= in_flight();
        covers_wave.then_some(Duration::from_micros(self.interval_us as u64))
    }

    pub(super) fn on_admission(&mut self, now: Instant) {
        if self.is_outdated(now) {
            self.samples = 0;
        } else if self.is_backlogged {
            self.samples = (self.samples + 1).min(SAMPLES_MAX);
            let interval_us = micros(now - self.last_admission_at) as f64;
            self.interval_us += (interval_us - self.interval_us) / self.samples as f64;
        }

        self.last_admission_at = now;
        self.is_backlogged = true;
    }

    pub(super) const fn on_empty(&mut self) {
        self.is_backlogged = false;
    }

    fn is_outdated(&self, now: Instant) -> bool {
        !self.is_backlogged && now > self.last_admission_at + VALID_FOR
    }
}
