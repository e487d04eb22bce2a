//! Worker records: the replicated data that applies to a whole worker.
//!
//! A record belongs to one *incarnation*, or lifetime, of the worker's cache. In a merge, the higher incarnation wins
//! and brings its own capacity and labels (P1). So the incarnation never decreases (I4), and data from an earlier one
//! never returns (I5). Within an incarnation, the smallest capacity and the latest labels win.

use std::cmp::Ordering;
use std::sync::Arc;

use super::names::{push_text, worker_bytes};
use crate::digest::Digest;
use crate::id::{Incarnation, WorkerId};
use crate::lattice::{Lattice, Merged, merge_max};
use crate::mutant;
use crate::timestamp::Timestamp;

/// Separates a label's key from a value that is a mesh time in milliseconds, as in `drained=@1764000000000`.
pub const TIME_MARKER: &str = "=@";
/// The label of a worker that gets no new requests from any gateway. With a grace period, the label is `drained=@END`,
/// where `END` is a mesh time in milliseconds.
pub const DRAINED: &str = "drained";

/// A worker's labels. Within an incarnation, they form a last-writer-wins register.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct WorkerMeta {
    /// When the labels were set.
    pub timestamp: Timestamp,
    /// Labels in the form `key=value`.
    pub labels: Vec<Arc<str>>,
}

impl WorkerMeta {
    /// Moves the timestamp, and every label's [time](TIME_MARKER), to a mesh time that is `step_ms` later.
    pub fn shift_times(&mut self, step_ms: i64) {
        self.timestamp.hlc = self.timestamp.hlc.shifted(step_ms);

        for label in &mut self.labels {
            if let Some((key, value)) = label.split_once(TIME_MARKER)
                && let Ok(time_ms) = value.parse::<u64>()
            {
                let time_ms = time_ms.saturating_add_signed(step_ms);
                *label = format!("{key}{TIME_MARKER}{time_ms}").into();
            }
        }
    }
}

/// Replicated data about a whole worker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WorkerRecord {
    /// The current lifetime of the worker's cache. If [`Incarnation::is_removed`] is true, the record is a tombstone.
    pub incarnation: Incarnation,
    /// Capacity in tokens: the smallest value published in this incarnation; `None` while it is unknown.
    pub capacity_tokens: Option<u64>,
    /// Labels; `None` until an update sets them.
    pub meta: Option<WorkerMeta>,
    /// When the worker was last removed, in any incarnation. `None` if it never was, or if that removal has been
    /// garbage-collected.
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

    /// Returns when the worker was removed or, if it is present, when its labels were last set. Returns `None` if the
    /// record holds neither, so that a probe could restore all of it.
    #[must_use]
    pub fn commanded_at(&self) -> Option<Timestamp> {
        if self.incarnation.is_removed() {
            return self.removed_at;
        }
        self.meta.as_ref().map(|meta| meta.timestamp)
    }

    /// Hashes the worker's ID and all fields of the record, using an encoding that is the same on every replica.
    #[must_use]
    pub fn digest(&self, worker: &WorkerId) -> Digest {
        let mut bytes = worker_bytes(worker);
        bytes.extend_from_slice(&self.incarnation.counter.to_be_bytes());
        push_text(&mut bytes, self.incarnation.boot_id.as_str());

        // The flags keep the encoding of the optional fields unambiguous.
        let presence_flags =
            u8::from(self.capacity_tokens.is_some()) | u8::from(self.removed_at.is_some()) << 1;
        bytes.push(presence_flags);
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
        Digest::from_content(&bytes)
    }

    /// Merges the incarnation and the fields that belong to it. `removed_at` outlives incarnations, so it is merged
    /// separately.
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
                .or(merge_max(&mut self.meta, &other.meta)),
        }
    }

    /// Keeps the smaller of two capacities. A known capacity always replaces an unknown one.
    fn merge_capacity(&mut self, other: &Self) -> Merged {
        let should_replace = match (self.capacity_tokens, other.capacity_tokens) {
            (None, Some(_)) => true,
            (Some(ours), Some(theirs)) => {
                theirs < ours || (theirs > ours && mutant::is_active("capacity-grows"))
            }
            (_, None) => false,
        };
        if !should_replace {
            return Merged::Unchanged;
        }
        self.capacity_tokens = other.capacity_tokens;
        Merged::Changed
    }
}

impl Lattice for WorkerRecord {
    fn merge(&mut self, other: &Self) -> Merged {
        self.merge_incarnation(other)
            .or(merge_max(&mut self.removed_at, &other.removed_at))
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
