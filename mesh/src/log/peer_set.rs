//! [`PeerSet`]: a fixed-size bitset of peers, so that set operations on the push path do not allocate.

use std::ops::{BitAnd, BitOr, BitOrAssign, Sub, SubAssign};

use crate::limits::PEERS_MAX;

/// A set of peers, with one bit per link. [`ContentRecord`](super::content::ContentRecord) assigns the bits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct PeerSet([u64; PEERS_MAX.div_ceil(64)]);

impl PeerSet {
    pub(crate) fn is_empty(self) -> bool {
        self == Self::default()
    }

    pub(crate) const fn contains(&self, bit: usize) -> bool {
        self.0[bit / 64] >> (bit % 64) & 1 == 1
    }

    /// Applies a bitwise operation to two sets, word by word.
    fn combine(self, other: Self, operation: impl Fn(u64, u64) -> u64) -> Self {
        Self(std::array::from_fn(|word| {
            operation(self.0[word], other.0[word])
        }))
    }
}

impl FromIterator<usize> for PeerSet {
    fn from_iter<I: IntoIterator<Item = usize>>(bits: I) -> Self {
        let mut set = Self::default();
        for bit in bits {
            set.0[bit / 64] |= 1 << (bit % 64);
        }
        set
    }
}

impl BitAnd for PeerSet {
    type Output = Self;

    fn bitand(self, other: Self) -> Self {
        self.combine(other, u64::bitand)
    }
}

impl BitOr for PeerSet {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        self.combine(other, u64::bitor)
    }
}

impl Sub for PeerSet {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        self.combine(other, |left, right| left.bitand(!right))
    }
}

impl BitOrAssign for PeerSet {
    fn bitor_assign(&mut self, other: Self) {
        *self = *self | other;
    }
}

impl SubAssign for PeerSet {
    fn sub_assign(&mut self, other: Self) {
        *self = *self - other;
    }
}
