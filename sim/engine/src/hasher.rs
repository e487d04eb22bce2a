//! A fast, deterministic hasher for block keys. Simulated engines need no protection against hash flooding.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};

/// A hash map that uses [`FastHasher`].
pub(crate) type FastMap<K, V> = HashMap<K, V, BuildHasherDefault<FastHasher>>;

/// 2^64 divided by the golden ratio.
const MULTIPLIER: u128 = 0x9E37_79B9_7F4A_7C15;

/// Mixes in each word with a folded multiply. Traces number their blocks sequentially, and combining both halves of the
/// product spreads such keys well.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct FastHasher(u64);

impl Hasher for FastHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.write_u64(u64::from(*byte));
        }
    }

    fn write_u32(&mut self, word: u32) {
        self.write_u64(u64::from(word));
    }

    fn write_u64(&mut self, word: u64) {
        let product = u128::from(self.0 ^ word) * MULTIPLIER;
        self.0 = product as u64 ^ (product >> 64) as u64;
    }

    fn write_u128(&mut self, words: u128) {
        self.write_u64(words as u64);
        self.write_u64((words >> 64) as u64);
    }
}
