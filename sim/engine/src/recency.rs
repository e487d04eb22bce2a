//! A set that keeps its items in least recently used (LRU) order.
//!
//! Each use is appended to a queue. Superseded entries are deleted lazily, which avoids a linked list.

use std::collections::VecDeque;
use std::hash::Hash;

use super::hasher::FastMap;

/// Extra stale entries that the queue may hold, so that small sets are not compacted all the time.
const COMPACTION_SLACK: usize = 64;

/// An LRU-ordered set. Updates take amortized constant time.
#[derive(Clone, Debug)]
pub struct LruSet<T> {
    /// The sequence number of each item's latest use.
    last_use: FastMap<T, u64>,
    /// Numbered uses, oldest first. An entry is stale if its item was later removed or used again.
    uses: VecDeque<(u64, T)>,
    use_count: u64,
}

impl<T> Default for LruSet<T> {
    fn default() -> Self {
        Self {
            last_use: FastMap::default(),
            uses: VecDeque::new(),
            use_count: 0,
        }
    }
}

impl<T: Copy + Eq + Hash> LruSet<T> {
    /// Returns the number of items.
    #[expect(
        clippy::len_without_is_empty,
        reason = "callers only compare the length with a capacity"
    )]
    pub fn len(&self) -> usize {
        self.last_use.len()
    }

    /// Returns whether an item is in the set.
    pub fn contains(&self, item: &T) -> bool {
        self.last_use.contains_key(item)
    }

    /// Inserts an item or marks it as most recently used. Returns whether it was newly inserted.
    pub fn touch(&mut self, item: T) -> bool {
        self.use_count += 1;
        let is_new = self.last_use.insert(item, self.use_count).is_none();
        self.uses.push_back((self.use_count, item));

        if self.uses.len() > 2 * self.last_use.len() + COMPACTION_SLACK {
            self.uses
                .retain(|(use_number, item)| self.last_use.get(item) == Some(use_number));
        }
        is_new
    }

    /// Removes an item. Returns whether it was in the set.
    pub fn remove(&mut self, item: &T) -> bool {
        let was_present = self.last_use.remove(item).is_some();

        // Drop stale entries from the front, so that `iter` does not have to skip them on every call.
        let is_stale = |(use_number, item): &(u64, T)| self.last_use.get(item) != Some(use_number);
        while self.uses.front().is_some_and(is_stale) {
            self.uses.pop_front();
        }
        was_present
    }

    /// Removes and returns the least recently used item.
    pub fn pop_oldest(&mut self) -> Option<T> {
        loop {
            let (use_number, item) = self.uses.pop_front()?;
            if self.last_use.get(&item) == Some(&use_number) {
                self.last_use.remove(&item);
                return Some(item);
            }
        }
    }

    /// Iterates from the least to the most recently used item.
    pub fn iter(&self) -> impl Iterator<Item = T> + '_ {
        self.uses
            .iter()
            .filter(|(use_number, item)| self.last_use.get(item) == Some(use_number))
            .map(|(_, item)| *item)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removed_and_reused_items_leave_the_order_of_the_others() {
        let mut set = LruSet::default();
        (0..5).for_each(|item| assert!(set.touch(item)));
        assert!(set.remove(&2) && !set.remove(&2));
        assert_eq!(set.pop_oldest(), Some(0));
        assert!(!set.touch(1) && set.touch(2));
        assert_eq!(
            (set.iter().collect::<Vec<_>>(), set.len()),
            (vec![3, 4, 1, 2], 4)
        );
        (0..1_000).for_each(|_| assert!(!set.touch(3)));
        assert!(set.uses.len() <= 72, "outdated entries are removed");
        assert_eq!(
            std::iter::from_fn(|| set.pop_oldest()).collect::<Vec<_>>(),
            [4, 1, 2, 3]
        );
    }
}
