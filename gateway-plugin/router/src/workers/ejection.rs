//! Outlier ejection: a worker with several failures in a row gets no requests for some seconds, and then a growing
//! share.
//!
//! A worker that fails immediately seems to be idle, so it would attract requests. The rule follows Envoy's
//! [outlier detection](https://www.envoyproxy.io/docs/envoy/latest/intro/arch_overview/upstream/outlier). The limit for
//! a pool is in [`Fleet::eject`](super::Fleet::eject).
//!
//! A request can cause its own failure. So the failures of one client eject the worker only for that client (I14).
//! The second attempt tells more: if it succeeds, the failure counts twice. If it breaks, too, further failures
//! of the same request do not count.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

use crate::random::mix;

/// The scope of an ejection that applies to every client. Other scopes are the ID of one client.
pub(crate) const ALL_CLIENTS: u64 = 0;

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
    /// The scope of these failures.
    failing: AtomicU64,
    /// Hash of the last request that has also broken another worker; 0 if there is none.
    suspect_request: AtomicU64,
    /// Whether the worker has rejected the gateway's own key since the last success.
    pub(crate) rejects_key: AtomicBool,
    /// The scope of the last ejection.
    scope: AtomicU64,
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
            self.suspect_request.store(0, Ordering::Relaxed);
            self.rejects_key.store(false, Ordering::Relaxed);
        }
        let until_us = self.until_us.load(Ordering::Relaxed);
        if until_us > 0 && now_us >= until_us + RAMP_US {
            self.clear();
        }
    }

    /// Records a failure of a client's request. Returns the scope for which the worker should be ejected.
    pub(crate) fn failed(&self, tenant: u64, now_us: u64) -> Option<u64> {
        let before = self.failures.fetch_add(1, Ordering::Relaxed);
        let is_alone = before == 0 || self.failing.load(Ordering::Relaxed) == tenant;
        let scope = if is_alone { tenant } else { ALL_CLIENTS };
        self.failing.store(scope, Ordering::Relaxed);
        let until_us = self.until_us(scope);
        let is_on_trial = until_us > 0 && (until_us..until_us + RAMP_US).contains(&now_us);
        ((before >= FAILURES - 1 || is_on_trial) && now_us >= until_us).then_some(scope)
    }

    /// Records that the request with this hash has broken this worker and another one.
    pub(crate) fn blame_request(&self, request: u64) {
        self.suspect_request.store(request, Ordering::Relaxed);
    }

    /// Returns whether this request was the last one that did.
    pub(crate) fn is_blamed(&self, request: u64) -> bool {
        self.suspect_request.load(Ordering::Relaxed) == request
    }

    /// Records that another worker has served a request that has failed here. Returns the same as [`Self::failed`].
    pub(crate) fn confirm(&self, tenant: u64, now_us: u64) -> Option<u64> {
        self.suspect_request.store(0, Ordering::Relaxed);
        // After a success, the worker has recovered. After an ejection, late results must not start the next one.
        let counts = self.failures.load(Ordering::Relaxed) > 0 && self.until_us(tenant) == 0;
        counts.then(|| self.failed(tenant, now_us))?
    }

    /// Ejects the worker. Returns the duration in microseconds.
    pub(crate) fn eject(&self, scope: u64, now_us: u64) -> u64 {
        let times = self
            .times
            .fetch_add(1, Ordering::Relaxed)
            .min(DOUBLINGS_MAX);
        self.scope.store(scope, Ordering::Relaxed);
        self.until_us
            .store(now_us + (FIRST_US << times), Ordering::Relaxed);
        FIRST_US << times
    }

    /// Returns whether the worker is ejected for the whole scope, or about to be.
    pub(crate) fn is_failing(&self, scope: u64, now_us: u64) -> bool {
        let is_in_scope = [ALL_CLIENTS, scope].contains(&self.failing.load(Ordering::Relaxed));
        (is_in_scope && self.failures.load(Ordering::Relaxed) >= FAILURES)
            || now_us < self.until_us(scope)
    }

    /// Readmits the worker at once, unless it is ejected for more clients than those of the scope.
    pub(crate) fn readmit(&self, scope: u64) {
        if [ALL_CLIENTS, self.scope.load(Ordering::Relaxed)].contains(&scope) {
            self.clear();
        }
    }

    fn clear(&self) {
        self.until_us.store(0, Ordering::Relaxed);
        self.times.store(0, Ordering::Relaxed);
    }

    /// Returns the end of the last ejection if it applies to the whole scope; otherwise 0.
    fn until_us(&self, scope: u64) -> u64 {
        let applies = [ALL_CLIENTS, scope].contains(&self.scope.load(Ordering::Relaxed));
        if applies {
            self.until_us.load(Ordering::Relaxed)
        } else {
            0
        }
    }

    /// Forgets all failures, because another engine has the worker's ID now.
    pub(crate) fn reset(&self) {
        self.clear();
        self.failures.store(0, Ordering::Relaxed);
        self.rejects_key.store(false, Ordering::Relaxed);
    }

    /// Returns whether the worker can get a request. `random` is a random number for this request and worker.
    pub(crate) fn admits(&self, tenant: u64, now_us: u64, random: u64) -> bool {
        let until_us = self.until_us(tenant);
        // Slow start: an engine that has just recovered gets a growing share of its requests.
        until_us == 0 || now_us.saturating_sub(until_us) > mix(random) % RAMP_US
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn share(ejection: &Ejection, now_us: u64) -> f64 {
        (0..1_000)
            .filter(|random| ejection.admits(1, now_us, *random))
            .count() as f64
            / 1e3
    }

    #[test]
    fn failures_in_a_row_eject_and_the_share_grows_afterwards() {
        let ejection = Ejection::default();
        let failed = |now_us| ejection.failed(ALL_CLIENTS, now_us).is_some();
        assert!(!failed(1) && !failed(2));
        ejection.succeeded(3);
        assert!(!failed(4) && !failed(5) && failed(6));
        assert_eq!(ejection.eject(ALL_CLIENTS, 6), FIRST_US);
        assert_eq!(share(&ejection, 7), 0.0);
        assert!(
            !failed(8),
            "requests that were in flight do not prolong the ejection"
        );
        let until_us = 6 + FIRST_US;
        assert!((0.45..0.55).contains(&share(&ejection, until_us + RAMP_US / 2)));
        assert!((0.999..=1.0).contains(&share(&ejection, until_us + RAMP_US)));
        assert!(failed(until_us + 5), "one failure is enough on trial");
        assert_eq!(ejection.eject(ALL_CLIENTS, until_us + 5), 2 * FIRST_US);
        ejection.succeeded(until_us + 5 + 2 * FIRST_US + RAMP_US);
        assert_eq!(
            (ejection.eject(ALL_CLIENTS, 0), share(&ejection, 0)),
            (FIRST_US, 0.0),
            "a success after the ramp forgives"
        );
    }

    #[test]
    fn failures_eject_a_worker_only_for_their_client_until_another_one_has_one() {
        let ejection = Ejection::default();
        assert_eq!(
            [1, 2, 3].map(|now_us| ejection.failed(7, now_us)),
            [None, None, Some(7)]
        );
        ejection.eject(7, 3);
        assert_eq!(
            [7, 8, ALL_CLIENTS].map(|tenant| ejection.admits(tenant, 4, 0)),
            [false, true, true]
        );
        assert_eq!(ejection.confirm(7, 2 * FIRST_US), None, "a late result");
        assert_eq!(ejection.failed(8, 4), Some(ALL_CLIENTS));
        ejection.eject(ALL_CLIENTS, 4);
        ejection.readmit(7);
        assert!(!ejection.admits(7, 5, 0) && !ejection.admits(8, 5, 0));
    }
}
