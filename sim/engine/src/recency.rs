//! A set whose items are ordered by their last use.

use std::collections::VecDeque;
use std::hash::Hash;

use super::hasher::FastMap;

/// The set. All operations take constant time on average.
#[derive(Clone, Debug)]
pub struct Recency<T> {
    /// Number of the last use of each item.
    last: FastMap<T, u64>,
    /// Uses, the least recent first. An entry is outdated if the item was removed or used again.
    uses: VecDeque<(u64, T)>,
    count: u64,
}

impl<T> Default for Recency<T> {
    fn default() -> Self {
        Self {
            last: FastMap::default(),
            uses: VecDeque::new(),
            count: 0,
        }
    }
}

impl<T: Copy + Eq + Hash> Recency<T> {
    /// Returns the number of items.
    #[expect(
        clippy::len_without_is_empty,
        reason = "callers compare it with a capacity"
    )]
    pub fn len(&self) -> usize {
        self.last.len()
    }

    /// Returns whether an item is in the set.
    pub fn contains(&self, item: &T) -> bool {
        self.last.contains_key(item)
    }

    /// Makes an item the most recent one. Returns whether it is new.
    pub fn touch(&mut self, item: T) -> bool {
        self.count += 1;
        let is_new = self.last.insert(item, self.count).is_none();
        self.uses.push_back((self.count, item));
        if self.uses.len() > 2 * self.last.len() + 64 {
            self.uses
                .retain(|(use_number, item)| self.last.get(item) == Some(use_number));
        }
        is_new
    }

    /// Removes an item. Returns whether it was in the set.
    pub fn remove(&mut self, item: &T) -> bool {
        let was_present = self.last.remove(item).is_some();
        // Otherwise each iteration would start with all items that were removed before.
        let is_outdated = |(use_number, item): &(u64, T)| self.last.get(item) != Some(use_number);
        while self.uses.front().is_some_and(is_outdated) {
            self.uses.pop_front();
        }
        was_present
    }

    /// Removes the least recent item.
    pub fn pop_oldest(&mut self) -> Option<T> {
        loop {
            let (use_number, item) = self.uses.pop_front()?;
            if self.last.get(&item) == Some(&use_number) {
                self.last.remove(&item);
                return Some(item);
            }
        }
    }

    /// Returns the items, the least recent first.
    pub fn iter(&self) -> impl Iterator<Item = T> + '_ {
        self.uses
            .iter()
            .filter(|(use_number, item)| self.last.get(item) == Some(use_number))
            .map(|(_, item)| *item)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removed_and_reused_items_leave_the_order_of_the_others() {
        let mut set = Recency::default();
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
