//! Join-semilattices, the basis of state-based CRDTs.
//!
//! Replicated values merge by a *join*, which is idempotent, commutative and associative. Replicas therefore converge
//! even if updates are reordered or duplicated. The property tests in `tests/it/laws.rs` check these laws.

/// Whether a merge changed the value that it was applied to.
#[must_use]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Merged {
    /// The value already contained everything that was merged in.
    Unchanged,
    /// The value gained new information.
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

/// A value whose merge is idempotent, commutative and associative.
pub trait Lattice: Clone + Eq {
    /// Joins `other` into `self`. Returns [`Merged::Unchanged`] if and only if `self` did not change.
    fn merge(&mut self, other: &Self) -> Merged;
}

/// Joins two values by keeping the larger one.
pub(crate) fn merge_max<T: Ord + Clone>(value: &mut T, other: &T) -> Merged {
    if other > value {
        *value = other.clone();
        Merged::Changed
    } else {
        Merged::Unchanged
    }
}
