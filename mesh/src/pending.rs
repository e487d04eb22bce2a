//! [`PendingSets`]: the pending prompts of one gateway, as a set of block hashes for each worker.
//!
//! A chained hash identifies its keyspace and depth, so the sets need no chain content. They have one writer and are
//! not part of the replica. The writer keeps the sets that each peer has and sends the difference. Links are reliable
//! and ordered, and both sides start each link with empty sets.
//!
//! Upholds I9: the sets are within their bounds at the writer, and at a peer after each row.

use std::collections::BTreeMap;
use std::sync::Arc;

use covey_crdt::hash::BlockHash;
use covey_crdt::id::WorkerId;
use covey_crdt::mutant;
use serde_bytes::ByteBuf;

use crate::input::PendingHashes;
use crate::limits::{PENDING_HASHES_MAX, PENDING_HASHES_PER_WORKER_MAX, PENDING_ROW_BYTES};
use crate::wire::{PendingRow, rows};

/// The pending prompts of one gateway.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PendingSets {
    /// Each set is sorted, has no duplicates and is not empty.
    sets: BTreeMap<WorkerId, PendingHashes>,
    /// Number of hashes in all sets.
    hashes: usize,
}

impl PendingSets {
    /// Creates the sets of this gateway. Hashes beyond the bounds are dropped.
    pub(crate) fn bounded(sets: Vec<(WorkerId, PendingHashes)>) -> Self {
        let mut all = Self::default();
        for (worker, mut hashes) in sets {
            let room = all.room(&worker);
            if hashes.len() > room || !hashes.is_sorted_by(|one, next| one < next) {
                let mut sorted = to_set(hashes.to_vec());
                sorted.truncate(room);
                hashes = sorted.into();
            }
            all.set(worker, hashes);
        }
        all
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&WorkerId, &PendingHashes)> {
        self.sets.iter()
    }

    /// Returns whether two sets are known to be equal without comparing their hashes.
    pub(crate) fn is_same(self: &Arc<Self>, other: &Arc<Self>) -> bool {
        Arc::ptr_eq(self, other) || (self.sets.is_empty() && other.sets.is_empty())
    }

    /// Returns the rows that change these sets into `target`, and the sets that a peer has after them. No row is added
    /// once the rows have `bytes_max` bytes.
    pub(crate) fn rows_to(
        self: &Arc<Self>,
        target: &Arc<Self>,
        bytes_max: usize,
    ) -> (Vec<PendingRow>, Arc<Self>) {
        if self.is_same(target) {
            return (Vec::new(), Arc::clone(target));
        }
        let new = target.sets.keys().filter(|it| !self.sets.contains_key(it));
        let mut changed: Vec<_> = (self.sets.keys().chain(new))
            .filter(|worker| self.of(worker) != target.of(worker))
            .collect();
        // Sets that grow are sent last. Otherwise, the peer's total could exceed its bound between two rows.
        changed.sort_by_key(|worker| target.of(worker).len() > self.of(worker).len());
        let (mut rows, mut bytes) = (Vec::new(), 0);
        for worker in &changed {
            if bytes >= bytes_max {
                let mut reached = Self::clone(self);
                for worker in &changed[..rows.len()] {
                    reached.set((*worker).clone(), target.of(worker).into());
                }
                return (rows, Arc::new(reached));
            }
            let row = row(worker, self.of(worker), target.of(worker));
            let removed = row.removed.as_ref().map_or(0, |removed| removed.len());
            bytes += PENDING_ROW_BYTES + row.worker.len() + removed + row.added.len();
            rows.push(row);
        }
        (rows, Arc::clone(target))
    }

    /// Applies a row of a peer. Returns its worker and the new set. If the row is invalid or exceeds a bound, this
    /// returns `None` and changes nothing.
    pub(crate) fn apply(&mut self, row: &PendingRow) -> Option<(WorkerId, PendingHashes)> {
        let worker = WorkerId::new(&row.worker, row.rank).ok()?;
        let mut hashes = unpack(&row.added)?;
        if let Some(removed) = &row.removed {
            hashes.extend(without(self.of(&worker), &to_set(unpack(removed)?)));
        }
        let hashes = PendingHashes::from(to_set(hashes));
        if hashes.len() > self.room(&worker) {
            return None;
        }
        self.set(worker.clone(), Arc::clone(&hashes));
        Some((worker, hashes))
    }

    fn of(&self, worker: &WorkerId) -> &[BlockHash] {
        self.sets.get(worker).map_or(&[], |hashes| hashes)
    }

    /// Returns the largest size that the set of a worker can have.
    fn room(&self, worker: &WorkerId) -> usize {
        if mutant::is_active("pending-unbounded") {
            return PENDING_HASHES_PER_WORKER_MAX;
        }
        let others = self.hashes - self.of(worker).len();
        PENDING_HASHES_PER_WORKER_MAX.min(PENDING_HASHES_MAX - others)
    }

    fn set(&mut self, worker: WorkerId, hashes: PendingHashes) {
        self.hashes = self.hashes - self.of(&worker).len() + hashes.len();
        if hashes.is_empty() {
            self.sets.remove(&worker);
        } else {
            self.sets.insert(worker, hashes);
        }
    }
}

/// Returns the shorter of the two rows that change a set: the difference, or the whole new set.
fn row(worker: &WorkerId, before: &[BlockHash], after: &[BlockHash]) -> PendingRow {
    let removed = pack(without(before, after));
    let added = pack(without(after, before));
    let (removed, added) = if removed.len() + added.len() < size_of_val(after) {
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

fn to_set(mut hashes: Vec<BlockHash>) -> Vec<BlockHash> {
    hashes.sort_unstable();
    hashes.dedup();
    hashes
}

fn without(hashes: &[BlockHash], sorted: &[BlockHash]) -> impl Iterator<Item = BlockHash> {
    let is_kept = |hash: &BlockHash| sorted.binary_search(hash).is_err();
    hashes.iter().copied().filter(is_kept)
}

fn pack(hashes: impl Iterator<Item = BlockHash>) -> ByteBuf {
    let bytes: Vec<u8> = hashes.flat_map(|hash| hash.0.to_le_bytes()).collect();
    ByteBuf::from(bytes)
}

fn unpack(bytes: &[u8]) -> Option<Vec<BlockHash>> {
    let words = rows(bytes, PENDING_HASHES_PER_WORKER_MAX)?;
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
                    let (rows, reached) = assumed.rows_to(&target, bytes_max);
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
