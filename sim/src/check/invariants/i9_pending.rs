//! Pending prompts. A host has only hashes that their writer announced (I6), within the bounds (I9), and none of a peer
//! that it has lost. Its read index returns exactly these (I8). After the faults, it has the present sets of all live
//! peers (I10).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use covey_crdt::hash::BlockHash;
use covey_crdt::id::{ReplicaId, WorkerId};
use covey_mesh::input::PendingHashes;
use covey_mesh::limits::{PENDING_HASHES_MAX, PENDING_HASHES_PER_WORKER_MAX};
use covey_router::fleet::Fleet;
use covey_router::index::Reading;

use super::Violation;

/// Number of different generated hashes. They are few, so gateways and workers share them, and a check can look up all.
pub const PENDING_NUMBERS: u64 = 512;

/// The sets that a gateway announces.
pub type OwnPending = BTreeMap<WorkerId, PendingSet>;

/// The pending prompts of a gateway at a worker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PendingSet {
    /// The hashes of a range of numbers below [`PENDING_NUMBERS`].
    Generated(Range<u64>),
    /// The hashes of a router.
    Routed(BTreeSet<BlockHash>),
}

impl PendingSet {
    /// Returns the hashes.
    #[must_use]
    pub fn hashes(&self) -> PendingHashes {
        match self {
            Self::Generated(numbers) => numbers.clone().map(pending_hash).collect(),
            Self::Routed(hashes) => hashes.iter().copied().collect(),
        }
    }

    fn len(&self) -> usize {
        match self {
            Self::Generated(numbers) => numbers.clone().count(),
            Self::Routed(hashes) => hashes.len(),
        }
    }

    fn includes(&self, hashes: &[BlockHash]) -> bool {
        hashes.iter().all(|hash| match self {
            Self::Generated(numbers) => numbers.contains(&hash.0.reverse_bits()),
            Self::Routed(hashes) => hashes.contains(hash),
        })
    }
}

/// Returns the hash with a number. The hashes of consecutive numbers are not sorted.
const fn pending_hash(number: u64) -> BlockHash {
    BlockHash(number.reverse_bits())
}

/// The sets of peers as a host received them. Empty sets are left out.
#[derive(Clone, Debug, Default)]
pub struct PeerPending(BTreeMap<ReplicaId, BTreeMap<WorkerId, PendingHashes>>);

impl PeerPending {
    /// Stores a set and checks it. `announced` are all sets that the peer has had for this worker.
    pub fn set(
        &mut self,
        name: &str,
        peer: ReplicaId,
        worker: WorkerId,
        hashes: PendingHashes,
        announced: &[PendingSet],
    ) -> Option<Violation> {
        let sets = self.0.entry(peer).or_default();
        if hashes.is_empty() {
            sets.remove(&worker);
            self.0.retain(|_, sets| !sets.is_empty());
            return None;
        }
        // A mixture of two sets shows that a difference was applied to the wrong one.
        let is_announced = announced.iter().rev().any(|it| it.includes(&hashes));
        let count = hashes.len();
        sets.insert(worker.clone(), hashes);
        let total: usize = sets.values().map(|hashes| hashes.len()).sum();
        if count > PENDING_HASHES_PER_WORKER_MAX || total > PENDING_HASHES_MAX {
            let what = format!("{name} has {total} pending hashes of a peer, {count} on {worker}");
            return Some(Violation::new("I9", what));
        }
        let what = || format!("{name} has a pending set on {worker} that was never announced");
        (!is_announced).then(|| Violation::new("I6", what()))
    }

    /// Returns the peers with any set.
    pub fn peers(&self) -> impl Iterator<Item = ReplicaId> {
        self.0.keys().copied()
    }

    /// Returns whether the host has as much of a peer's present sets as the bounds allow, and nothing else.
    #[must_use]
    pub fn is_current(&self, peer: ReplicaId, written: &OwnPending) -> bool {
        let sets = || self.0.get(&peer).into_iter().flatten();
        let fitting = written
            .values()
            .map(|set| set.len().min(PENDING_HASHES_PER_WORKER_MAX));
        let total: usize = sets().map(|(_, hashes)| hashes.len()).sum();
        total == fitting.sum::<usize>().min(PENDING_HASHES_MAX)
            && sets().all(|(at, hashes)| written.get(at).is_some_and(|it| it.includes(hashes)))
    }

    /// Compares the workers of every hash with those in a read index.
    pub(super) fn check_index(
        &self,
        name: &str,
        reading: &Reading,
        workers: &Fleet,
    ) -> Option<Violation> {
        let mut expected: BTreeMap<BlockHash, BTreeSet<_>> = BTreeMap::new();
        for (worker, hashes) in self.0.values().flatten() {
            let number = workers.find(worker).map(|worker| worker.no());
            for hash in hashes.iter() {
                expected.entry(*hash).or_default().insert(number);
            }
        }
        let is_right = |hash: BlockHash| {
            let mut found: Vec<_> = reading.pending_at(hash).map(Some).collect();
            found.sort_unstable();
            found.iter().eq(expected.get(&hash).into_iter().flatten())
        };
        let is_right = reading.has_pending() != expected.is_empty()
            && (0..PENDING_NUMBERS)
                .map(pending_hash)
                .chain(expected.keys().copied())
                .all(is_right);
        let what = || format!("{name}: the index has other pending prompts than the host");
        (!is_right).then(|| Violation::new("I8", what()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::invariants::ReadIndex;
    use crate::check::invariants::fixture::worker;

    const PEER: ReplicaId = ReplicaId(9);

    fn sorted(numbers: Range<u64>) -> PendingHashes {
        let hashes: BTreeSet<_> = numbers.map(pending_hash).collect();
        hashes.into_iter().collect()
    }

    fn set(seen: &mut PeerPending, nth: usize, numbers: Range<u64>) -> Option<&'static str> {
        let id = WorkerId::new(&format!("w{nth}"), 0).expect("a name");
        let announced = [0..300, 300..310].map(PendingSet::Generated);
        let found = seen.set("gw-0", PEER, id, sorted(numbers), &announced);
        found.map(|violation| violation.invariant)
    }

    #[test]
    fn unannounced_and_oversized_sets_are_found() {
        let mut seen = PeerPending::default();
        assert_eq!(set(&mut seen, 0, 299..301), Some("I6"));
        assert_eq!(set(&mut seen, 0, 0..257), Some("I9"));
        (0..32).for_each(|nth| assert_eq!(set(&mut seen, nth, 0..256), None));
        assert_eq!(set(&mut seen, 32, 0..1), Some("I9"));
    }

    #[test]
    fn outdated_sets_are_found_in_the_host_and_in_the_index() {
        let (mut seen, mut index) = (PeerPending::default(), ReadIndex::new(ReplicaId(1)));
        let _unannounced = seen.set("gw-0", PEER, worker(0), sorted(2..5), &[]);
        let is_current = |numbers| {
            let set = PendingSet::Generated(numbers);
            seen.is_current(PEER, &OwnPending::from([(worker(0), set)]))
        };
        assert_eq!([2..5, 2..6, 3..6].map(is_current), [true, false, false]);
        for (numbers, is_right) in [(2..4, false), (2..6, false), (2..5, true)] {
            index.pending(PEER, &worker(0), sorted(numbers));
            assert_eq!(index.check_pending("gw-0", &seen).is_none(), is_right);
        }
    }
}
