//! [`RetryBudget`]: limits retries to a share of all requests, so that an overloaded pool does not get more requests
//! than its clients send.
//!
//! The rule comes from [Finagle](https://twitter.github.io/finagle/guide/Clients.html#retries). tower's implementation
//! is not used, because it reads the system clock. There are two additions:
//!
//! - As in Envoy, running requests earn retries too. If requests are long, a dying worker fails more of them than
//!   arrive in one window.
//! - The retries of the busiest other tenant do not count, so one tenant cannot exhaust the budget for all (I14). The
//!   total is at most twice the budget.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;

use crate::clock::{Instant, micros};

/// The length of each of the sliding window's two periods.
const PERIOD: Duration = Duration::from_secs(5);
/// The retries per window that are always allowed, for pools with little traffic.
const RETRIES_MIN: u64 = 100;
/// How many requests earn one more retry.
const REQUESTS_PER_RETRY: u64 = 5;

/// The retry budget of one pool.
#[derive(Debug, Default)]
pub(crate) struct RetryBudget(Mutex<Window>);

#[derive(Debug, Default)]
struct Window {
    /// The number of the current period.
    period: u64,
    requests: Count,
    retries_by_tenant: BTreeMap<u64, Count>,
}

/// The events in the current period and in the previous one.
#[derive(Debug, Default)]
struct Count {
    current: u64,
    previous: u64,
}

impl RetryBudget {
    /// Counts a request.
    pub(crate) fn deposit(&self, now: Instant) {
        // Requests do not wait for each other. A lost count makes the budget slightly smaller.
        if let Some(mut window) = self.0.try_lock() {
            window.advance(now);
            window.requests.current += 1;
        }
    }

    /// Counts a tenant's retry if the budget allows it. `in_flight` is the number of running requests in the pool.
    pub(crate) fn withdraw(&self, tenant: u64, in_flight: u64, now: Instant) -> bool {
        let mut window = self.0.lock();
        window.advance(now);

        let requests = in_flight.max(window.requests.total());
        let budget = RETRIES_MIN + requests / REQUESTS_PER_RETRY;
        if window.retries_counted_for(tenant) >= budget {
            return false;
        }

        window.retries_by_tenant.entry(tenant).or_default().current += 1;
        true
    }
}

impl Window {
    fn advance(&mut self, now: Instant) {
        let period = now.as_micros() / micros(PERIOD);
        for _ in 0..period.saturating_sub(self.period).min(2) {
            self.requests.start_period();
            self.retries_by_tenant.retain(|_, retries| {
                retries.start_period();
                retries.total() > 0
            });
        }
        self.period = self.period.max(period);
    }

    /// Returns all retries except those of the busiest other tenant.
    fn retries_counted_for(&self, tenant: u64) -> u64 {
        let all: u64 = self.retries_by_tenant.values().map(Count::total).sum();
        let others = self
            .retries_by_tenant
            .iter()
            .filter(|(other, _)| **other != tenant);
        let busiest = others.map(|(_, retries)| retries.total()).max();

        all - busiest.unwrap_or_default()
    }
}

impl Count {
    const fn total(&self) -> u64 {
        self.current + self.previous
    }

    fn start_period(&mut self) {
        self.previous = std::mem::take(&mut self.current);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn start_of(period: u32) -> Instant {
        Instant::ZERO + period * PERIOD
    }

    fn retries(budget: &RetryBudget, tenant: u64, in_flight: u64, now: Instant) -> usize {
        let allowed = (0..10_000).filter(|_| budget.withdraw(tenant, in_flight, now));
        allowed.count()
    }

    #[test]
    fn retries_are_a_fifth_of_the_recent_or_running_requests() {
        let budget = RetryBudget::default();
        (0..1_000).for_each(|_| budget.deposit(start_of(0)));
        let times = [0, 1, 2].map(start_of);
        assert_eq!(times.map(|now| retries(&budget, 1, 0, now)), [300, 0, 100]);
        assert_eq!(retries(&budget, 1, 2_000, start_of(4)), 500);
    }

    #[test]
    fn one_client_cannot_use_up_the_retries_of_the_others() {
        let budget = RetryBudget::default();
        let by_tenant = [1, 2, 1, 3].map(|tenant| retries(&budget, tenant, 0, start_of(0)));
        assert_eq!(by_tenant, [100, 100, 0, 0]);
    }
}
