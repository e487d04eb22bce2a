//! Join-semilattices: the interface of all replicated values.
//!
//! `tests/it/laws.rs` checks the laws generically.

/// Whether a merge changed the receiver. Forwarding and dirty tracking use this result.
#[must_use]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Merged {
    /// The receiver did not change.
    Unchanged,
    /// The receiver changed. A join only adds information.
    Changed,
}

impl Merged {
    /// Returns `Changed` if either merge returned it.
    pub const fn or(self, other: Self) -> Self {
        match (self, other) {
            (Self::Unchanged, Self::Unchanged) => Self::Unchanged,
            (Self::Changed, _) | (_, Self::Changed) => Self::Changed,
        }
    }
}

/// Join-semilattice: idempotent, commutative, associative. Returns `Unchanged` iff `self` did not change.
pub trait Lattice: Clone + Eq {
    /// Joins `other` into `self`.
    fn merge(&mut self, other: &Self) -> Merged;
}

/// Joins two values by keeping the larger one.
pub(crate) fn raise<T: Ord + Clone>(value: &mut T, other: &T) -> Merged {
    if other > value {
        *value = other.clone();
        Merged::Changed
    } else {
        Merged::Unchanged
    }
}
