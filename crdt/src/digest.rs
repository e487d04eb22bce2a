//! Incremental 128-bit hashes of replicated state.
//!
//! A digest is an additive set hash, so adding or removing an element costs O(1), and equal content has equal digests
//! regardless of its history. Replicas that have applied the same ops compare digests to detect divergence.

use std::fmt;

use xxhash_rust::xxh3::xxh3_128;

/// The wrapping sum of the hashes of a set of canonical byte strings.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Digest(pub u128);

impl Digest {
    /// Hashes one set element, given as its canonical bytes.
    #[inline]
    #[must_use]
    pub fn from_content(bytes: &[u8]) -> Self {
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

/// Concatenates `fields` without allocating. Panics unless their lengths add up to `N`.
#[inline]
pub(crate) fn concat_fields<const N: usize>(fields: &[&[u8]]) -> [u8; N] {
    let mut bytes = [0; N];
    let mut offset = 0;
    for field in fields {
        bytes[offset..offset + field.len()].copy_from_slice(field);
        offset += field.len();
    }

    assert_eq!(offset, N, "the fields must fill the array");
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
