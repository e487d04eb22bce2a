//! [`Reported`]: a snapshot of the rows that a gateway reported about its workers or feeds.
//!
//! Rows arrive in pages, one per summary. Snapshots share these pages by reference counting. Otherwise, with 64
//! gateways and 2,000 workers, the mesh thread would copy 128,000 rows for every mesh view. Each row carries its age,
//! so that readers can recognize stale data (I12).

use std::collections::BTreeMap;
use std::sync::Arc;

use covey_crdt::id::WorkerId;

/// A value and its age.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Aged<T> {
    /// The value.
    pub value: T,
    /// Milliseconds since the value was received, or 0 for a local value.
    pub age_ms: u64,
}

/// A row about one worker.
pub trait Row: Clone {
    /// Returns the worker's name and data-parallel rank.
    fn worker(&self) -> (&str, u16);
}

/// Rows that arrived together, sorted by worker.
pub(crate) type Page<T> = Arc<Vec<T>>;

/// Sorts rows into a page.
pub(crate) fn page<T: Row>(mut rows: Vec<T>) -> Page<T> {
    rows.sort_by(|left, right| left.worker().cmp(&right.worker()));
    Arc::new(rows)
}

/// The rows that a gateway reported. A newer row supersedes older rows for the same worker.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reported<T> {
    /// Pages, oldest first.
    pub(crate) pages: Vec<Aged<Page<T>>>,
}

impl<T: Row> Reported<T> {
    /// Creates a report from rows of the same age.
    #[must_use]
    pub fn new(rows: Vec<T>, age_ms: u64) -> Self {
        let mut reported = Self { pages: Vec::new() };
        reported.push(rows, age_ms);
        reported
    }

    /// Adds rows that are newer than all existing ones.
    pub fn push(&mut self, rows: Vec<T>, age_ms: u64) {
        let value = page(rows);
        self.pages.push(Aged { value, age_ms });
    }

    /// Returns the newest row for a worker. Costs one binary search per page.
    #[must_use]
    pub fn get(&self, worker: &WorkerId) -> Option<Aged<&T>> {
        let worker = (worker.name(), worker.rank());
        self.pages.iter().rev().find_map(|page| {
            let end = page.value.partition_point(|row| row.worker() <= worker);
            let value = page.value[..end].last()?;
            let age_ms = page.age_ms;
            (value.worker() == worker).then_some(Aged { value, age_ms })
        })
    }

    /// Returns all rows, oldest first, including superseded ones.
    pub fn rows(&self) -> impl Iterator<Item = Aged<&T>> {
        self.pages.iter().flat_map(|page| {
            let age_ms = page.age_ms;
            page.value.iter().map(move |value| Aged { value, age_ms })
        })
    }

    /// Returns mutable references to all rows. Callers must not change a row's worker, which is the sort key.
    pub fn rows_mut(&mut self) -> impl Iterator<Item = &mut T> {
        let pages = self.pages.iter_mut();
        pages.flat_map(|page| Arc::make_mut(&mut page.value).iter_mut())
    }

    /// Returns the newest row for each worker, sorted by worker.
    pub fn values(&self) -> impl ExactSizeIterator<Item = Aged<&T>> {
        let rows = self.rows().map(|row| (row.value.worker(), row));
        rows.collect::<BTreeMap<_, _>>().into_values()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::summary::WorkerSummary;

    #[test]
    fn a_later_row_replaces_only_the_earlier_row_of_its_worker() {
        let row = |name: &str, blocks| WorkerSummary {
            worker: name.into(),
            blocks,
            ..WorkerSummary::default()
        };
        let mut reported = Reported::new(vec![row("c", 1), row("a", 2)], 900);
        reported.push(vec![row("c", 3)], 100);
        let of = |name| {
            let row = reported.get(&WorkerId::new(name, 0).expect("a name"))?;
            Some((row.value.blocks, row.age_ms))
        };
        assert_eq!(
            [of("a"), of("b"), of("c")],
            [Some((2, 900)), None, Some((3, 100))]
        );
        let blocks: Vec<u64> = reported.values().map(|row| row.value.blocks).collect();
        assert_eq!(blocks, [2, 3]);
    }
}
