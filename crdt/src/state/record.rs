//! Worker records: the replicated data that applies to a whole worker.
//!
//! A record belongs to one incarnation. A higher incarnation replaces capacity and metadata (P1).
//!
//! Upholds I4 and I5 for incarnations.

use std::cmp::Ordering;
use std::sync::Arc;

use super::names::{push_text, worker_bytes};
use crate::digest::Digest;
use crate::id::{Incarnation, WorkerId};
use crate::lattice::{Lattice, Merged, raise};
use crate::mutant;
use crate::timestamp::Timestamp;

/// The labels of a worker. Within an incarnation, the last timestamp wins.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct WorkerMeta {
    /// Time of the update that set it.
    pub timestamp: Timestamp,
    /// Labels in the form `key=value`.
    pub labels: Vec<Arc<str>>,
}

/// Replicated data about a whole worker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WorkerRecord {
    /// Lifetime of its cache. [`Incarnation::is_removed`]: the record is a tombstone.
    pub incarnation: Incarnation,
    /// Capacity in tokens: the smallest value published in this incarnation; `None` while it is unknown.
    pub capacity_tokens: Option<u64>,
    /// Labels; `None` until an update sets them.
    pub meta: Option<WorkerMeta>,
    /// Latest removal of the worker, in any incarnation; `None`: never removed, or below the watermark of the
    /// tombstones.
    pub removed_at: Option<Timestamp>,
}

impl WorkerRecord {
    /// Returns a record that contains only the incarnation.
    #[must_use]
    pub const fn new(incarnation: Incarnation) -> Self {
        Self {
            incarnation,
            capacity_tokens: None,
            meta: None,
            removed_at: None,
        }
    }

    /// Returns the digest of the canonical content.
    #[must_use]
    pub fn digest(&self, worker: &WorkerId) -> Digest {
        let mut bytes = worker_bytes(worker);
        bytes.extend_from_slice(&self.incarnation.counter.to_be_bytes());
        push_text(&mut bytes, self.incarnation.boot_id.as_str());
        bytes.push(
            u8::from(self.capacity_tokens.is_some()) | u8::from(self.removed_at.is_some()) << 1,
        );
        bytes.extend_from_slice(&self.capacity_tokens.unwrap_or(0).to_be_bytes());
        if let Some(removed_at) = self.removed_at {
            bytes.extend_from_slice(&removed_at.to_bytes());
        }
        if let Some(meta) = &self.meta {
            bytes.extend_from_slice(&meta.timestamp.to_bytes());
            for label in &meta.labels {
                push_text(&mut bytes, label);
            }
        }
        Digest::of(&bytes)
    }

    fn merge_incarnation(&mut self, other: &Self) -> Merged {
        match other.incarnation.cmp(&self.incarnation) {
            Ordering::Less => Merged::Unchanged,
            Ordering::Greater => {
                *self = Self {
                    removed_at: self.removed_at,
                    ..other.clone()
                };
                Merged::Changed
            }
            Ordering::Equal => self
                .merge_capacity(other)
                .or(raise(&mut self.meta, &other.meta)),
        }
    }

    fn merge_capacity(&mut self, other: &Self) -> Merged {
        let replaces = match (self.capacity_tokens, other.capacity_tokens) {
            (None, Some(_)) => true,
            (Some(mine), Some(theirs)) => {
                theirs < mine || (theirs > mine && mutant::is_active("capacity-grows"))
            }
            (_, None) => false,
        };
        if !replaces {
            return Merged::Unchanged;
        }
        self.capacity_tokens = other.capacity_tokens;
        Merged::Changed
    }
}

impl Lattice for WorkerRecord {
    fn merge(&mut self, other: &Self) -> Merged {
        self.merge_incarnation(other)
            .or(raise(&mut self.removed_at, &other.removed_at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::BootId;

    #[test]
    fn capacity_only_shrinks_within_an_incarnation_and_is_reset_by_the_next() {
        let first = Incarnation::unknown().next(BootId::new("a").expect("a boot ID"));
        let mut record = WorkerRecord::new(first.clone());
        let with = |incarnation: &Incarnation, capacity| WorkerRecord {
            capacity_tokens: Some(capacity),
            ..WorkerRecord::new(incarnation.clone())
        };
        assert_eq!(record.merge(&with(&first, 100)), Merged::Changed);
        assert_eq!(record.merge(&with(&first, 200)), Merged::Unchanged);
        assert_eq!(record.merge(&with(&first, 50)), Merged::Changed);
        let second = first.next(BootId::new("b").expect("a boot ID"));
        assert_eq!(record.merge(&with(&second, 200)), Merged::Changed);
        assert_eq!(record.merge(&with(&first, 10)), Merged::Unchanged);
        assert_eq!(record.capacity_tokens, Some(200));
    }
}
