//! [`RetryBudget`]: limits retries to a share of all requests, so that an overloaded pool does not get more requests
//! than its clients send.
//!
//! The rule is that of [Finagle](https://twitter.github.io/finagle/guide/Clients.html#retries). tower's implementation
//! is not used, because it reads the system's clock. There are two additions:
//! - As in Envoy, requests in flight earn retries. If they are long, a dying worker has more of them than arrive in a period.
//! - The retries of the busiest other client do not count. So one client cannot use up the budget of all (I14), and the
//!   total is at most twice the budget.

use std::collections::BTreeMap;

use parking_lot::Mutex;

/// Length of each of the two periods whose requests count, in microseconds.
const PERIOD_US: u64 = 5_000_000;
/// Retries in both periods that are always allowed, for pools with little traffic.
const RETRIES_MIN: u64 = 100;
/// Requests that earn one further retry.
const REQUESTS_PER_RETRY: u64 = 5;

/// The retry budget of one pool.
#[derive(Debug, Default)]
pub(crate) struct RetryBudget(Mutex<Periods>);

#[derive(Debug, Default)]
struct Periods {
    number: u64,
    /// Counts of the current period and the one before.
    requests: [u64; 2],
    /// By client.
    retries: BTreeMap<u64, [u64; 2]>,
}

impl RetryBudget {
    /// Counts a request.
    pub(crate) fn deposit(&self, now_us: u64) {
        // Requests do not wait for each other. A lost count makes the budget slightly smaller.
        if let Some(mut periods) = self.0.try_lock() {
            periods.advance(now_us);
            periods.requests[0] += 1;
        }
    }

    /// Counts a retry of a client, if the budget allows it. `in_flight` is the number of the pool's running requests.
    pub(crate) fn withdraw(&self, tenant: u64, in_flight: u64, now_us: u64) -> bool {
        let mut periods = self.0.lock();
        periods.advance(now_us);
        let requests = in_flight.max(periods.requests.iter().sum());
        let (mut all, mut busiest) = (0, 0);
        for (other, [now, before]) in &periods.retries {
            all += now + before;
            busiest = busiest.max(if *other == tenant { 0 } else { now + before });
        }
        let is_allowed = all - busiest < RETRIES_MIN + requests / REQUESTS_PER_RETRY;
        if is_allowed {
            periods.retries.entry(tenant).or_default()[0] += 1;
        }
        is_allowed
    }
}

impl Periods {
    fn advance(&mut self, now_us: u64) {
        let number = now_us / PERIOD_US;
        for _ in 0..number.saturating_sub(self.number).min(2) {
            self.requests = [0, self.requests[0]];
            self.retries.retain(|_, counts| {
                *counts = [0, counts[0]];
                counts[1] > 0
            });
        }
        self.number = self.number.max(number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn retries(budget: &RetryBudget, tenant: u64, in_flight: u64, now_us: u64) -> usize {
        let allowed = (0..10_000).filter(|_| budget.withdraw(tenant, in_flight, now_us));
        allowed.count()
    }

    #[test]
    fn retries_are_a_fifth_of_the_recent_or_running_requests() {
        let budget = RetryBudget::default();
        (0..1_000).for_each(|_| budget.deposit(0));
        let times = [0, PERIOD_US, 2 * PERIOD_US];
        assert_eq!(
            times.map(|now_us| retries(&budget, 1, 0, now_us)),
            [300, 0, 100]
        );
        assert_eq!(retries(&budget, 1, 2_000, 4 * PERIOD_US), 500);
    }

    #[test]
    fn one_client_cannot_use_up_the_retries_of_the_others() {
        let budget = RetryBudget::default();
        let by_tenant = [1, 2, 1, 3].map(|tenant| retries(&budget, tenant, 0, 0));
        assert_eq!(by_tenant, [100, 100, 0, 0]);
    }
}
