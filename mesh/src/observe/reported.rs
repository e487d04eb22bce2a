//! [`Reported`]: the rows of one gateway about workers or feeds in a view of the mesh.
//!
//! A view shares the pages in which the rows arrived. With 64 gateways and 2,000 workers, the mesh thread would
//! otherwise copy 128,000 rows for each view. Upholds I12: each row has its age.

use std::collections::BTreeMap;
use std::sync::Arc;

use covey_crdt::id::WorkerId;

/// A value and its age.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Aged<T> {
    /// The value.
    pub value: T,
    /// Milliseconds since it was received; 0 for values of the node itself.
    pub age_ms: u64,
}

/// A row about one worker.
pub trait Row: Clone {
    /// Returns the name and the rank of its worker.
    fn worker(&self) -> (&str, u16);
}

/// Rows in the order of their workers.
pub(super) type Page<T> = Arc<Vec<T>>;

/// Sorts rows into a page.
pub(super) fn page<T: Row>(mut rows: Vec<T>) -> Page<T> {
    rows.sort_by(|one, other| one.worker().cmp(&other.worker()));
    Arc::new(rows)
}

/// Rows that a gateway has reported. A later row of a worker replaces the earlier ones.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reported<T> {
    /// Pages, oldest first.
    pub(super) pages: Vec<Aged<Page<T>>>,
}

impl<T: Row> Reported<T> {
    /// Creates a report from rows of the same age.
    #[must_use]
    pub fn new(rows: Vec<T>, age_ms: u64) -> Self {
        let mut reported = Self { pages: Vec::new() };
        reported.push(rows, age_ms);
        reported
    }

    /// Adds later rows.
    pub fn push(&mut self, rows: Vec<T>, age_ms: u64) {
        let value = page(rows);
        self.pages.push(Aged { value, age_ms });
    }

    /// Returns the last row of a worker. Costs one binary search for each page.
    #[must_use]
    pub fn get(&self, worker: &WorkerId) -> Option<Aged<&T>> {
        let worker = (worker.name(), worker.rank());
        self.pages.iter().rev().find_map(|page| {
            let end = page.value.partition_point(|row| row.worker() <= worker);
            let (value, age_ms) = (page.value[..end].last()?, page.age_ms);
            (value.worker() == worker).then_some(Aged { value, age_ms })
        })
    }

    /// Returns all rows, oldest first, including those that later ones replace.
    pub fn rows(&self) -> impl Iterator<Item = Aged<&T>> {
        self.pages.iter().flat_map(|page| {
            let age_ms = page.age_ms;
            page.value.iter().map(move |value| Aged { value, age_ms })
        })
    }

    /// Returns all rows for changing them. Their workers must not be changed.
    pub fn rows_mut(&mut self) -> impl Iterator<Item = &mut T> {
        let pages = self.pages.iter_mut();
        pages.flat_map(|page| Arc::make_mut(&mut page.value).iter_mut())
    }

    /// Returns the last row of each worker, in the order of the workers.
    pub fn values(&self) -> impl ExactSizeIterator<Item = Aged<&T>> {
        let rows = self.rows().map(|row| (row.value.worker(), row));
        rows.collect::<BTreeMap<_, _>>().into_values()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::summary::WorkerSeen;

    #[test]
    fn a_later_row_replaces_only_the_earlier_row_of_its_worker() {
        let row = |name: &str, blocks| WorkerSeen {
            worker: name.into(),
            blocks,
            ..WorkerSeen::default()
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
