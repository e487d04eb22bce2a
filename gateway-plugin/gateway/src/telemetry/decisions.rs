//! Ring buffer of the last routing decisions with the compared workers, the prediction and the result of the request.
//!
//! Storing a decision swaps one pointer, so requests never wait. Decisions contain names of workers and numbers of tokens, never text of
//! prompts. Not here: the routes (`admin::decisions`), the text for operators (`admin::explain`). Upholds I9: at most
//! [`Decisions::capacity`] decisions are stored, and the oldest ones are replaced.

mod entry;
mod shown;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arc_swap::ArcSwapOption;

use crate::http::request_id::RequestId;
use covey::Decision;

pub(crate) use self::entry::{Ending, Entry};
pub use self::shown::{
    AnswerShown, CandidateShown, DecisionShown, ShadowShown, SourcesShown, ViewShown,
};

/// Maximum number of decisions that are returned for one request ID. Clients can use an ID for many requests.
const PER_REQUEST_MAX: usize = 32;

/// The last decisions.
#[derive(Debug)]
pub struct Decisions {
    slots: Box<[ArcSwapOption<Entry>]>,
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

    /// Stores a decision. If the capacity is 0, this returns `None`.
    pub(crate) fn store(&self, id: &RequestId, decision: &Arc<Decision>) -> Option<Arc<Entry>> {
        if self.slots.is_empty() {
            return None;
        }
        let entry = Arc::new(Entry::new(id.clone(), Arc::clone(decision)));
        let nth = self.count.fetch_add(1, Ordering::Relaxed);
        self.slots[(nth % self.slots.len() as u64) as usize].store(Some(Arc::clone(&entry)));
        Some(entry)
    }

    /// Returns the decisions about a request, oldest first. There is one for each worker that was tried.
    #[must_use]
    pub fn of_request(&self, id: &str) -> Vec<DecisionShown> {
        self.latest(PER_REQUEST_MAX, |entry| entry.request_id.as_str() == id)
    }

    /// Returns the last decisions, oldest first. If a worker is given, only decisions for it are returned.
    #[must_use]
    pub fn last(&self, worker: Option<&str>, count: usize) -> Vec<DecisionShown> {
        self.latest(count, |entry| {
            worker.is_none_or(|worker| entry.decision.chosen.worker.to_string() == worker)
        })
    }

    fn latest(&self, count: usize, is_included: impl Fn(&Entry) -> bool) -> Vec<DecisionShown> {
        let (end, capacity) = (self.count.load(Ordering::Relaxed), self.slots.len() as u64);
        let newest_first = (end.saturating_sub(capacity)..end).rev();
        let entries =
            newest_first.filter_map(|nth| self.slots[(nth % capacity) as usize].load_full());
        let mut shown: Vec<_> = entries
            .filter(|entry| is_included(entry))
            .take(count)
            .map(|entry| entry.shown())
            .collect();
        shown.reverse();
        shown
    }
}

#[cfg(test)]
mod tests;
