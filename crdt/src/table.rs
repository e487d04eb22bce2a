//! Deterministic hash tables, which behave identically in every process.
//!
//! The hash function has no random seed, so it offers no protection against hash flooding. This is acceptable because
//! all keys are local IDs, keyed block hashes, or input from trusted peers and engines.
//!
//! Iteration order still depends on a table's history. Where order matters, use a [`SortedTable`] or sort the entries.

use std::collections::BTreeSet;
use std::hash::{BuildHasherDefault, Hash, Hasher};
use std::ops::RangeBounds;

/// A hash map with a deterministic hasher.
pub type Table<K, V> = hashbrown::HashMap<K, V, BuildHasherDefault<Mix>>;

/// A hash set with a deterministic hasher.
pub type Set<K> = hashbrown::HashSet<K, BuildHasherDefault<Mix>>;

/// Hashes one word with a folded multiply: the XOR of the two halves of a 128-bit product.
#[inline]
#[must_use]
pub const fn mix(word: u64) -> u64 {
    let product = (word ^ 0x9e37_79b9_7f4a_7c15) as u128 * 0xd6e8_feb8_6659_fd93;
    product as u64 ^ (product >> 64) as u64
}

/// The hasher for [`Table`] and [`Set`], which costs one multiplication per word.
#[derive(Clone, Copy, Debug, Default)]
pub struct Mix(u64);

impl Hasher for Mix {
    #[inline]
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for &byte in bytes {
            self.write_u64(u64::from(byte));
        }
    }

    #[inline]
    fn write_u32(&mut self, word: u32) {
        self.write_u64(u64::from(word));
    }

    #[inline]
    fn write_u64(&mut self, word: u64) {
        self.0 = mix(self.0 ^ word);
    }

    #[inline]
    fn write_u128(&mut self, words: u128) {
        self.write_u64(words as u64);
        self.write_u64((words >> 64) as u64);
    }
}

/// A hash map that iterates in key order. It suits keys that are looked up often and inserted rarely.
#[derive(Clone, Debug)]
pub struct SortedTable<K, V> {
    values: Table<K, V>,
    order: BTreeSet<K>,
}

impl<K, V> Default for SortedTable<K, V> {
    fn default() -> Self {
        Self {
            values: Table::default(),
            order: BTreeSet::new(),
        }
    }
}

impl<K: Clone + Hash + Ord, V> SortedTable<K, V> {
    /// Returns the value for `key`.
    pub fn get(&self, key: &K) -> Option<&V> {
        self.values.get(key)
    }

    /// Returns a mutable reference to the value for `key`.
    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        self.values.get_mut(key)
    }

    /// Inserts or replaces the value for `key`.
    pub fn insert(&mut self, key: K, value: V) {
        self.order.insert(key.clone());
        self.values.insert(key, value);
    }

    /// Removes a key and returns its value.
    pub fn remove(&mut self, key: &K) -> Option<V> {
        self.order.remove(key);
        self.values.remove(key)
    }

    /// Returns the keys in ascending order.
    pub fn keys(&self) -> impl ExactSizeIterator<Item = &K> {
        self.order.iter()
    }

    /// Returns the entries in ascending order.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&K, &V)> {
        self.order.iter().map(|key| (key, &self.values[key]))
    }

    /// Returns the entries with keys in a range, in ascending order.
    pub fn range<R: RangeBounds<K>>(&self, keys: R) -> impl Iterator<Item = (&K, &V)> {
        self.order.range(keys).map(|key| (key, &self.values[key]))
    }
}
