//! The decision log: recent routing decisions and the results of their requests, which back `covey explain`.
//!
//! Entries hold names and token counts, never prompt text.

mod result;
mod ring;
mod row;
pub(crate) mod text;
mod view;

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

pub(super) use self::result::{RequestResult, ResultClass};
use self::ring::Ring;
pub(crate) use self::row::{Order, RequestRow};
pub use self::view::{
    CandidateView, DecisionView, DecisionsReport, IndexVersion, QueuedView, ResponseView,
    ResultView, ShadowView, SourcesView,
};
use super::attempt::Attempt;

/// The maximum number of decisions returned per request ID. Clients may reuse an ID for many requests.
pub(crate) const PER_REQUEST_MAX: usize = 32;

/// How far back the list of slowest requests looks.
const SLOW_AGE_MAX: Duration = Duration::from_secs(600);

/// How many failed requests of each importance are kept.
const FAILURES_MAX: usize = 50;

/// The most recent routing decisions and request results.
#[derive(Debug)]
pub struct Decisions {
    attempts: Ring<Attempt>,
    /// Indexed by [`ResultClass`].
    results: [Ring<RequestResult>; 3],
    /// The latest failed requests, which successes must not overwrite. Those that are only noise have the second queue.
    failures: [Mutex<VecDeque<RequestRow>>; 2],
    /// The requests that are waiting for a worker, oldest first. The limits on queued requests bound their number.
    queued: Mutex<BTreeMap<u64, RequestRow>>,
}

impl Decisions {
    /// Creates a buffer for `capacity` decisions. With 0, no decision is stored.
    pub(crate) fn new(capacity: usize) -> Self {
        Self {
            attempts: Ring::new(capacity),
            results: std::array::from_fn(|_| Ring::new(capacity)),
            failures: Default::default(),
            queued: Mutex::default(),
        }
    }

    /// Returns the maximum number of stored decisions.
    #[must_use]
    pub const fn capacity(&self) -> usize {
        self.attempts.capacity()
    }

    /// Stores an attempt at its start, unless the capacity is 0.
    pub(super) fn store(&self, attempt: &Arc<Attempt>) {
        self.attempts.store(Arc::clone(attempt));
    }

    pub(super) fn store_result(&self, class: ResultClass, result: RequestResult) {
        self.results[class as usize].store(Arc::new(result));
    }

    /// Returns the latest results of the requests with this ID. `gateway` is this gateway's name.
    pub(crate) fn results_for(&self, gateway: &str, id: &str) -> Vec<ResultView> {
        let latest_of_each_class = self.results.iter().flat_map(|ring| {
            ring.newest_first()
                .filter(|result| result.id.as_str() == id)
                .take(PER_REQUEST_MAX)
        });
        latest_of_each_class
            .map(|result| result.view(gateway))
            .collect()
    }

    /// Lists a failed request on the dashboard, unless the capacity is 0.
    pub(super) fn store_failure(&self, mut row: RequestRow, is_noise: bool) {
        row.is_noise = is_noise;
        let mut failures = self.failures[usize::from(is_noise)].lock();
        failures.push_front(row);
        failures.truncate(FAILURES_MAX.min(self.capacity()));
    }

    /// Lists a queued request until [`Self::remove_queued`] is called with the returned key.
    pub(super) fn store_queued(&self, row: RequestRow) -> u64 {
        let mut queued = self.queued.lock();
        let key = queued.last_key_value().map_or(0, |(last, _)| last + 1);
        queued.insert(key, row);
        key
    }

    pub(super) fn remove_queued(&self, key: u64) {
        self.queued.lock().remove(&key);
    }

    /// Returns the first `count` queued requests in this order.
    fn queued_rows(&self, order: Order, count: usize) -> Vec<RequestRow> {
        let queued = self.queued.lock();
        let oldest_first = queued.values().map(RequestRow::with_current_wait);
        match order {
            Order::Recent => oldest_first.rev().take(count).collect(),
            Order::Slow => oldest_first.take(count).collect(),
            Order::Failed => Vec::new(),
        }
    }

    /// Describes the oldest queued request with this ID. `gateway` is this gateway's name.
    pub(crate) fn find_queued(&self, gateway: &str, id: &str) -> Option<QueuedView> {
        let queued = self.queued.lock();
        let (key, row) = queued.iter().find(|(_, row)| row.id == id)?;
        let older_requests = queued
            .range(..key)
            .filter(|(_, older)| older.model == row.model)
            .count();

        Some(QueuedView {
            request_id: id.to_owned(),
            gateway: gateway.to_owned(),
            queue_ms: row.with_current_wait().queue_ms,
            older_requests,
        })
    }

    /// Returns a request's decisions, oldest first. There is one per worker tried.
    #[must_use]
    pub fn for_request(&self, id: &str) -> Vec<DecisionView> {
        self.latest(PER_REQUEST_MAX, |attempt| attempt.request_id.as_str() == id)
    }

    /// Returns the last decisions, oldest first. If a worker is given, only decisions for it are returned.
    #[must_use]
    pub fn last(&self, worker: Option<&str>, count: usize) -> Vec<DecisionView> {
        self.latest(count, |attempt| {
            worker.is_none_or(|worker| attempt.decision.chosen.worker.to_string() == worker)
        })
    }

    /// Returns up to `count` rows for the dashboard.
    pub(crate) fn rows(&self, gateway: &str, order: Order, count: usize) -> Vec<RequestRow> {
        let mut rows = Vec::new();
        for failures in &self.failures {
            rows.extend(failures.lock().iter().cloned());
        }

        let attempts: Vec<_> = match order {
            Order::Failed => Vec::new(),
            Order::Recent => {
                // The failures that reached a worker are among the attempts.
                rows.retain(|row| row.worker.is_none());
                self.attempts.newest_first().take(count).collect()
            }
            Order::Slow => {
                rows.clear();
                let mut attempts: Vec<_> = self.attempts.newest_first().collect();
                attempts.retain(|attempt| attempt.started.elapsed() < SLOW_AGE_MAX);
                attempts.sort_by_cached_key(|attempt| Reverse(attempt.silence()));
                attempts
            }
        };
        rows.extend(
            attempts
                .iter()
                .take(count)
                .map(|attempt| RequestRow::from_attempt(attempt)),
        );

        // A long queue must leave room for the requests that have started.
        rows.extend(self.queued_rows(order, self.capacity().min(count / 2)));

        order.select(&mut rows, count);
        for row in &mut rows {
            gateway.clone_into(&mut row.gateway);
        }
        rows
    }

    /// Returns the `count` most recent matching decisions, oldest first.
    fn latest(&self, count: usize, is_included: impl Fn(&Attempt) -> bool) -> Vec<DecisionView> {
        let mut views: Vec<_> = self
            .attempts
            .newest_first()
            .filter(|attempt| is_included(attempt))
            .take(count)
            .map(|attempt| view::decision_view(&attempt))
            .collect();
        views.reverse();
        views
    }
}

#[cfg(test)]
mod tests;
