//! Ring buffer of the last routing decisions with the compared workers, the prediction and the result of the request.
//!
//! Storing a decision swaps one pointer, so requests never wait. Decisions contain names of workers and numbers of
//! tokens, never text of prompts. Upholds I9: at most [`Decisions::capacity`] decisions are stored, and the oldest ones
//! are replaced.

pub(crate) mod text;
mod view;

use std::cmp::Reverse;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwapOption;

pub(crate) use self::view::RequestRow;
pub use self::view::{
    CandidateView, DecisionView, DecisionsReport, IndexVersion, ResponseView, ShadowView,
    SourcesView,
};
use super::attempt::Attempt;

/// Maximum number of decisions that are returned for one request ID. Clients can use an ID for many requests.
pub(crate) const PER_REQUEST_MAX: usize = 32;

/// Age up to which a decision can be among the slow ones.
const SLOW_AGE_MAX: Duration = Duration::from_secs(600);

/// The last decisions.
#[derive(Debug)]
pub struct Decisions {
    slots: Box<[ArcSwapOption<Attempt>]>,
    /// Number of decisions since the start.
    count: AtomicU64,
}

impl Decisions {
    /// Creates a buffer for `capacity` decisions. With 0, no decision is stored.
    pub(crate) fn new(capacity: usize) -> Self {
        Self {
            slots: (0..capacity).map(|_| ArcSwapOption::empty()).collect(),
            count: AtomicU64::new(0),
        }
    }

    /// Returns the maximum number of stored decisions.
    #[must_use]
    pub const fn capacity(&self) -> usize {
        self.slots.len()
    }

    /// Stores an attempt at its start, unless the capacity is 0.
    pub(super) fn store(&self, attempt: &Arc<Attempt>) {
        if !self.slots.is_empty() {
            let nth = self.count.fetch_add(1, Ordering::Relaxed);
            self.slots[(nth % self.slots.len() as u64) as usize].store(Some(Arc::clone(attempt)));
        }
    }

    /// Returns the decisions about a request, oldest first. There is one for each worker that was tried.
    #[must_use]
    pub fn of_request(&self, id: &str) -> Vec<DecisionView> {
        self.latest(PER_REQUEST_MAX, |attempt| attempt.request_id.as_str() == id)
    }

    /// Returns the last decisions, oldest first. If a worker is given, only decisions for it are returned.
    #[must_use]
    pub fn last(&self, worker: Option<&str>, count: usize) -> Vec<DecisionView> {
        self.latest(count, |attempt| {
            worker.is_none_or(|worker| attempt.decision.chosen.worker.to_string() == worker)
        })
    }

    /// Returns the newest requests, or the slowest of the last ten minutes.
    pub(crate) fn rows(&self, gateway: &str, slowest: bool, count: usize) -> Vec<RequestRow> {
        let mut attempts: Vec<_> = self
            .newest_first()
            .take(if slowest { usize::MAX } else { count })
            .collect();
        if slowest {
            attempts.retain(|it| it.started.elapsed() < SLOW_AGE_MAX);
            attempts.sort_by_cached_key(|it| Reverse(it.silence()));
        }
        attempts
            .iter()
            .take(count)
            .map(|it| RequestRow::of(gateway, it))
            .collect()
    }

    fn newest_first(&self) -> impl Iterator<Item = Arc<Attempt>> {
        let (end, capacity) = (self.count.load(Ordering::Relaxed), self.slots.len() as u64);
        (end.saturating_sub(capacity)..end)
            .rev()
            .filter_map(move |nth| self.slots[(nth % capacity) as usize].load_full())
    }

    fn latest(&self, count: usize, is_included: impl Fn(&Attempt) -> bool) -> Vec<DecisionView> {
        let mut views: Vec<_> = self
            .newest_first()
            .filter(|attempt| is_included(attempt))
            .take(count)
            .map(|attempt| view::of(&attempt))
            .collect();
        views.reverse();
        views
    }
}

#[cfg(test)]
mod tests;
