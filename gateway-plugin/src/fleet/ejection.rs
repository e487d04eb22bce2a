//! Outlier ejection: a worker with several failures in a row gets no requests for some seconds, and then a growing share.
//!
//! A worker that fails immediately seems to be idle, so it would attract requests. The rule follows Envoy's
//! [outlier detection](https://www.envoyproxy.io/docs/envoy/latest/intro/arch_overview/upstream/outlier). The limit for
//! a pool is in [`Fleet::eject`](super::Fleet::eject).

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use crate::random::mix;

/// Failures in a row that eject a worker.
const FAILURES: u32 = 3;
/// Duration of the first ejection, in microseconds. Each one that follows is twice as long, up to 16 times.
const FIRST_US: u64 = 5_000_000;
const DOUBLINGS_MAX: u32 = 4;
/// Time in which the share of a readmitted worker grows to 1, in microseconds.
const RAMP_US: u64 = 10_000_000;

/// State of one worker.
#[derive(Debug, Default)]
pub(crate) struct Ejection {
    /// Failures since the last success.
    failures: AtomicU32,
    /// Ejections in a row.
    times: AtomicU32,
    /// End of the last ejection; 0 if there was none.
    until_us: AtomicU64,
}

impl Ejection {
    /// Records a success.
    pub(crate) fn succeeded(&self, now_us: u64) {
        if self.failures.load(Ordering::Relaxed) > 0 {
            self.failures.store(0, Ordering::Relaxed);
        }
        let until_us = self.until_us.load(Ordering::Relaxed);
        if until_us > 0 && now_us >= until_us + RAMP_US {
            self.clear();
        }
    }

    /// Records a failure. Returns whether the worker should be ejected.
    pub(crate) fn failed(&self, now_us: u64) -> bool {
        let failures = self
            .failures
            .fetch_add(1, Ordering::Relaxed)
            .saturating_add(1);
        let until_us = self.until_us.load(Ordering::Relaxed);
        let is_on_trial = until_us > 0 && (until_us..until_us + RAMP_US).contains(&now_us);
        (failures >= FAILURES || is_on_trial) && now_us >= until_us
    }

    /// Ejects the worker. Returns the duration in microseconds.
    pub(crate) fn eject(&self, now_us: u64) -> u64 {
        let times = self
            .times
            .fetch_add(1, Ordering::Relaxed)
            .min(DOUBLINGS_MAX);
        self.until_us
            .store(now_us + (FIRST_US << times), Ordering::Relaxed);
        FIRST_US << times
    }

    /// Returns whether the worker is ejected or about to be.
    pub(crate) fn is_failing(&self, now_us: u64) -> bool {
        self.failures.load(Ordering::Relaxed) >= FAILURES
            || now_us < self.until_us.load(Ordering::Relaxed)
    }

    /// Readmits the worker at once.
    pub(crate) fn clear(&self) {
        self.until_us.store(0, Ordering::Relaxed);
        self.times.store(0, Ordering::Relaxed);
    }

    /// Forgets all failures, because another engine has the worker's ID now.
    pub(crate) fn reset(&self) {
        self.clear();
        self.failures.store(0, Ordering::Relaxed);
    }

    /// Returns whether the worker can get a request. `random` is a random number for this request and worker.
    pub(crate) fn admits(&self, now_us: u64, random: u64) -> bool {
        let until_us = self.until_us.load(Ordering::Relaxed);
        // Slow start: an engine that has just recovered gets a growing share of its requests.
        until_us == 0 || now_us.saturating_sub(until_us) > mix(random) % RAMP_US
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn share(ejection: &Ejection, now_us: u64) -> f64 {
        (0..1_000)
            .filter(|random| ejection.admits(now_us, *random))
            .count() as f64
            / 1e3
    }

    #[test]
    fn failures_in_a_row_eject_and_the_share_grows_afterwards() {
        let ejection = Ejection::default();
        assert!(!ejection.failed(1) && !ejection.failed(2));
        ejection.succeeded(3);
        assert!(!ejection.failed(4) && !ejection.failed(5) && ejection.failed(6));
        assert_eq!(ejection.eject(6), FIRST_US);
        assert_eq!(share(&ejection, 7), 0.0);
        assert!(
            !ejection.failed(8),
            "requests that were in flight do not prolong the ejection"
        );
        let until_us = 6 + FIRST_US;
        assert!((0.45..0.55).contains(&share(&ejection, until_us + RAMP_US / 2)));
        assert!((0.999..=1.0).contains(&share(&ejection, until_us + RAMP_US)));
        assert!(
            ejection.failed(until_us + 5),
            "one failure is enough on trial"
        );
        assert_eq!(ejection.eject(until_us + 5), 2 * FIRST_US);
        ejection.succeeded(until_us + 5 + 2 * FIRST_US + RAMP_US);
        assert_eq!(
            (ejection.eject(0), share(&ejection, 0)),
            (FIRST_US, 0.0),
            "a success after the ramp forgives"
        );
    }
}
