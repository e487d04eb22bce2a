//! [`Pending`]: the pending prompts of the other gateways, found by block hash.

use std::sync::Arc;

use covey_crdt::hash::BlockHash;
use covey_crdt::id::ReplicaId;
use covey_crdt::table::Table;
use covey_mesh::input::PendingHashes;
use smallvec::SmallVec;

use crate::fleet::{Worker, WorkerNo};

/// The pending prompts of the other live gateways.
#[derive(Clone, Debug, Default)]
pub(super) struct Pending {
    /// Sorted sets that are not empty. The reference keeps the number of the worker valid.
    sets: Table<(ReplicaId, WorkerNo), (Arc<Worker>, PendingHashes)>,
    /// The workers of each hash, with the number of gateways that announce it there.
    workers: Table<BlockHash, SmallVec<[(WorkerNo, u32); 2]>>,
}

impl Pending {
    /// Returns the workers at which a hash is pending, each once.
    pub(super) fn at(&self, hash: BlockHash) -> impl Iterator<Item = WorkerNo> {
        let workers = self.workers.get(&hash).map_or(&[][..], SmallVec::as_slice);
        workers.iter().map(|(worker, _)| *worker)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.workers.is_empty()
    }

    /// Replaces the set of a gateway at a worker. `hashes` is sorted and has no duplicates.
    pub(super) fn set(
        &mut self,
        replica_id: ReplicaId,
        worker: Arc<Worker>,
        hashes: PendingHashes,
    ) {
        let no = worker.no();
        let before = self.sets.remove(&(replica_id, no));
        let before = before.as_ref().map_or(&[][..], |(_, hashes)| hashes);
        without(before, &hashes).for_each(|hash| self.remove(hash, no));
        without(&hashes, before).for_each(|hash| self.add(hash, no));
        if !hashes.is_empty() {
            self.sets.insert((replica_id, no), (worker, hashes));
        }
    }

    fn add(&mut self, hash: BlockHash, worker: WorkerNo) {
        let workers = self.workers.entry(hash).or_default();
        match workers.iter_mut().find(|(known, _)| *known == worker) {
            Some((_, gateways)) => *gateways += 1,
            None => workers.push((worker, 1)),
        }
    }

    fn remove(&mut self, hash: BlockHash, worker: WorkerNo) {
        let workers = self.workers.get_mut(&hash).expect("the hash was added");
        workers.retain(|(known, gateways)| {
            *gateways -= u32::from(*known == worker);
            *gateways > 0
        });
        if workers.is_empty() {
            self.workers.remove(&hash);
        }
    }
}

/// Returns the hashes of a sorted set that another sorted set lacks, in one pass over both.
fn without(hashes: &[BlockHash], other: &[BlockHash]) -> impl Iterator<Item = BlockHash> {
    let mut other = other.iter().peekable();
    hashes.iter().copied().filter(move |hash| {
        while other.next_if(|next| *next < hash).is_some() {}
        other.peek() != Some(&hash)
    })
}
