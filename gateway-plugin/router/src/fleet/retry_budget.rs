//! [`RetryBudget`]: limits retries to a share of all requests, so that an overloaded pool does not get more requests
//! than its clients send.
//!
//! The rule is that of [Finagle](https://twitter.github.io/finagle/guide/Clients.html#retries). tower's implementation
//! is not used, because it reads the system's clock.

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
    retries: [u64; 2],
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

    /// Counts a retry, if the budget allows it.
    pub(crate) fn withdraw(&self, now_us: u64) -> bool {
        let mut periods = self.0.lock();
        periods.advance(now_us);
        let allowed = RETRIES_MIN + periods.requests.iter().sum::<u64>() / REQUESTS_PER_RETRY;
        let is_allowed = periods.retries.iter().sum::<u64>() < allowed;
        periods.retries[0] += u64::from(is_allowed);
        is_allowed
    }
}

impl Periods {
    fn advance(&mut self, now_us: u64) {
        let number = now_us / PERIOD_US;
        for _ in 0..number.saturating_sub(self.number).min(2) {
            (self.requests, self.retries) = ([0, self.requests[0]], [0, self.retries[0]]);
        }
        self.number = self.number.max(number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retries_are_a_fifth_of_the_recent_requests() {
        let budget = RetryBudget::default();
        let retries = |now_us| (0..10_000).filter(|_| budget.withdraw(now_us)).count();
        (0..1_000).for_each(|_| budget.deposit(0));
        assert_eq!([0, PERIOD_US, 2 * PERIOD_US].map(retries), [300, 0, 100]);
    }
}
