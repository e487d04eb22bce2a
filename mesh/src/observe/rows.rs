//! [`Rows`]: what the recent summaries of one peer have reported about workers or feeds.
//!
//! Summaries arrive from every peer each second, and are read far less often. So rows stay in the pages in which they
//! arrive, and the reader finds the last one of each worker. Upholds I9 and I12: rows are bounded, and have their ages.

use std::collections::VecDeque;
use std::sync::Arc;

use covey_crdt::id::WorkerId;

use crate::input::MonoTime;
use crate::observe::reported::{self, Page, Reported, Row};
use crate::observe::summary::Aged;

/// Pages of rows with the times of their arrival, oldest first.
#[derive(Clone, Debug)]
pub(crate) struct Rows<T> {
    pages: VecDeque<(MonoTime, Page<T>)>,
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
            self.pages.push_back((now, reported::page(page)));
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

    /// Treats all rows as if they had arrived `ms` later.
    pub(super) fn postpone(&mut self, ms: u64) {
        for (arrived, _) in &mut self.pages {
            *arrived = arrived.plus_ms(ms);
        }
    }

    pub(super) fn clear(&mut self) {
        self.remove_while(|_, _| true);
    }

    /// Returns the last row of a worker. Costs O(rows).
    pub(super) fn last_of(&self, worker: &WorkerId) -> Option<&T> {
        let mut rows = self.pages.iter().flat_map(|(_, page)| page.iter());
        rows.rfind(|row| row.worker() == (worker.name(), worker.rank()))
    }

    /// Returns the rows with their ages. Costs O(pages).
    pub(super) fn share(&self, now: MonoTime) -> Reported<T> {
        let pages = self.pages.iter().map(|(at, page)| Aged {
            value: Arc::clone(page),
            age_ms: now.since_ms(*at),
        });
        Reported {
            pages: pages.collect(),
        }
    }
}
