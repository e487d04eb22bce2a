//! The priority queue of scheduled events. Ties are broken by a seeded random number, so that different seeds explore
//! different orderings of simultaneous events.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use crate::kernel::Random;

/// A min-heap of items, ordered by virtual time.
pub(crate) struct EventQueue<T> {
    /// Entries are `(time in microseconds, tiebreaker, index into items)`.
    heap: BinaryHeap<Reverse<(u64, u64, usize)>>,
    /// A slab that stores the items outside the heap, which keeps heap entries small.
    items: Vec<Option<T>>,
    /// Vacant indexes in `items`.
    free: Vec<usize>,
    tie_breaker: Random,
}

impl<T> EventQueue<T> {
    pub(crate) fn new(tie_breaker: Random) -> Self {
        Self {
            heap: BinaryHeap::new(),
            items: Vec::new(),
            free: Vec::new(),
            tie_breaker,
        }
    }

    /// Schedules an item for the virtual time `at_us`.
    pub(crate) fn push(&mut self, at_us: u64, item: T) {
        let index = self.free.pop().unwrap_or_else(|| {
            self.items.push(None);
            self.items.len() - 1
        });
        self.items[index] = Some(item);
        self.heap
            .push(Reverse((at_us, self.tie_breaker.next_u64(), index)));
    }

    /// Removes the earliest item, and returns it with its scheduled time.
    pub(crate) fn pop(&mut self) -> Option<(u64, T)> {
        let Reverse((at_us, _, index)) = self.heap.pop()?;
        self.free.push(index);
        let item = self.items[index]
            .take()
            .expect("every queued index should refer to an item");
        Some((at_us, item))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn drain(seed: u64) -> Vec<(u64, u32)> {
        let mut queue = EventQueue::new(Random::new(seed, "ties"));
        for item in 0..100 {
            queue.push(u64::from(item % 5), item);
        }
        std::iter::from_fn(|| queue.pop()).collect()
    }

    #[test]
    fn items_are_ordered_by_time_and_ties_by_seed() {
        let one = drain(1);
        assert_eq!(one.len(), 100);
        assert!(one.windows(2).all(|pair| pair[0].0 <= pair[1].0));
        assert_eq!(one, drain(1));
        assert_ne!(one, drain(2));
    }
}
