//! [`MeshLink`]: the router's side of the mesh. It reads the index and submits ops, and never waits for the mesh (I11).
//!
//! The mesh's side is [`super::MeshHost`]. The router stores no coverage besides the replica and its index. Without
//! peers, the gateway is the only replica.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use covey_crdt::change::{FeedView, WorkerView};
use covey_crdt::hash::BlockHash;
use covey_crdt::id::{Incarnation, WorkerId};
use covey_crdt::keyspace::Keyspace;
use covey_mesh::input::{Load, Local};

use super::registers::{Registers, Topic, encode};
use super::sink::Sink;
use super::view::{VIEW_AGE_MAX, View};
use crate::index::{Index, IndexSnapshot, Step};
use crate::workers::{Drain, Fleet, Worker};

/// The router's side of the mesh.
pub struct MeshLink {
    fleet: Arc<Fleet>,
    pub(crate) index: Arc<Index>,
    pub(crate) view: Arc<View>,
    pub(crate) registers: Arc<Registers>,
    sink: OnceLock<Box<dyn Sink>>,
    placements: AtomicU64,
    dropped: AtomicU64,
}

impl MeshLink {
    pub(crate) fn new(fleet: &Arc<Fleet>) -> Self {
        Self {
            fleet: Arc::clone(fleet),
            index: Arc::new(Index::new(Arc::clone(fleet))),
            view: Arc::default(),
            registers: Arc::default(),
            sink: OnceLock::new(),
            placements: AtomicU64::new(0),
            dropped: AtomicU64::new(0),
        }
    }

    /// Sets the receiver of ops, and reports the listed workers to it. Until then, ops are dropped. Only the first call
    /// has an effect.
    pub fn connect(&self, sink: impl Sink + 'static) {
        if self.sink.set(Box::new(sink)).is_ok() {
            self.report_listed();
        }
    }

    /// Returns the current version of the index.
    #[must_use]
    pub fn index_snapshot(&self) -> IndexSnapshot {
        self.index.load()
    }

    /// Returns the state of the replica and of the peers.
    #[must_use]
    pub fn view(&self) -> &View {
        &self.view
    }

    /// Returns whether the mesh thread has not run for [`VIEW_AGE_MAX`], or the replica is not complete. Requests are
    /// then routed by load.
    #[must_use]
    pub fn is_stale(&self) -> bool {
        self.is_joining() || !self.view.is_complete() || self.is_stalled()
    }

    pub(crate) fn is_joining(&self) -> bool {
        self.sink.get().is_some_and(|sink| sink.is_joining())
    }

    /// Returns whether the mesh thread does not run, so that all registers are out of date.
    pub(crate) fn is_stalled(&self) -> bool {
        self.index_age() > VIEW_AGE_MAX
    }

    /// Replaces or removes a register of this gateway.
    pub(crate) fn publish(&self, topic: Topic, value: Option<Arc<[u8]>>) {
        if self.registers.set(topic, value) {
            self.load_changed();
        }
    }

    /// Returns the time since the last turn of the mesh thread; zero without a sink.
    pub(crate) fn index_age(&self) -> Duration {
        self.sink
            .get()
            .map_or(Duration::ZERO, |sink| sink.idle_for())
    }

    /// Returns the workers that have a prefix of a chain, with their numbers of blocks, deepest first; `None` if the
    /// view is stale.
    #[must_use]
    pub fn holders(
        &self,
        keyspace: &Arc<Keyspace>,
        chain: &[BlockHash],
    ) -> Option<Vec<(WorkerId, u32)>> {
        if self.is_stale() {
            return None;
        }
        let reading = self.index_snapshot();
        let of_step = |step: &Step| {
            let ids = step
                .iter()
                .filter_map(|worker| Some((reading.id(worker)?.clone(), step.depth)));
            ids.collect::<Vec<_>>()
        };
        Some(
            reading
                .lookup(keyspace, chain)
                .steps()
                .iter()
                .flat_map(of_step)
                .collect(),
        )
    }

    /// Returns the records of all workers, including removed ones.
    #[must_use]
    pub fn records(&self) -> Vec<WorkerView> {
        self.index_snapshot().records().cloned().collect()
    }

    /// Returns the worker's incarnation in the replica, or [`Incarnation::unknown`] without a record.
    #[must_use]
    pub fn incarnation(&self, worker: &WorkerId) -> Incarnation {
        let incarnation = self.with_record(worker, |record| record.incarnation.clone());
        incarnation.unwrap_or_else(Incarnation::unknown)
    }

    /// Returns the worker's drain in the replica.
    #[must_use]
    pub fn drain(&self, worker: &WorkerId) -> Option<Drain> {
        self.with_record(worker, Drain::from_record)?
    }

    /// Starts, replaces or ends the worker's drain on all gateways. Returns the same as [`Self::submit`].
    pub fn set_drain(&self, worker: &WorkerId, drain: Option<Drain>) -> bool {
        let labels = self.with_record(worker, |record| record.labels.clone());
        let mut labels = labels.unwrap_or_default();
        labels.retain(|label| Drain::from_label(label).is_none());
        labels.extend(drain.map(Drain::label));
        let worker = worker.clone();
        self.submit(Local::Labelled { worker, labels })
    }

    /// Returns the record of a worker, also if it is removed.
    #[must_use]
    pub fn record(&self, worker: &WorkerId) -> Option<WorkerView> {
        self.with_record(worker, WorkerView::clone)
    }

    fn with_record<T>(&self, worker: &WorkerId, read: impl FnOnce(&WorkerView) -> T) -> Option<T> {
        let reading = self.index_snapshot();
        let record = match self.fleet.find(worker) {
            Some(worker) => reading.record(&worker),
            None => reading.tombstone(worker),
        };
        record.map(read)
    }

    /// Returns the state of the worker's feed in the replica; `None` without events of the current incarnation.
    #[must_use]
    pub fn feed(&self, worker: &WorkerId) -> Option<FeedView> {
        let reading = self.index_snapshot();
        reading.feed(self.fleet.find(worker)?.no()).cloned()
    }

    /// Returns the load that all connected gateways have at the worker.
    #[must_use]
    pub fn mesh_load(&self, worker: &Worker) -> Load {
        worker
            .local_load()
            .plus(self.index_snapshot().peer_load(worker.no()))
    }

    /// Returns what a stop of the worker would interrupt: the requests and WebSocket sessions of all connected
    /// gateways.
    #[must_use]
    pub fn in_flight(&self, worker: &Worker) -> u32 {
        let requests = self.mesh_load(worker).requests;
        requests.saturating_add(self.websockets(worker))
    }

    /// Returns the WebSocket sessions of all connected gateways at the worker.
    pub(crate) fn websockets(&self, worker: &Worker) -> u32 {
        let (reading, own) = (self.index_snapshot(), *worker.load.websockets.lock());
        let others = reading.registers(&Topic::WebSockets(worker.id_hash()).name());
        (others.into_iter().flat_map(|it| it.values()))
            .filter_map(|value| rmp_serde::from_slice(value).ok())
            .fold(own, u32::saturating_add)
    }

    /// Changes the number of this gateway's WebSocket sessions at the worker, and publishes it.
    pub(crate) fn add_websockets(&self, worker: &Worker, change: i32) {
        // The lock is held while publishing, so that the register ends with the last count.
        let count = &mut *worker.load.websockets.lock();
        *count = count.saturating_add_signed(change);
        let value = (*count > 0).then(|| encode(count));
        self.publish(Topic::WebSockets(worker.id_hash()), value);
    }

    /// Reports all listed workers again, for a node that started with an empty replica.
    pub fn report_listed(&self) {
        for worker in self.fleet.snapshot().workers() {
            self.submit(Local::Listed {
                worker: worker.id().clone(),
                is_listed: true,
            });
        }
    }

    /// Submits an op to the mesh, such as a command of an operator. Returns `false` if the queue of the mesh thread is
    /// full; nothing has changed then.
    pub fn submit(&self, op: Local) -> bool {
        let is_taken = self.sink.get().is_some_and(|sink| sink.submit(op));
        if !is_taken {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
        is_taken
    }

    /// Returns the number of submitted placements.
    #[must_use]
    pub fn placements(&self) -> u64 {
        self.placements.load(Ordering::Relaxed)
    }

    /// Returns the number of ops that were dropped, because the queue of the mesh was full or there is no mesh.
    #[must_use]
    pub fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }

    /// Publishes that a worker has a chain, of which a request has looked up the first `prompt_blocks` blocks.
    pub(crate) fn place(
        &self,
        worker: &WorkerId,
        incarnation: &Incarnation,
        keyspace: &Arc<Keyspace>,
        chain: Arc<[BlockHash]>,
        prompt_blocks: u32,
    ) {
        if chain.is_empty() {
            return;
        }
        let (worker, incarnation, keyspace) =
            (worker.clone(), incarnation.clone(), Arc::clone(keyspace));
        if self.submit(Local::Place {
            worker,
            keyspace,
            incarnation,
            chain,
            prompt_blocks,
        }) {
            self.placements.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(crate) fn load_changed(&self) {
        if let Some(sink) = self.sink.get() {
            sink.load_changed();
        }
    }

    pub(crate) fn offload(&self, work: Box<dyn FnOnce() + Send>) {
        if let Some(sink) = self.sink.get() {
            sink.offload(work);
        }
    }
}
