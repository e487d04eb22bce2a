//! [`Rows`]: the worker or feed rows from a peer's recent summaries.
//!
//! Summaries arrive from every peer once a second, but are read far less often. Rows therefore stay in the pages in
//! which they arrived, and readers do the work of finding the newest row for each worker. The number of rows is bounded
//! (I9), and each row's age is known (I12).

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use covey_crdt::id::WorkerId;

use crate::reports::reported::{self, Page, Reported, Row};
use crate::reports::summary::Aged;
use crate::time::MonoTime;

/// Pages of rows with their arrival times, oldest first.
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
    /// Adds a page, and evicts any page that contains none of the newest `rows_max` rows.
    pub(super) fn push(&mut self, now: MonoTime, page: Vec<T>, rows_max: usize) {
        if !page.is_empty() {
            self.len += page.len();
            self.pages.push_back((now, reported::page(page)));
        }
        self.remove_while(|_, later_rows| later_rows >= rows_max);
    }

    /// Removes the rows that were more than `age_max` old at time `at`.
    pub(super) fn expire(&mut self, at: MonoTime, age_max: Duration) {
        self.remove_while(|arrived, _| at.since(arrived) > age_max);
    }

    /// Removes the oldest pages while `should_remove` holds. The predicate gets the page's arrival time and the number
    /// of rows in newer pages.
    fn remove_while(&mut self, should_remove: impl Fn(MonoTime, usize) -> bool) {
        while let Some((arrived, page)) = self.pages.front()
            && should_remove(*arrived, self.len - page.len())
        {
            self.len -= page.len();
            self.pages.pop_front();
        }
    }

    /// Treats all rows as if they had arrived later by `delay`.
    pub(super) fn postpone(&mut self, delay: Duration) {
        for (arrived, _) in &mut self.pages {
            *arrived = *arrived + delay;
        }
    }

    pub(super) fn clear(&mut self) {
        self.remove_while(|_, _| true);
    }

    /// Returns the newest row for a worker. Costs O(rows).
    pub(super) fn newest(&self, worker: &WorkerId) -> Option<&T> {
        let mut rows = self.pages.iter().flat_map(|(_, page)| page.iter());
        rows.rfind(|row| row.worker() == (worker.name(), worker.rank()))
    }

    /// Returns a snapshot of the rows with their ages, without copying them. Costs O(pages).
    pub(super) fn snapshot(&self, now: MonoTime) -> Reported<T> {
        let pages = self.pages.iter().map(|(at, page)| Aged {
            value: Arc::clone(page),
            age_ms: now.since_ms(*at),
        });
        Reported {
            pages: pages.collect(),
        }
    }
}
