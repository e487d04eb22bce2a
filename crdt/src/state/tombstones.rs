//! The bound on tombstones of removed workers: the newest remain, by a shared grow-only watermark (R5).
//!
//! The watermark is the largest timestamp that does not fit, taken over the latest removal of *each* worker, even if
//! the worker was added again since. It is therefore a function of the set of removals, independent of their order.
//!
//! Upholds I9.

use std::collections::BTreeSet;

use crate::digest::Digest;
use crate::id::WorkerId;
use crate::limits::TOMBSTONES_MAX;
use crate::mutant;
use crate::timestamp::Timestamp;

/// Removal timestamps above the watermark.
#[derive(Clone, Debug)]
pub(crate) struct Tombstones {
    watermark: Timestamp,
    max: usize,
    removals: BTreeSet<(Timestamp, WorkerId)>,
}

impl Default for Tombstones {
    fn default() -> Self {
        Self {
            watermark: Timestamp::ZERO,
            max: TOMBSTONES_MAX,
            removals: BTreeSet::new(),
        }
    }
}

impl Tombstones {
    pub(crate) const fn watermark(&self) -> Timestamp {
        self.watermark
    }

    pub(crate) const fn set_max(&mut self, max: usize) {
        self.max = max;
    }

    /// Removes all removals and the watermark.
    pub(crate) fn reset(&mut self) {
        *self = Self {
            max: self.max,
            ..Self::default()
        };
    }

    /// Replaces the removal timestamp of a worker.
    pub(crate) fn replace(
        &mut self,
        worker: &WorkerId,
        before: Option<Timestamp>,
        after: Option<Timestamp>,
    ) {
        if before == after {
            return;
        }
        if let Some(before) = before {
            self.removals.remove(&(before, worker.clone()));
        }
        if let Some(after) = after {
            self.removals.insert((after, worker.clone()));
        }
    }

    /// Returns the watermark at which the removals fit: the timestamp of the newest one that does not.
    pub(crate) fn required_watermark(&self) -> Timestamp {
        let excess = self.removals.len().saturating_sub(self.max);
        if excess == 0 || mutant::is_active("tombstones-uncut") {
            return self.watermark;
        }
        self.removals
            .iter()
            .nth(excess - 1)
            .map_or(self.watermark, |(timestamp, _)| *timestamp)
    }

    /// Raises the watermark and returns the workers with a removal at or below it.
    pub(crate) fn raise(&mut self, watermark: Timestamp) -> Vec<WorkerId> {
        self.watermark = watermark;
        let mut cut = Vec::new();
        while let Some((_, worker)) = self
            .removals
            .first()
            .filter(|(timestamp, _)| *timestamp <= watermark)
            .cloned()
        {
            self.removals.pop_first();
            cut.push(worker);
        }
        cut
    }

    /// Returns the digest of the watermark. The lowest watermark is no element, so an empty replica has the default
    /// digest.
    pub(crate) fn digest(&self) -> Digest {
        if self.watermark == Timestamp::ZERO {
            return Digest::default();
        }
        Digest::of(&[&b"tombstones\0"[..], &self.watermark.to_bytes()].concat())
    }
}
