//! [`Ring`] is a lock-free ring buffer. Storing an entry swaps one pointer, so requests never block.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arc_swap::ArcSwapOption;

/// The most recent entries. A new one overwrites the oldest, which keeps memory bounded (I9).
#[derive(Debug)]
pub(super) struct Ring<T> {
    slots: Box<[ArcSwapOption<T>]>,
    /// The number of entries ever stored, which determines the next slot to overwrite.
    count: AtomicU64,
}

impl<T> Ring<T> {
    /// Creates a buffer for `capacity` entries. With 0, nothing is stored.
    pub(super) fn new(capacity: usize) -> Self {
        Self {
            slots: (0..capacity).map(|_| ArcSwapOption::empty()).collect(),
            count: AtomicU64::new(0),
        }
    }

    pub(super) const fn capacity(&self) -> usize {
        self.slots.len()
    }

    pub(super) fn store(&self, entry: Arc<T>) {
        if !self.slots.is_empty() {
            let index = self.count.fetch_add(1, Ordering::Relaxed);
            self.slots[(index % self.slots.len() as u64) as usize].store(Some(entry));
        }
    }

    pub(super) fn newest_first(&self) -> impl Iterator<Item = Arc<T>> {
        let end = self.count.load(Ordering::Relaxed);
        let capacity = self.slots.len() as u64;
        (end.saturating_sub(capacity)..end)
            .rev()
            .filter_map(move |index| self.slots[(index % capacity) as usize].load_full())
    }
}
