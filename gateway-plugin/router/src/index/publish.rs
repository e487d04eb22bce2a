//! Two copies of the index, for readers and for the writer.
//!
//! The writer applies its ops to its copy and exchanges it for the published one. It can use the old copy when the last
//! reader has released it. Until then, it queues its ops. Writer and readers therefore never wait for each other, and a
//! reader sees one version (I8). If a reader keeps its copy for long, the writer creates a third one, so the queue is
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
use super::reuse::{ReuseLookup, ReuseSettings};
use super::reuse_ages::ReuseAges;
use super::tables::Tables;
use crate::fleet::{Fleet, Worker, WorkerNo};

/// Delay before publishing is tried again, if readers use the old copy.
pub const PUBLISH_RETRY: Duration = Duration::from_millis(2);
/// Maximum number of queued ops. If there are more, the published copy is cloned.
pub const LOG_OPS_MAX: usize = 1 << 18;

/// The index.
#[derive(Debug)]
pub struct Index {
    published: ArcSwap<Tables>,
    workers: Arc<Fleet>,
    /// Number of the replica ID that can publish. Only writers lock it.
    replica_id: Mutex<u64>,
}

impl Index {
    /// Creates an empty index.
    #[must_use]
    pub fn new(workers: Arc<Fleet>) -> Self {
        Self {
            published: ArcSwap::default(),
            workers,
            replica_id: Mutex::new(0),
        }
    }

    /// Returns the current version. Keep it only for one decision, because it delays the version after the next.
    #[must_use]
    pub fn load(&self) -> Reading {
        Reading(self.published.load())
    }

    /// Returns the writer of a new replica ID. The index is empty from now on, and the writers of earlier replica IDs
    /// have no effect.
    #[must_use]
    pub fn writer(self: &Arc<Self>, replica_id: ReplicaId) -> IndexWriter {
        let number = {
            let mut current = self.replica_id.lock();
            *current += 1;
            self.published.store(Arc::new(Tables::new(*current)));
            *current
        };
        let spare = Some(Arc::new(Tables::new(number)));
        IndexWriter {
            index: Arc::clone(self),
            replica_id,
            number,
            spare,
            published: Vec::new(),
            waiting: Vec::new(),
        }
    }
}

/// A version of the index.
pub struct Reading(Guard<Arc<Tables>>);

impl Reading {
    /// Returns the version.
    #[must_use]
    pub fn version(&self) -> Version {
        self.0.version()
    }

    /// Returns the workers that have a prefix of `chain`. For the KV events of workers with several groups or tiers,
    /// see [`Self::reuse`].
    #[must_use]
    pub fn lookup(&self, keyspace: &Arc<Keyspace>, chain: &[BlockHash]) -> Overlap {
        self.0.lookup(None, keyspace, chain)
    }

    /// Does the same for placements or for KV events alone.
    #[must_use]
    pub fn lookup_in(
        &self,
        coverage: Coverage,
        keyspace: &Arc<Keyspace>,
        chain: &[BlockHash],
    ) -> Overlap {
        self.0.lookup(Some(coverage), keyspace, chain)
    }

    /// Looks a prompt of `prompt_tokens` tokens up in the KV events of all workers. `chain` has its whole blocks.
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

    /// Returns the feed of a worker; `None` without events of the current incarnation.
    #[must_use]
    pub fn feed(&self, worker: WorkerNo) -> Option<&FeedView> {
        self.0.feed(worker)
    }

    /// Returns the ID of a worker.
    #[must_use]
    pub fn id(&self, worker: WorkerNo) -> Option<&WorkerId> {
        self.0.id(worker)
    }

    /// Returns the record of a worker, unless it is removed.
    #[must_use]
    pub fn worker(&self, worker: WorkerNo) -> Option<&WorkerView> {
        self.0.view(worker)
    }

    /// Returns the record of a worker, also if it is removed.
    #[must_use]
    pub fn record(&self, worker: &Worker) -> Option<&WorkerView> {
        self.worker(worker.no())
            .or_else(|| self.tombstone(worker.id()))
    }

    /// Returns the record of a removed worker, which can have lost its number.
    pub(crate) fn tombstone(&self, worker: &WorkerId) -> Option<&WorkerView> {
        self.0.tombstone(worker)
    }

    /// Returns the records of all workers, including removed ones.
    pub fn records(&self) -> impl Iterator<Item = &WorkerView> {
        self.0.views()
    }

    /// Returns the load of all other live gateways at a worker.
    #[must_use]
    pub fn others(&self, worker: WorkerNo) -> Load {
        self.0.others(worker)
    }

    /// Returns the ages of a worker's blocks, and those at which blocks are reused; `None` if its capacity is unknown.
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

    /// Returns the values that the other live gateways have in their registers of this name.
    pub(crate) fn registers(&self, name: &str) -> Option<&BTreeMap<ReplicaId, Arc<[u8]>>> {
        self.0.registers.get(name)
    }

    /// Returns the workers at which other live gateways have a pending prompt with this hash, each once.
    pub fn pending_at(&self, hash: BlockHash) -> impl Iterator<Item = WorkerNo> {
        self.0.pending.at(hash)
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

/// Writer of the index for one replica ID of the node.
#[derive(Debug)]
pub struct IndexWriter {
    index: Arc<Index>,
    replica_id: ReplicaId,
    number: u64,
    /// The copy of the writer. If it was published before, readers may still use it. `None`: a later replica ID has
    /// started.
    spare: Option<Arc<Tables>>,
    /// Ops that only the published copy has.
    published: Vec<Op>,
    /// Ops that neither copy has.
    waiting: Vec<Op>,
}

impl IndexWriter {
    /// Adds a change of the replica. Readers see it after the next [`Self::publish`].
    pub fn changed(&mut self, change: Change) {
        if let Some(op) = Op::of(change, &self.index.workers) {
            self.waiting.push(op);
        }
    }

    /// Sets the load of a gateway. That of this gateway is ignored, because it is counted in `load`.
    pub fn load(&mut self, replica_id: ReplicaId, worker: &WorkerId, load: Load) {
        if replica_id != self.replica_id {
            self.waiting.push(Op::Load {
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
        assert!(hashes.is_sorted_by(|one, next| one < next), "a sorted set");
        self.waiting.push(Op::Pending {
            replica_id,
            worker: self.index.workers.intern(worker),
            hashes,
        });
    }

    /// Sets a named register of another gateway.
    pub fn register(&mut self, replica_id: ReplicaId, register: Register) {
        self.waiting.push(Op::Register {
            replica_id,
            register,
        });
    }

    /// Sets the replica ID of this gateway. The contents are kept.
    pub const fn set_replica_id(&mut self, replica_id: ReplicaId) {
        self.replica_id = replica_id;
    }

    /// Publishes all changes. If readers use the old copy, this returns the time after which it must be called again.
    pub fn publish(&mut self) -> Option<Duration> {
        if self.waiting.is_empty() {
            return None;
        }
        if self.waiting() > LOG_OPS_MAX
            && self
                .spare
                .as_ref()
                .is_some_and(|spare| Arc::strong_count(spare) > 1)
        {
            let current = self.index.published.load();
            self.spare = (current.version().replica_id == self.number)
                .then(|| Arc::new(Tables::clone(&current)));
            self.published.clear();
        }
        let Some(spare) = &mut self.spare else {
            (self.published, self.waiting) = (Vec::new(), Vec::new());
            return None;
        };
        let Some(tables) = Arc::get_mut(spare) else {
            return Some(PUBLISH_RETRY);
        };
        self.published.drain(..).for_each(|op| tables.apply(op));
        self.waiting.iter().for_each(|op| tables.apply(op.clone()));
        std::mem::swap(&mut self.published, &mut self.waiting);
        let (tables, mut retired) = (self.spare.take()?, None);
        self.if_current(|| retired = Some(self.index.published.swap(tables)));
        self.spare = retired;
        None
    }

    /// Runs `then` if no later replica ID has started, and prevents one from starting during this. `then` must not
    /// block.
    pub fn if_current(&self, then: impl FnOnce()) -> bool {
        let current = self.index.replica_id.lock();
        let is_current = *current == self.number;
        if is_current {
            then();
        }
        is_current
    }

    /// Returns the number of queued ops.
    #[must_use]
    pub fn waiting(&self) -> usize {
        self.published.len() + self.waiting.len()
    }
}
