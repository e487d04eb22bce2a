//! Garbage collection for the tombstones that removed workers leave behind.
//!
//! To keep memory bounded (I9), a replica retains only the newest removals. A replicated *watermark*, which only ever
//! rises, marks the timestamp up to which removals have been forgotten (R5).
//!
//! Every worker's latest removal counts towards the limit, even if the worker has since been added again. The watermark
//! therefore depends only on the set of removals, and not on their arrival order.

use std::collections::BTreeSet;

use crate::digest::Digest;
use crate::id::WorkerId;
use crate::limits::TOMBSTONES_MAX;
use crate::mutant;
use crate::timestamp::Timestamp;

/// The worker removals that are newer than the watermark.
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

    /// Forgets all removals and resets the watermark, but keeps the limit.
    pub(crate) fn reset(&mut self) {
        *self = Self {
            max: self.max,
            ..Self::default()
        };
    }

    /// Changes a worker's removal timestamp from `before` to `after`. `None` means that no removal is recorded.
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

    /// Returns the lowest watermark that keeps the number of removals within the limit.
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

    /// Raises the watermark, and forgets the removals at or before it. Returns the affected workers.
    pub(crate) fn raise(&mut self, watermark: Timestamp) -> Vec<WorkerId> {
        debug_assert!(watermark > self.watermark);
        self.watermark = watermark;

        let mut expired = Vec::new();
        while let Some((removed_at, worker)) = self.removals.first()
            && *removed_at <= watermark
        {
            expired.push(worker.clone());
            self.removals.pop_first();
        }
        expired
    }

    /// Returns the watermark's contribution to the root digest. The initial watermark contributes nothing, so that an
    /// empty replica has the default digest.
    pub(crate) fn digest(&self) -> Digest {
        if self.watermark == Timestamp::ZERO {
            return Digest::default();
        }
        Digest::from_content(&[&b"tombstones\0"[..], &self.watermark.to_bytes()].concat())
    }
}
