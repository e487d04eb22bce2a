//! [`PendingSets`]: the prompts of a gateway's in-flight requests, as one set of block hashes per worker.
//!
//! A chained block hash identifies the entire prefix up to that block, so the hashes are meaningful by themselves. The
//! sets have a single writer and are not part of the replica. They are delta-encoded: the writer remembers what each
//! peer has, and sends one *row* for each worker whose set differs. This works because links are reliable and ordered,
//! and both ends start a link with empty sets.
//!
//! The sets always stay within their size limits (I9), even on a peer that has applied only some of the rows.

use std::collections::BTreeMap;
use std::sync::Arc;

use covey_crdt::hash::BlockHash;
use covey_crdt::id::WorkerId;
use covey_crdt::mutant;
use serde_bytes::ByteBuf;

use crate::input::PendingHashes;
use crate::limits::{PENDING_HASHES_MAX, PENDING_HASHES_PER_WORKER_MAX, PENDING_ROW_BYTES};
use crate::wire::{PendingRow, split_rows};

/// One gateway's pending prompts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PendingSets {
    /// Each set is sorted, deduplicated and non-empty.
    sets: BTreeMap<WorkerId, PendingHashes>,
    total_hashes: usize,
}

impl PendingSets {
    /// Builds the sets from hashes in any order, dropping those that exceed the limits.
    pub(crate) fn bounded(sets: Vec<(WorkerId, PendingHashes)>) -> Self {
        let mut pending = Self::default();
        for (worker, mut hashes) in sets {
            // Copy the hashes only if they need to be sorted or truncated.
            let capacity = pending.capacity_for(&worker);
            if hashes.len() > capacity || !hashes.is_sorted_by(|hash, next| hash < next) {
                let mut sorted = sort_and_dedup(hashes.to_vec());
                sorted.truncate(capacity);
                hashes = sorted.into();
            }

            pending.set(worker, hashes);
        }
        pending
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&WorkerId, &PendingHashes)> {
        self.sets.iter()
    }

    /// A cheap equality check that does not compare hashes, and may therefore return `false` for equal sets.
    pub(crate) fn is_same(self: &Arc<Self>, other: &Arc<Self>) -> bool {
        Arc::ptr_eq(self, other) || (self.sets.is_empty() && other.sets.is_empty())
    }

    /// Computes the rows that turn these sets into `target`, stopping once they reach `bytes_max`.
    ///
    /// Also returns the sets that a peer will have after applying the rows, which differ from `target` if some rows did
    /// not fit.
    pub(crate) fn diff(
        self: &Arc<Self>,
        target: &Arc<Self>,
        bytes_max: usize,
    ) -> (Vec<PendingRow>, Arc<Self>) {
        if self.is_same(target) {
            return (Vec::new(), Arc::clone(target));
        }

        let new_workers = target
            .sets
            .keys()
            .filter(|worker| !self.sets.contains_key(worker));
        let all_workers = self.sets.keys().chain(new_workers);
        let mut changed: Vec<_> = all_workers
            .filter(|worker| self.get(worker) != target.get(worker))
            .collect();

        // Send growing sets last, so that the peer's total cannot exceed the limit partway through.
        changed.sort_by_key(|worker| target.get(worker).len() > self.get(worker).len());

        let mut rows = Vec::new();
        let mut bytes = 0;
        for worker in &changed {
            if bytes >= bytes_max {
                break;
            }
            let row = encode_change(worker, self.get(worker), target.get(worker));
            let removed_bytes = row.removed.as_ref().map_or(0, |removed| removed.len());
            bytes += PENDING_ROW_BYTES + row.worker.len() + removed_bytes + row.added.len();
            rows.push(row);
        }
        if rows.len() == changed.len() {
            return (rows, Arc::clone(target));
        }

        let mut partially_updated = Self::clone(self);
        for &worker in &changed[..rows.len()] {
            partially_updated.set(worker.clone(), target.get(worker).into());
        }
        (rows, Arc::new(partially_updated))
    }

    /// Applies a row from a peer, and returns the worker with its new set. Returns `None` and changes nothing if the
    /// row is invalid or exceeds a limit.
    pub(crate) fn apply(&mut self, row: &PendingRow) -> Option<(WorkerId, PendingHashes)> {
        let worker = WorkerId::new(&row.worker, row.rank).ok()?;

        // A row without `removed` replaces the whole set.
        let mut hashes = unpack(&row.added)?;
        if let Some(removed) = &row.removed {
            let removed = sort_and_dedup(unpack(removed)?);
            hashes.extend(difference(self.get(&worker), &removed));
        }

        let hashes = PendingHashes::from(sort_and_dedup(hashes));
        if hashes.len() > self.capacity_for(&worker) {
            return None;
        }

        self.set(worker.clone(), Arc::clone(&hashes));
        Some((worker, hashes))
    }

    fn get(&self, worker: &WorkerId) -> &[BlockHash] {
        self.sets.get(worker).map_or(&[], |hashes| hashes)
    }

    /// Returns how large a worker's set may be, given both the per-worker limit and the total limit.
    fn capacity_for(&self, worker: &WorkerId) -> usize {
        if mutant::is_active("pending-unbounded") {
            return PENDING_HASHES_PER_WORKER_MAX;
        }

        let used_by_others = self.total_hashes - self.get(worker).len();
        PENDING_HASHES_PER_WORKER_MAX.min(PENDING_HASHES_MAX - used_by_others)
    }

    fn set(&mut self, worker: WorkerId, hashes: PendingHashes) {
        debug_assert!(hashes.len() <= PENDING_HASHES_PER_WORKER_MAX);

        self.total_hashes = self.total_hashes - self.get(&worker).len() + hashes.len();
        if hashes.is_empty() {
            self.sets.remove(&worker);
        } else {
            self.sets.insert(worker, hashes);
        }
    }
}

/// Encodes a change to a worker's set as either a delta or a full replacement, whichever is smaller.
fn encode_change(worker: &WorkerId, before: &[BlockHash], after: &[BlockHash]) -> PendingRow {
    let removed = pack(difference(before, after));
    let added = pack(difference(after, before));

    let is_delta_smaller = removed.len() + added.len() < size_of_val(after);
    let (removed, added) = if is_delta_smaller {
        (Some(removed), added)
    } else {
        (None, pack(after.iter().copied()))
    };

    PendingRow {
        worker: worker.name().to_owned(),
        rank: worker.rank(),
        removed,
        added,
    }
}

fn sort_and_dedup(mut hashes: Vec<BlockHash>) -> Vec<BlockHash> {
    hashes.sort_unstable();
    hashes.dedup();
    hashes
}

/// Returns the hashes that are not in `excluded`, which must be sorted.
fn difference(hashes: &[BlockHash], excluded: &[BlockHash]) -> impl Iterator<Item = BlockHash> {
    hashes
        .iter()
        .copied()
        .filter(|hash| excluded.binary_search(hash).is_err())
}

fn pack(hashes: impl Iterator<Item = BlockHash>) -> ByteBuf {
    let bytes: Vec<u8> = hashes.flat_map(|hash| hash.0.to_le_bytes()).collect();
    ByteBuf::from(bytes)
}

fn unpack(bytes: &[u8]) -> Option<Vec<BlockHash>> {
    let words = split_rows(bytes, PENDING_HASHES_PER_WORKER_MAX)?;
    let hashes = words.map(|word| BlockHash(u64::from_le_bytes(*word)));
    Some(hashes.collect())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Sets at up to 48 workers. They overlap with other drawn sets, and often exceed both bounds.
    fn sets() -> impl Strategy<Value = PendingSets> {
        let set = (0..48_u16, 0..40_u64, prop_oneof![0..8_u64, 200..300_u64]);
        prop::collection::vec(set, 0..200).prop_map(|sets| {
            let sets = sets.into_iter().map(|(rank, first, len)| {
                let worker = WorkerId::new("w", rank).expect("a name");
                let len = if first < 10 { len } else { 250 + len % 10 };
                (worker, (first..first + len).rev().map(BlockHash).collect())
            });
            PendingSets::bounded(sets.collect())
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]

        /// Hazard: the sets change while a difference takes several frames. The peer then has other sets than the
        /// writer assumes, or exceeds a bound between two rows.
        #[test]
        fn a_peer_has_the_sets_that_the_writer_assumes_after_each_frame(
            targets in prop::collection::vec((sets(), 1..40_000_usize), 1..5),
        ) {
            let (mut assumed, mut peer) = (Arc::<PendingSets>::default(), PendingSets::default());
            let last = targets.len() - 1;
            for (nth, (target, bytes_max)) in targets.into_iter().enumerate() {
                let target = Arc::new(target);
                prop_assert!(target.iter().map(|(_, set)| set.len()).sum::<usize>() <= PENDING_HASHES_MAX);
                while !assumed.is_same(&target) {
                    let (rows, reached) = assumed.diff(&target, bytes_max);
                    prop_assert!(rows.iter().all(|row| peer.apply(row).is_some()));
                    prop_assert_eq!(&peer, &*reached);
                    assumed = reached;
                    if nth < last {
                        break;
                    }
                }
            }
        }
    }
}
