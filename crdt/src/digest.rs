//! Additive 128-bit hashes of state. An update costs O(1). Equal content has equal digests, independent of its history.
//!
//! Digests are compared only between clean replicas at equal vectors.

use std::fmt;

use xxhash_rust::xxh3::xxh3_128;

/// The wrapping sum of the hashes of a set of canonical byte strings.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Digest(pub u128);

impl Digest {
    /// Returns the hash of one canonical byte string.
    #[inline]
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        Self(xxh3_128(bytes))
    }

    /// Adds an element to the set.
    pub const fn add(&mut self, element: Self) {
        self.0 = self.0.wrapping_add(element.0);
    }

    /// Removes an element that is in the set.
    pub const fn remove(&mut self, element: Self) {
        self.0 = self.0.wrapping_sub(element.0);
    }
}

/// Returns fields of `N` bytes in total as one byte string, without an allocation.
#[inline]
pub(crate) fn joined<const N: usize>(fields: &[&[u8]]) -> [u8; N] {
    let (mut bytes, mut at) = ([0; N], 0);
    for field in fields {
        bytes[at..at + field.len()].copy_from_slice(field);
        at += field.len();
    }
    assert_eq!(at, N, "the fields fill the bytes");
    bytes
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", (self.0 >> 96) as u32)
    }
}
