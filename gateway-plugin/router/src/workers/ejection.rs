//! Outlier detection: a worker that fails several consecutive requests is *ejected* for some seconds, after which its
//! traffic ramps up again.
//!
//! A worker that fails immediately looks idle, so it would otherwise attract requests. The rules follow
//! [Envoy](https://www.envoyproxy.io/docs/envoy/latest/intro/arch_overview/upstream/outlier).
//! [`Fleet::eject`](super::Fleet::eject) limits how much of a pool can be ejected. A worker with a low
//! [success rate](super::success_rate) is ejected in the same way.
//!
//! A request can cause its own failure, so one tenant's failures eject the worker only for that tenant (I14). A retry
//! reveals more: if it succeeds, the original failure counts twice. If it breaks too, further failures of the same
//! request do not count.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

use crate::random::mix;

/// The scope of an ejection that applies to every tenant. Any other scope is a tenant ID.
pub(crate) const ALL_CLIENTS: u64 = 0;

/// A worker is ejected after this many consecutive failures.
const FAILURES_MAX: u32 = 3;
/// The duration of the first ejection. Consecutive ejections back off exponentially.
const BASE_DURATION_US: u64 = 5_000_000;
const DOUBLINGS_MAX: u32 = 4;
/// How long a readmitted worker takes to get its full share of requests again.
const RAMP_US: u64 = 10_000_000;

/// The outlier detection state of one worker. Times are on the router's clock.
#[derive(Debug, Default)]
pub(crate) struct Ejection {
    /// Failures since the last success.
    failures: AtomicU32,
    /// The tenant whose requests failed, or [`ALL_CLIENTS`] if there were several.
    failure_scope: AtomicU64,
    /// Hash of the last request that has also broken another worker, or 0 if there is none.
    suspect_request: AtomicU64,
    /// Whether the worker has rejected the gateway's own key since the last success.
    pub(crate) rejects_key: AtomicBool,
    /// The scope of the last ejection.
    scope: AtomicU64,
    /// Consecutive ejections.
    ejections: AtomicU32,
    /// End of the last ejection, or 0 if there was none.
    until_us: AtomicU64,
}

impl Ejection {
    /// Records a successful request. After the ramp-up, this also resets the backoff.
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

    /// Records that a tenant's request failed. Returns the scope for which the worker should be ejected.
    pub(crate) fn failed(&self, tenant: u64, now_us: u64) -> Option<u64> {
        let earlier_failures = self.failures.fetch_add(1, Ordering::Relaxed);
        let is_single_tenant =
            earlier_failures == 0 || self.failure_scope.load(Ordering::Relaxed) == tenant;
        let scope = if is_single_tenant {
            tenant
        } else {
            ALL_CLIENTS
        };
        self.failure_scope.store(scope, Ordering::Relaxed);

        // Requests that were already in flight must not prolong an ejection.
        let until_us = self.until_us(scope);
        if now_us < until_us {
            return None;
        }

        let is_ramping_up = until_us > 0 && now_us < until_us + RAMP_US;
        (is_ramping_up || earlier_failures >= FAILURES_MAX - 1).then_some(scope)
    }

    /// Records that the request with this hash has broken this worker and another one.
    pub(crate) fn blame_request(&self, request: u64) {
        self.suspect_request.store(request, Ordering::Relaxed);
    }

    /// Returns whether this request was the last one to break both this worker and another.
    pub(crate) fn is_blamed(&self, request: u64) -> bool {
        self.suspect_request.load(Ordering::Relaxed) == request
    }

    /// Records that another worker served a request that failed here. Returns the scope for which this worker should be
    /// ejected.
    pub(crate) fn confirm(&self, tenant: u64, now_us: u64) -> Option<u64> {
        self.suspect_request.store(0, Ordering::Relaxed);

        // After a success, the worker has recovered. After an ejection, late results must not start the next one.
        if self.failures.load(Ordering::Relaxed) == 0 || self.until_us(tenant) > 0 {
            return None;
        }
        self.failed(tenant, now_us)
    }

    /// Ejects the worker. Returns the duration in microseconds.
    pub(crate) fn eject(&self, scope: u64, now_us: u64) -> u64 {
        let doublings = self
            .ejections
            .fetch_add(1, Ordering::Relaxed)
            .min(DOUBLINGS_MAX);
        let duration_us = BASE_DURATION_US << doublings;

        self.scope.store(scope, Ordering::Relaxed);
        self.until_us.store(now_us + duration_us, Ordering::Relaxed);
        duration_us
    }

    /// Returns whether the worker is currently ejected for the whole scope.
    pub(crate) fn is_ejected(&self, scope: u64, now_us: u64) -> bool {
        now_us < self.until_us(scope)
    }

    /// Returns whether the worker has been ejected for any tenant, and has not recovered since.
    pub(crate) fn was_ejected(&self) -> bool {
        self.until_us.load(Ordering::Relaxed) > 0
    }

    /// Returns whether the worker is ejected for the whole scope, or about to be.
    pub(crate) fn is_failing(&self, scope: u64, now_us: u64) -> bool {
        let is_in_scope =
            [ALL_CLIENTS, scope].contains(&self.failure_scope.load(Ordering::Relaxed));
        (is_in_scope && self.failures.load(Ordering::Relaxed) >= FAILURES_MAX)
            || self.is_ejected(scope, now_us)
    }

    /// Readmits the worker at once, unless it is ejected for tenants outside the scope.
    pub(crate) fn readmit(&self, scope: u64) {
        if [ALL_CLIENTS, self.scope.load(Ordering::Relaxed)].contains(&scope) {
            self.clear();
        }
    }

    fn clear(&self) {
        self.until_us.store(0, Ordering::Relaxed);
        self.ejections.store(0, Ordering::Relaxed);
    }

    /// Returns the end of the last ejection if it applies to the whole scope, and otherwise 0.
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
        assert_eq!(ejection.eject(ALL_CLIENTS, 6), BASE_DURATION_US);
        assert_eq!(share(&ejection, 7), 0.0);
        assert!(
            !failed(8),
            "requests that were in flight do not prolong the ejection"
        );
        let until_us = 6 + BASE_DURATION_US;
        assert!((0.45..0.55).contains(&share(&ejection, until_us + RAMP_US / 2)));
        assert!((0.999..=1.0).contains(&share(&ejection, until_us + RAMP_US)));
        assert!(failed(until_us + 5), "one failure is enough on trial");
        assert_eq!(
            ejection.eject(ALL_CLIENTS, until_us + 5),
            2 * BASE_DURATION_US
        );
        ejection.succeeded(until_us + 5 + 2 * BASE_DURATION_US + RAMP_US);
        assert_eq!(
            (ejection.eject(ALL_CLIENTS, 0), share(&ejection, 0)),
            (BASE_DURATION_US, 0.0),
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
        assert_eq!(
            ejection.confirm(7, 2 * BASE_DURATION_US),
            None,
            "a late result"
        );
        assert_eq!(ejection.failed(8, 4), Some(ALL_CLIENTS));
        ejection.eject(ALL_CLIENTS, 4);
        ejection.readmit(7);
        assert!(!ejection.admits(7, 5, 0) && !ejection.admits(8, 5, 0));
    }
}
