//! Counters of the server.
//!
//! Not here: their names in metrics (`metrics::names`), the counters of the library and the mesh.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use covey::Client;
use covey::router::{Outcome, Shadow};
use hdrhistogram::Histogram;
use parking_lot::Mutex;
use strum::EnumCount as _;

use super::model_counters::ModelCounters;
use crate::config::ApiKey;
use crate::http::budget::{Budget, Share};
use crate::http::fault::Fault;
use crate::http::keys::KeyGuard;
use crate::status::own::PoolCounters;

/// Sums of predicted and reported tokens. Only requests with a report of cached tokens are included.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TokenSums {
    /// Number of requests.
    pub requests: u64,
    /// Prompt tokens that the workers reported.
    pub prompt: u64,
    /// Prompt tokens predicted to be cached.
    pub predicted: u64,
    /// Prompt tokens reported as cached.
    pub cached: u64,
}

/// A histogram of durations in microseconds.
#[derive(Debug)]
pub struct Latency {
    histogram: Mutex<(Histogram<u64>, u64)>,
}

/// Largest duration that a histogram distinguishes, in microseconds.
const LATENCY_US_MAX: u64 = 60_000_000;

impl Default for Latency {
    fn default() -> Self {
        let histogram = Histogram::new_with_max(LATENCY_US_MAX, 3)
            .expect("three digits up to a minute are allowed");
        Self {
            histogram: Mutex::new((histogram, 0)),
        }
    }
}

impl Latency {
    /// Adds one duration.
    pub fn record_us(&self, us: u64) {
        let mut guard = self.histogram.lock();
        let (histogram, sum) = &mut *guard;
        histogram.saturating_record(us);
        *sum = sum.saturating_add(us);
    }

    /// Returns the count, the sum in microseconds, and the values at these quantiles.
    #[must_use]
    pub fn quantiles<const N: usize>(&self, quantiles: [f64; N]) -> (u64, u64, [u64; N]) {
        let guard = self.histogram.lock();
        let (histogram, sum) = &*guard;
        (
            histogram.len(),
            *sum,
            quantiles.map(|q| {
                if histogram.is_empty() {
                    0
                } else {
                    histogram.value_at_quantile(q)
                }
            }),
        )
    }

    /// Returns the number of durations in each bucket. `upper_us` contains the upper bounds in ascending order. Longer durations are not
    /// included.
    #[must_use]
    pub fn buckets<const N: usize>(&self, upper_us: [u64; N]) -> [u64; N] {
        let guard = self.histogram.lock();
        let mut below = 0;
        upper_us.map(|upper| {
            let count = guard.0.count_between(below, upper);
            below = upper + 1;
            count
        })
    }
}

/// All counters of the server.
#[derive(Debug, Default)]
pub struct Counters {
    outcomes: [AtomicU64; Outcome::COUNT],
    faults: [AtomicU64; Fault::COUNT],
    statuses: [AtomicU64; 5],
    retries: AtomicU64,
    client_gone: AtomicU64,
    in_flight: AtomicU64,
    unmeasured: AtomicU64,
    sums: [AtomicU64; 4],
    shadows: [AtomicU64; 4],
    /// Time for hashing, lookup and selection.
    pub lookup: Latency,
    /// Time for converting requests to token ids.
    pub tokenize: Latency,
    /// Time in the gateway's queue. Requests that did not wait are not included.
    pub waited: Latency,
    /// Requests, tokens and latencies by model.
    pub(crate) models: ModelCounters,
    /// Results by pool, for the dashboards of all gateways.
    pub(crate) pools: Mutex<PoolCounters>,
}

fn add(counter: &AtomicU64, n: u64) {
    counter.fetch_add(n, Ordering::Relaxed);
}

fn read(counter: &AtomicU64) -> u64 {
    counter.load(Ordering::Relaxed)
}

impl Counters {
    /// Counts a routed request.
    pub fn routed(&self, outcome: Outcome) {
        add(&self.outcomes[outcome as usize], 1);
    }

    /// Counts a fault.
    pub fn fault(&self, fault: Fault) {
        add(&self.faults[fault as usize], 1);
    }

    /// Counts a worker's response by its status code.
    pub fn upstream_status(&self, status: u16) {
        if let Some(counter) = usize::from(status / 100)
            .checked_sub(1)
            .and_then(|class| self.statuses.get(class))
        {
            add(counter, 1);
        }
    }

    /// Counts a request that is sent to another worker.
    pub fn retried(&self) {
        add(&self.retries, 1);
    }

    /// Counts a client that disconnected before the response was complete.
    pub fn client_gone(&self) {
        add(&self.client_gone, 1);
    }

    /// Counts a response that was forwarded, but that the gateway could not read, for example because it is compressed.
    pub fn unmeasured(&self) {
        add(&self.unmeasured, 1);
    }

    /// Adds the tokens of a request with a report of cached tokens.
    pub fn usage(&self, prompt: u64, predicted: u64, cached: u64) {
        for (counter, n) in self.sums.iter().zip([1, prompt, predicted, cached]) {
            add(counter, n);
        }
    }

    /// Counts a choice of the mesh that was only reported.
    pub fn shadow(&self, is_same: bool, shadow: &Shadow) {
        let requests = [u64::from(is_same), u64::from(!is_same)];
        for (counter, n) in self.shadows.iter().zip(
            requests
                .into_iter()
                .chain([shadow.selected_tokens, shadow.predicted_tokens]),
        ) {
            add(counter, n);
        }
    }

    /// Counts a request as in flight until the guard is dropped. Returns `None` if its client has used its share of
    /// `requests`.
    pub(crate) fn enter(
        self: &Arc<Self>,
        requests: &Budget,
        client: Client,
        key: Option<KeyGuard>,
    ) -> Option<InFlight> {
        let share = requests.take_one(client.id)?;
        add(&self.in_flight, 1);
        Some(InFlight {
            counters: Arc::clone(self),
            client,
            key,
            _share: share,
        })
    }

    /// Returns the number of routed requests with this outcome.
    #[must_use]
    pub fn outcome_count(&self, outcome: Outcome) -> u64 {
        read(&self.outcomes[outcome as usize])
    }

    /// Returns the number of faults of this kind.
    #[must_use]
    pub fn fault_count(&self, fault: Fault) -> u64 {
        read(&self.faults[fault as usize])
    }

    /// Returns the numbers of the workers' responses by status class, 1xx to 5xx.
    #[must_use]
    pub fn status_counts(&self) -> [u64; 5] {
        self.statuses.each_ref().map(read)
    }

    /// Returns the number of requests that were sent to another worker.
    #[must_use]
    pub fn retry_count(&self) -> u64 {
        read(&self.retries)
    }

    /// Returns the number of clients that disconnected before the response was complete.
    #[must_use]
    pub fn client_gone_count(&self) -> u64 {
        read(&self.client_gone)
    }

    /// Returns the number of responses that the gateway could not read.
    #[must_use]
    pub fn unmeasured_count(&self) -> u64 {
        read(&self.unmeasured)
    }

    /// Returns the number of requests in flight.
    #[must_use]
    pub fn in_flight(&self) -> u64 {
        read(&self.in_flight)
    }

    /// Returns the numbers of reported choices that were equal to the selected worker and that were not, and the predicted cached tokens of
    /// the selected workers and of the reported ones.
    #[must_use]
    pub fn shadow_counts(&self) -> [u64; 4] {
        self.shadows.each_ref().map(read)
    }

    /// Returns the sums of predicted and reported tokens.
    #[must_use]
    pub fn token_sums(&self) -> TokenSums {
        let [requests, prompt, predicted, cached] = self.sums.each_ref().map(read);
        TokenSums {
            requests,
            prompt,
            predicted,
            cached,
        }
    }
}

/// A request in flight. Dropping it ends the count.
#[derive(Debug)]
pub(crate) struct InFlight {
    counters: Arc<Counters>,
    client: Client,
    key: Option<KeyGuard>,
    _share: Share,
}

impl InFlight {
    pub(crate) const fn client(&self) -> Client {
        self.client
    }

    pub(crate) fn key(&self) -> Option<&Arc<ApiKey>> {
        self.key.as_ref().map(|guard| &guard.key)
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.counters.in_flight.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_and_quantiles_match_the_recorded_durations() {
        let latency = Latency::default();
        assert_eq!(latency.quantiles([0.5]), (0, 0, [0]));
        for us in [1, 5, 10, 11, 100, 999, u64::MAX / 2] {
            latency.record_us(us);
        }
        assert_eq!(latency.buckets([10, 100, 1000]), [3, 2, 1]);
        let (count, _, [half]) = latency.quantiles([0.5]);
        assert_eq!((count, half), (7, 11));
    }

    #[test]
    fn a_request_is_in_flight_until_its_guard_is_dropped() {
        let counters = Arc::new(Counters::default());
        let (amount, is_shared) = (1, false);
        let requests = Budget::new(covey::Limit { amount, is_shared });
        let enter = || counters.enter(&requests, Client::ANONYMOUS, None);
        let guard = enter();
        assert!(guard.is_some() && enter().is_none());
        assert_eq!(counters.in_flight(), 1);
        drop(guard);
        assert_eq!(counters.in_flight(), 0);
    }
}
