//! I9 and related invariants for *pending prompts*: the prompts of in-flight requests, which each gateway announces to
//! its peers as one set of block hashes per worker.
//!
//! - I6 (no phantoms): a gateway only has hashes that a peer announced, and none from a peer that it has lost.
//! - I8 (correct lookups): the gateway's read index returns exactly these hashes.
//! - I9 (bounded state): the sets stay within their size limits.
//! - I10 (convergence): once the faults end, the gateway has the current sets of all live peers.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use covey_crdt::hash::BlockHash;
use covey_crdt::id::{ReplicaId, WorkerId};
use covey_mesh::input::PendingHashes;
use covey_mesh::limits::{PENDING_HASHES_MAX, PENDING_HASHES_PER_WORKER_MAX};
use covey_router::index::IndexSnapshot;
use covey_router::workers::Fleet;

use super::Violation;
use crate::scenario::PENDING_NUMBERS;

/// The sets that a gateway announces.
pub type LocalPending = BTreeMap<WorkerId, PendingSet>;

/// The prompts that one gateway has in flight at one worker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PendingSet {
    /// Synthetic hashes, one for each number in a range below `PENDING_NUMBERS`.
    Generated(Range<u64>),
    /// The hashes of requests that a router actually sent.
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

    /// Returns whether the set contains all of `hashes`.
    fn includes(&self, hashes: &[BlockHash]) -> bool {
        hashes.iter().all(|hash| match self {
            Self::Generated(numbers) => numbers.contains(&hash.0.reverse_bits()),
            Self::Routed(hashes) => hashes.contains(hash),
        })
    }
}

/// Maps a number to a synthetic hash. Reversing the bits is invertible and leaves consecutive numbers unsorted.
const fn pending_hash(number: u64) -> BlockHash {
    BlockHash(number.reverse_bits())
}

/// The sets that a gateway has received, by peer and worker. Empty sets are omitted.
#[derive(Clone, Debug, Default)]
pub struct PeerPending(BTreeMap<ReplicaId, BTreeMap<WorkerId, PendingHashes>>);

impl PeerPending {
    /// Stores a set that gateway `name` received from `peer`, and checks its size and origin.
    ///
    /// `announced` lists every set that the peer has ever had for `worker`.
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

        // All hashes must come from a single set. A mix of two means that a delta was applied to the wrong base.
        let is_announced = announced.iter().rev().any(|set| set.includes(&hashes));
        let count = hashes.len();
        sets.insert(worker.clone(), hashes);

        let total: usize = sets.values().map(|hashes| hashes.len()).sum();
        if count > PENDING_HASHES_PER_WORKER_MAX || total > PENDING_HASHES_MAX {
            let message = format!(
                "{name} has {total} pending hashes from one peer, including {count} on {worker}"
            );
            return Some(Violation::new("I9", message));
        }

        let message = format_args!("{name} has a pending set on {worker} that was never announced");
        Violation::unless(is_announced, "I6", message)
    }

    /// Returns the peers that have at least one pending prompt.
    pub fn peers(&self) -> impl Iterator<Item = ReplicaId> {
        self.0.keys().copied()
    }

    /// Returns whether the gateway has as much of the peer's `current` sets as the size limits allow, and nothing else.
    #[must_use]
    pub fn is_current(&self, peer: ReplicaId, current: &LocalPending) -> bool {
        let mut received = 0;
        for (worker, hashes) in self.0.get(&peer).into_iter().flatten() {
            if !current.get(worker).is_some_and(|set| set.includes(hashes)) {
                return false;
            }
            received += hashes.len();
        }

        let expected: usize = current
            .values()
            .map(|set| set.len().min(PENDING_HASHES_PER_WORKER_MAX))
            .sum();
        received == expected.min(PENDING_HASHES_MAX)
    }

    /// Checks that the read index lists exactly the workers at which each hash is pending.
    pub(super) fn check_index(
        &self,
        name: &str,
        snapshot: &IndexSnapshot,
        workers: &Fleet,
    ) -> Option<Violation> {
        // A worker that the index does not know becomes `None`, which matches no lookup result.
        let mut expected: BTreeMap<BlockHash, BTreeSet<_>> = BTreeMap::new();
        for (worker, hashes) in self.0.values().flatten() {
            let number = workers.find(worker).map(|worker| worker.no());
            for hash in hashes.iter() {
                expected.entry(*hash).or_default().insert(number);
            }
        }

        // Look up all synthetic hashes too, to detect entries that the index should have removed.
        let mut hashes = (0..PENDING_NUMBERS)
            .map(pending_hash)
            .chain(expected.keys().copied());
        let lookups_match = hashes.all(|hash| {
            let mut actual: Vec<_> = snapshot.pending_at(hash).map(Some).collect();
            actual.sort_unstable();
            actual.iter().eq(expected.get(&hash).into_iter().flatten())
        });
        let expects_pending = !expected.is_empty();
        let is_correct = lookups_match && snapshot.has_pending() == expects_pending;
        let message =
            format_args!("{name}: the pending prompts in the index differ from those received");
        Violation::unless(is_correct, "I8", message)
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
            seen.is_current(PEER, &LocalPending::from([(worker(0), set)]))
        };
        assert_eq!([2..5, 2..6, 3..6].map(is_current), [true, false, false]);
        for (numbers, is_right) in [(2..4, false), (2..6, false), (2..5, true)] {
            index.pending(PEER, &worker(0), sorted(numbers));
            assert_eq!(index.check_pending("gw-0", &seen).is_none(), is_right);
        }
    }
}
