//! [`Rows`]: what the recent summaries of one peer have reported about workers or feeds.
//!
//! Summaries arrive from every peer each second, and are read far less often. So rows stay in the order of their arrival, and the reader
//! finds the last one of each worker. Upholds I9 and I12: rows are bounded, and have their ages.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use covey_crdt::id::WorkerId;

use crate::input::MonoTime;
use crate::observe::summary::Aged;

/// Rows with the times of their arrival, oldest first.
#[derive(Clone, Debug)]
pub(crate) struct Rows<T>(VecDeque<(MonoTime, WorkerId, Arc<T>)>);

impl<T> Default for Rows<T> {
    fn default() -> Self {
        Self(VecDeque::new())
    }
}

impl<T> Rows<T> {
    /// Adds rows, and keeps the newest `most`.
    pub(super) fn extend(
        &mut self,
        now: MonoTime,
        rows: impl Iterator<Item = (WorkerId, T)>,
        most: usize,
    ) {
        for (worker, row) in rows {
            self.0
                .drain(..(self.0.len() + 1).saturating_sub(most.max(1)));
            self.0.push_back((now, worker, Arc::new(row)));
        }
    }

    /// Removes the rows that were older than `age_ms` at the time `at`.
    pub(super) fn expire(&mut self, at: MonoTime, age_ms: u64) {
        while self
            .0
            .front()
            .is_some_and(|(arrived, ..)| at.since_ms(*arrived) > age_ms)
        {
            self.0.pop_front();
        }
    }

    pub(super) fn clear(&mut self) {
        self.0.clear();
    }

    /// Returns the last row of a worker. Costs O(rows).
    pub(super) fn last_of(&self, worker: &WorkerId) -> Option<&T> {
        let (.., row) = self.0.iter().rfind(|(_, of, _)| of == worker)?;
        Some(row)
    }

    /// Returns the last row of each worker.
    pub(super) fn by_worker(&self, now: MonoTime) -> BTreeMap<WorkerId, Aged<Arc<T>>> {
        let aged = |(at, worker, row): &(MonoTime, WorkerId, Arc<T>)| {
            let (value, age_ms) = (Arc::clone(row), now.since_ms(*at));
            (worker.clone(), Aged { value, age_ms })
        };
        self.0.iter().map(aged).collect()
    }
}
