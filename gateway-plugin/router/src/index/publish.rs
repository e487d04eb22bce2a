//! Double buffering for the prefix index, so that readers and the writer never wait for each other.
//!
//! The writer applies its updates (*ops*) to a spare copy, and swaps that copy with the published one. It can reuse the
//! retired copy once the last reader releases it, and queues new ops until then. A reader therefore always sees one
//! consistent version (I8). If a reader holds a copy for too long, the writer clones a third one, which keeps the queue
//! bounded (I9).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::{ArcSwap, Guard};
use covey_crdt::change::{AgeProfile, Change, Coverage, FeedView, WorkerView};
use covey_crdt::hash::BlockHash;
use covey_crdt::id::{ReplicaId, WorkerId};
use covey_crdt::keyspace::Keyspace;
use covey_mesh::input::{Load, PendingHashes, Register};
use parking_lot::Mutex;

use super::op::Op;
use super::overlap::{Overlap, Version};
use super::reuse::ReuseLookup;
use super::reuse_ages::ReuseAges;
use super::tables::Tables;
use crate::config::ReuseSettings;
use crate::workers::{Drain, Fleet, Worker, WorkerNo};

/// How long to wait before publishing again while readers still hold the spare copy.
pub const PUBLISH_RETRY: Duration = Duration::from_millis(2);
/// The number of queued ops above which the writer clones the published copy instead of waiting for readers.
pub const LOG_OPS_MAX: usize = 1 << 18;

/// The shared handle to the prefix index.
#[derive(Debug)]
pub struct Index {
    published: ArcSwap<Tables>,
    workers: Arc<Fleet>,
    /// The epoch of the only writer that may publish. Readers never take this lock.
    writer_epoch: Mutex<u64>,
}

impl Index {
    /// Creates an empty index.
    #[must_use]
    pub fn new(workers: Arc<Fleet>) -> Self {
        Self {
            published: ArcSwap::default(),
            workers,
            writer_epoch: Mutex::new(0),
        }
    }

    /// Returns a snapshot of the index. Hold it for only one decision, because the writer needs to reuse its memory.
    #[must_use]
    pub fn load(&self) -> IndexSnapshot {
        IndexSnapshot(self.published.load())
    }

    /// Clears the index and returns a writer for a new mesh node. Earlier writers are fenced off, and have no further
    /// effect.
    #[must_use]
    pub fn writer(self: &Arc<Self>, replica_id: ReplicaId) -> IndexWriter {
        let epoch = {
            let mut current = self.writer_epoch.lock();
            *current += 1;
            self.published.store(Arc::new(Tables::new(*current)));
            *current
        };

        let spare = Some(Arc::new(Tables::new(epoch)));
        IndexWriter {
            index: Arc::clone(self),
            replica_id,
            epoch,
            spare,
            replay_ops: Vec::new(),
            new_ops: Vec::new(),
        }
    }
}

/// An immutable snapshot of the index.
pub struct IndexSnapshot(Guard<Arc<Tables>>);

impl IndexSnapshot {
    /// Returns the version.
    #[must_use]
    pub fn version(&self) -> Version {
        self.0.version()
    }

    /// Returns the workers that have a prefix of `chain`, according to routed prompts or KV events. For workers with
    /// several attention groups or memory tiers, KV events are evaluated by [`Self::reuse`] instead.
    #[must_use]
    pub fn lookup(&self, keyspace: &Arc<Keyspace>, chain: &[BlockHash]) -> Overlap {
        self.0.lookup(None, keyspace, chain)
    }

    /// Like [`Self::lookup`], but uses only routed prompts or only KV events, as selected by `coverage`.
    #[must_use]
    pub fn lookup_in(
        &self,
        coverage: Coverage,
        keyspace: &Arc<Keyspace>,
        chain: &[BlockHash],
    ) -> Overlap {
        self.0.lookup(Some(coverage), keyspace, chain)
    }

    /// Predicts cache hits from the KV events of all workers. `chain` holds the hashes of the prompt's complete blocks.
    #[must_use]
    pub fn reuse(
        &self,
        keyspace: &Arc<Keyspace>,
        chain: &[BlockHash],
        prompt_tokens: u64,
        settings: &ReuseSettings,
    ) -> ReuseLookup<'_> {
        self.0.reuse(keyspace, chain, prompt_tokens, settings)
    }

    /// Returns the state of a worker's KV event feed, or `None` if there were no events since the worker last
    /// restarted.
    #[must_use]
    pub fn feed(&self, worker: WorkerNo) -> Option<&FeedView> {
        self.0.feed(worker)
    }

    /// Returns a worker's ID.
    #[must_use]
    pub fn id(&self, worker: WorkerNo) -> Option<&WorkerId> {
        self.0.id(worker)
    }

    /// Returns a worker's replicated record, unless the worker was removed.
    #[must_use]
    pub fn worker(&self, worker: WorkerNo) -> Option<&WorkerView> {
        self.0.view(worker)
    }

    /// Returns a worker's replicated record, even if the worker was removed.
    #[must_use]
    pub fn record(&self, worker: &Worker) -> Option<&WorkerView> {
        self.worker(worker.no())
            .or_else(|| self.tombstone(worker.id()))
    }

    /// Returns the strictest drain that an operator has ordered for a worker that has a record or coverage.
    pub(crate) fn drain(&self, worker: WorkerNo) -> Option<Drain> {
        self.0.drain(worker)
    }

    /// Returns a removed worker's record. It is looked up by ID, because the worker may no longer have a number.
    pub(crate) fn tombstone(&self, worker: &WorkerId) -> Option<&WorkerView> {
        self.0.tombstone(worker)
    }

    /// Returns the records of all workers, including removed ones.
    pub fn records(&self) -> impl Iterator<Item = &WorkerView> {
        self.0.views()
    }

    /// Returns the total load that the other live gateways put on a worker.
    #[must_use]
    pub fn peer_load(&self, worker: WorkerNo) -> Load {
        self.0.peer_load(worker)
    }

    /// Returns the age profile of a worker's blocks, and the keyspace's reuse statistics. Returns `None` if the
    /// worker's cache size is unknown.
    pub(crate) fn ages(
        &self,
        worker: WorkerNo,
        keyspace: &Arc<Keyspace>,
    ) -> Option<(&AgeProfile, &ReuseAges)> {
        self.0.ages(worker, keyspace)
    }

    /// Returns the ages of a worker's blocks in each keyspace.
    pub(crate) fn profiles(
        &self,
        worker: WorkerNo,
    ) -> impl Iterator<Item = (&Keyspace, &AgeProfile)> {
        self.0.profiles(worker)
    }

    /// Returns each live peer's value for the register `name`.
    pub(crate) fn registers(&self, name: &str) -> Option<&BTreeMap<ReplicaId, Arc<[u8]>>> {
        self.0.registers.get(name)
    }

    /// Returns the distinct workers at which live peers have a pending prompt that contains `hash`.
    pub fn pending_at(&self, hash: BlockHash) -> impl Iterator<Item = WorkerNo> {
        self.0.pending.workers_with(hash)
    }

    /// Returns whether any other live gateway has a pending prompt.
    #[must_use]
    pub fn has_pending(&self) -> bool {
        !self.0.pending.is_empty()
    }

    /// Returns the numbers of runs and holders, for metrics.
    #[must_use]
    pub fn size(&self) -> (usize, usize) {
        self.0.size()
    }
}

/// Applies one mesh node's changes to the index.
#[derive(Debug)]
pub struct IndexWriter {
    index: Arc<Index>,
    replica_id: ReplicaId,
    /// The fencing token. This writer may publish only while it equals the index's writer epoch.
    epoch: u64,
    /// The copy to update next. Readers may still hold it from when it was published. `None` once a newer writer has
    /// taken over.
    spare: Option<Arc<Tables>>,
    /// The ops that were applied to the published copy, but not yet to the spare.
    replay_ops: Vec<Op>,
    /// The ops that were applied to neither copy.
    new_ops: Vec<Op>,
}

impl IndexWriter {
    /// Queues a change of the replicated state. Readers see it after the next [`Self::publish`].
    pub fn changed(&mut self, change: Change) {
        if let Some(op) = Op::from_change(change, &self.index.workers) {
            self.new_ops.push(op);
        }
    }

    /// Sets the load that a peer puts on a worker. This gateway's load is ignored, because it is tracked locally.
    pub fn load(&mut self, replica_id: ReplicaId, worker: &WorkerId, load: Load) {
        if replica_id != self.replica_id {
            self.new_ops.push(Op::Load {
                replica_id,
                worker: self.index.workers.intern(worker),
                load,
            });
        }
    }

    /// Sets the pending prompts of another gateway at a worker.
    ///
    /// # Panics
    /// If `hashes` is not sorted or has duplicates.
    pub fn pending(&mut self, replica_id: ReplicaId, worker: &WorkerId, hashes: PendingHashes) {
        assert!(
            hashes.is_sorted_by(|hash, next| hash < next),
            "the hashes should be sorted and unique"
        );
        self.new_ops.push(Op::Pending {
            replica_id,
            worker: self.index.workers.intern(worker),
            hashes,
        });
    }

    /// Sets a named register of another gateway.
    pub fn register(&mut self, replica_id: ReplicaId, register: Register) {
        self.new_ops.push(Op::Register {
            replica_id,
            register,
        });
    }

    /// Changes this gateway's replica ID without clearing the index.
    pub const fn set_replica_id(&mut self, replica_id: ReplicaId) {
        self.replica_id = replica_id;
    }

    /// Makes all queued changes visible to readers. If readers still hold the spare copy, publishes nothing and returns
    /// the delay after which to try again.
    pub fn publish(&mut self) -> Option<Duration> {
        if self.new_ops.is_empty() {
            return None;
        }
        if self.waiting() > LOG_OPS_MAX {
            self.replace_spare_if_held();
        }

        let Some(spare) = &mut self.spare else {
            // A newer writer took over, so these ops will never be published.
            self.replay_ops = Vec::new();
            self.new_ops = Vec::new();
            return None;
        };
        let Some(tables) = Arc::get_mut(spare) else {
            return Some(PUBLISH_RETRY);
        };

        // Catch up with the published copy, then apply the new ops and keep them for replay on the other copy.
        self.replay_ops.drain(..).for_each(|op| tables.apply(op));
        self.new_ops.iter().for_each(|op| tables.apply(op.clone()));
        std::mem::swap(&mut self.replay_ops, &mut self.new_ops);

        let updated = self.spare.take()?;
        let mut retired = None;
        self.if_current(|| retired = Some(self.index.published.swap(updated)));
        self.spare = retired;

        None
    }

    /// If readers still hold the spare copy, leaves it to them and clones the published copy instead.
    fn replace_spare_if_held(&mut self) {
        let is_held = self
            .spare
            .as_ref()
            .is_some_and(|spare| Arc::strong_count(spare) > 1);
        if !is_held {
            return;
        }

        let published = self.index.published.load();
        let is_current_writer = published.version().replica_id == self.epoch;
        self.spare = is_current_writer.then(|| Arc::new(Tables::clone(&published)));
        self.replay_ops.clear();
    }

    /// Runs `action` and returns `true`, unless a newer writer has taken over. A lock prevents a takeover in the
    /// meantime, so `action` must not block.
    pub fn if_current(&self, action: impl FnOnce()) -> bool {
        let current = self.index.writer_epoch.lock();
        let is_current = *current == self.epoch;
        if is_current {
            action();
        }
        is_current
    }

    /// Returns the number of queued ops.
    #[must_use]
    pub fn waiting(&self) -> usize {
        self.replay_ops.len() + self.new_ops.len()
    }
}
