//! [`LocalIds`] assigns compact numbers, called *local IDs*, to the workers of one keyspace.
//!
//! The index's bitsets hold local IDs instead of fleet-wide worker numbers. The cost of a lookup therefore depends on
//! how many workers serve the model, and not on the fleet size.

use covey_crdt::table::Table;

use crate::bits::Bits;
use crate::workers::WorkerNo;

/// A worker's number within one keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LocalId(pub(super) u32);

/// A two-way map between workers and local IDs. In fleets of up to [`Bits::INLINE`] workers, it is the identity.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct LocalIds {
    by_worker: Table<WorkerNo, LocalId>,
    by_local_id: Vec<Option<WorkerNo>>,
    /// The number of workers whose local ID differs from their worker number.
    remapped_count: usize,
}

impl LocalIds {
    /// Returns a worker's local ID.
    pub(super) fn get(&self, worker: WorkerNo) -> Option<LocalId> {
        self.by_worker.get(&worker).copied()
    }

    /// Returns the worker with `local_id`, which must be assigned.
    #[inline]
    pub(super) fn worker(&self, local_id: LocalId) -> WorkerNo {
        self.by_local_id[local_id.0 as usize]
            .expect("a local ID with coverage should have a worker")
    }

    /// Returns whether any local ID differs from its worker's number.
    pub(super) const fn needs_translation(&self) -> bool {
        self.remapped_count > 0
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_worker.is_empty()
    }

    /// Returns a worker's local ID, assigning one if necessary. The worker's number is preferred if it is small and
    /// free, because it needs no translation. Otherwise, the lowest free local ID is used.
    pub(super) fn assign(&mut self, worker: WorkerNo) -> LocalId {
        if let Some(local_id) = self.get(worker) {
            return local_id;
        }

        let is_free = |local_id: &u32| {
            self.by_local_id
                .get(*local_id as usize)
                .is_none_or(Option::is_none)
        };
        let preferred = (worker.0 < Bits::INLINE).then_some(worker.0);
        let mut candidates = preferred.into_iter().chain(0..=u32::MAX);
        let local_id = LocalId(
            candidates
                .find(is_free)
                .expect("the worker limit should leave a free local ID"),
        );

        let index = local_id.0 as usize;
        if index >= self.by_local_id.len() {
            self.by_local_id.resize(index + 1, None);
        }
        self.by_local_id[index] = Some(worker);
        self.by_worker.insert(worker, local_id);
        self.remapped_count += usize::from(local_id.0 != worker.0);
        local_id
    }

    /// Frees a worker's local ID.
    pub(super) fn free(&mut self, worker: WorkerNo) {
        if let Some(local_id) = self.by_worker.remove(&worker) {
            self.by_local_id[local_id.0 as usize] = None;
            self.remapped_count -= usize::from(local_id.0 != worker.0);
        }
    }
}
