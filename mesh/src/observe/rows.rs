//! [`Rows`]: what the recent summaries of one peer have reported about workers or feeds.
//!
//! Summaries arrive from every peer each second, and are read far less often. So rows stay in the pages in which they arrive, and the reader
//! finds the last one of each worker. Upholds I9 and I12: rows are bounded, and have their ages.

use std::collections::{BTreeMap, VecDeque};

use covey_crdt::id::WorkerId;

use crate::input::MonoTime;
use crate::observe::summary::{Aged, FeedSeen, WorkerSeen};

/// Pages of rows with the times of their arrival, oldest first.
#[derive(Clone, Debug)]
pub(crate) struct Rows<T> {
    pages: VecDeque<(MonoTime, Vec<T>)>,
    /// Number of rows in all pages.
    len: usize,
}

impl<T> Default for Rows<T> {
    fn default() -> Self {
        Self {
            pages: VecDeque::new(),
            len: 0,
        }
    }
}

impl<T: Row> Rows<T> {
    /// Adds a page. Removes the pages that have none of the newest `most` rows.
    pub(super) fn push(&mut self, now: MonoTime, page: Vec<T>, most: usize) {
        if !page.is_empty() {
            self.len += page.len();
            self.pages.push_back((now, page));
        }
        self.remove_while(|_, later_rows| later_rows >= most);
    }

    /// Removes the rows that were older than `age_ms` at the time `at`.
    pub(super) fn expire(&mut self, at: MonoTime, age_ms: u64) {
        self.remove_while(|arrived, _| at.since_ms(arrived) > age_ms);
    }

    fn remove_while(&mut self, is_removed: impl Fn(MonoTime, usize) -> bool) {
        while let Some((arrived, page)) = self.pages.front()
            && is_removed(*arrived, self.len - page.len())
        {
            self.len -= page.len();
            self.pages.pop_front();
        }
    }

    pub(super) fn clear(&mut self) {
        self.remove_while(|_, _| true);
    }

    /// Returns the last row of a worker. Costs O(rows).
    pub(super) fn last_of(&self, worker: &WorkerId) -> Option<&T> {
        let mut rows = self.pages.iter().flat_map(|(_, page)| page);
        rows.rfind(|row| row.worker() == (worker.name(), worker.rank()))
    }

    /// Returns the last row of each worker.
    pub(super) fn by_worker(&self, now: MonoTime) -> BTreeMap<WorkerId, Aged<T>> {
        let rows = self.pages.iter().flat_map(|(at, page)| {
            let age_ms = now.since_ms(*at);
            page.iter().map(move |row| {
                let value = row.clone();
                (row.worker_id(), Aged { value, age_ms })
            })
        });
        rows.collect()
    }
}

/// A row of a valid summary.
pub(crate) trait Row: Clone {
    /// Returns the name and the rank of its worker.
    fn worker(&self) -> (&str, u16);

    fn worker_id(&self) -> WorkerId {
        let (name, rank) = self.worker();
        WorkerId::new(name, rank).expect("a valid summary contains valid names")
    }
}

impl Row for WorkerSeen {
    fn worker(&self) -> (&str, u16) {
        (&self.worker, self.rank)
    }
}

impl Row for FeedSeen {
    fn worker(&self) -> (&str, u16) {
        (&self.worker, self.rank)
    }
}
