//! [`Pending`] indexes the other gateways' pending prompts by block hash.
//!
//! A prompt is *pending* from the moment that it is routed until it is known to be cached. Indexing it lets concurrent
//! requests with the same prefix go to the same worker.

use std::sync::Arc;

use covey_crdt::hash::BlockHash;
use covey_crdt::id::ReplicaId;
use covey_crdt::table::Table;
use covey_mesh::input::PendingHashes;
use smallvec::SmallVec;

use crate::workers::{Worker, WorkerNo};

/// The pending prompts of the other live gateways.
#[derive(Clone, Debug, Default)]
pub(super) struct Pending {
    /// The sorted, non-empty hash set per gateway and worker. Holding the `Worker` keeps its number from being reused.
    sets: Table<(ReplicaId, WorkerNo), (Arc<Worker>, PendingHashes)>,
    /// The inverted index: for each hash, the workers and how many gateways announce the hash at each.
    workers: Table<BlockHash, SmallVec<[(WorkerNo, u32); 2]>>,
}

impl Pending {
    /// Returns the distinct workers at which `hash` is pending.
    pub(super) fn workers_with(&self, hash: BlockHash) -> impl Iterator<Item = WorkerNo> {
        let workers = self.workers.get(&hash).map_or(&[][..], SmallVec::as_slice);
        workers.iter().map(|(worker, _)| *worker)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.workers.is_empty()
    }

    /// Replaces the hashes that a gateway announces for a worker. `hashes` must be sorted and free of duplicates.
    pub(super) fn set(
        &mut self,
        replica_id: ReplicaId,
        worker: Arc<Worker>,
        hashes: PendingHashes,
    ) {
        let worker_no = worker.no();
        let previous = self.sets.remove(&(replica_id, worker_no));
        let old_hashes = previous.as_ref().map_or(&[][..], |(_, hashes)| hashes);

        difference(old_hashes, &hashes).for_each(|hash| self.remove(hash, worker_no));
        difference(&hashes, old_hashes).for_each(|hash| self.add(hash, worker_no));

        if !hashes.is_empty() {
            self.sets.insert((replica_id, worker_no), (worker, hashes));
        }
    }

    /// Increments the reference count of `hash` at `worker`.
    fn add(&mut self, hash: BlockHash, worker: WorkerNo) {
        let workers = self.workers.entry(hash).or_default();
        match workers
            .iter_mut()
            .find(|(entry_worker, _)| *entry_worker == worker)
        {
            Some((_, gateways)) => *gateways += 1,
            None => workers.push((worker, 1)),
        }
    }

    /// Decrements the reference count of `hash` at `worker`, and drops entries that reach zero.
    fn remove(&mut self, hash: BlockHash, worker: WorkerNo) {
        let workers = self
            .workers
            .get_mut(&hash)
            .expect("a hash should be added before it is removed");
        workers.retain(|(entry_worker, gateways)| {
            if *entry_worker == worker {
                *gateways -= 1;
            }
            *gateways > 0
        });

        if workers.is_empty() {
            self.workers.remove(&hash);
        }
    }
}

/// Returns the `hashes` that are not in `other`, in a single pass. Both must be sorted.
fn difference(hashes: &[BlockHash], other: &[BlockHash]) -> impl Iterator<Item = BlockHash> {
    let mut other = other.iter().peekable();
    hashes.iter().copied().filter(move |hash| {
        while other.next_if(|next| *next < hash).is_some() {}
        other.peek() != Some(&hash)
    })
}
