//! [`MeshLink`] lets request threads read the index and submit ops, without ever waiting for the mesh thread (I11).
//!
//! Its counterpart on the mesh thread is [`MeshHost`](crate::MeshHost). All coverage lives in the replica and its
//! index, so a gateway without peers is simply a mesh with one replica.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use covey_crdt::change::{FeedView, WorkerView};
use covey_crdt::hash::BlockHash;
use covey_crdt::id::{Incarnation, NameError, WorkerId};
use covey_crdt::keyspace::Keyspace;
use covey_crdt::worker::{DISABLED, DRAINED, maintenance_id};
use covey_mesh::input::{Load, Local};
use covey_mesh::status::Phase;

use super::sink::Sink;
use super::view::{VIEW_AGE_MAX, View};
use crate::index::{Index, IndexSnapshot};
use crate::registers::{Registers, Topic, encode};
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
    /// then routed by load and by their fallback worker.
    #[must_use]
    pub fn is_stale(&self) -> bool {
        self.is_joining() || !self.view.is_complete() || self.is_stalled()
    }

    /// Returns whether a replica in this phase can be used for routing. A new gateway is not ready before then.
    #[doc(hidden)]
    #[must_use]
    pub fn is_synced(&self, phase: Phase) -> bool {
        match phase {
            Phase::Joining => false,
            Phase::Clean => true,
            // A gateway that was cut off during its initial copy serves with what it has.
            Phase::Dirty => self.view.is_complete(),
        }
    }

    /// Returns whether the replica is still bootstrapping from its peers.
    pub(crate) fn is_joining(&self) -> bool {
        self.sink.get().is_some_and(|sink| sink.is_joining())
    }

    /// Returns whether the mesh thread has stopped running, in which case all peers' registers are out of date.
    pub(crate) fn is_stalled(&self) -> bool {
        self.index_age() > VIEW_AGE_MAX
    }

    /// Replaces or removes a register of this gateway.
    pub(crate) fn publish(&self, topic: Topic, value: Option<Arc<[u8]>>) {
        if self.registers.set(topic, value) {
            self.load_changed();
        }
    }

    /// Returns the time since the mesh thread last ran, or zero if no sink is connected.
    pub(crate) fn index_age(&self) -> Duration {
        self.sink
            .get()
            .map_or(Duration::ZERO, |sink| sink.idle_for())
    }

    /// Returns the workers that have a prefix of `chain` cached, each with the prefix length in blocks, longest first.
    /// Returns `None` if the view is stale.
    #[must_use]
    pub fn holders(
        &self,
        keyspace: &Arc<Keyspace>,
        chain: &[BlockHash],
    ) -> Option<Vec<(WorkerId, u32)>> {
        if self.is_stale() {
            return None;
        }

        let index = self.index_snapshot();
        let mut holders = Vec::new();
        for step in index.lookup(keyspace, chain).steps() {
            for id in step.iter().filter_map(|worker| index.id(worker)) {
                holders.push((id.clone(), step.depth));
            }
        }
        Some(holders)
    }

    /// Returns the records of all workers, including removed ones.
    #[must_use]
    pub fn records(&self) -> Vec<WorkerView> {
        self.index_snapshot().records().cloned().collect()
    }

    /// Returns whether the replica has reached its limit of workers, so that a new one would get no record.
    #[must_use]
    pub fn is_full(&self) -> bool {
        let index = self.index_snapshot();
        let records = index.records();
        let live = records.filter(|record| !record.incarnation.is_removed());
        live.count() >= crate::config::MESH_WORKERS_MAX
    }

    /// Returns the worker's incarnation in the replica, or [`Incarnation::unknown`] without a record.
    #[must_use]
    pub fn incarnation(&self, worker: &WorkerId) -> Incarnation {
        let incarnation = self.with_record(worker, |record| record.incarnation.clone());
        incarnation.unwrap_or_else(Incarnation::unknown)
    }

    /// Returns the worker's replicated drain state, or `None` if it is not being drained.
    #[must_use]
    pub fn drain(&self, worker: &WorkerId) -> Option<Drain> {
        self.with_record(worker, Drain::from_record)?
    }

    /// Starts, replaces or ends the worker's drain on all gateways. Returns `false` if the op was dropped.
    pub fn set_drain(&self, worker: &WorkerId, drain: Option<Drain>) -> bool {
        let labels = self.with_record(worker, |record| record.labels.clone());
        let mut labels = labels.unwrap_or_default();
        labels.retain(|label| Drain::from_label(label).is_none());
        labels.extend(drain.map(|drain| drain.label(DRAINED)));

        let worker = worker.clone();
        self.submit(Local::Labelled { worker, labels })
    }

    /// Returns the drains of the disabled workers, by the name that the operator used.
    #[must_use]
    pub fn disabled(&self) -> BTreeMap<String, Drain> {
        self.fleet.disabled()
    }

    /// Disables the worker `name` on all gateways, or enables it if `drain` is `None`. Returns `false` if the op was
    /// dropped.
    ///
    /// # Errors
    /// [`NameError`] if the name is too long.
    pub fn set_maintenance(&self, name: &str, drain: Option<Drain>) -> Result<bool, NameError> {
        Ok(self.submit(Local::Labelled {
            worker: maintenance_id(name)?,
            labels: Vec::from_iter(drain.map(|drain| drain.label(DISABLED))),
        }))
    }

    /// Tells the peers this gateway's settings, in a format that the caller defines.
    pub fn publish_settings(&self, settings: Arc<[u8]>) {
        self.publish(Topic::Settings, Some(settings));
    }

    /// Returns what the live peers have passed to [`Self::publish_settings`].
    #[must_use]
    pub fn peer_settings(&self) -> Vec<Arc<[u8]>> {
        let index = self.index_snapshot();
        let by_peer = index.registers(&Topic::Settings.name());
        by_peer
            .into_iter()
            .flat_map(BTreeMap::values)
            .cloned()
            .collect()
    }

    /// Returns a worker's replicated record, even if the worker has been removed.
    #[must_use]
    pub fn record(&self, worker: &WorkerId) -> Option<WorkerView> {
        self.with_record(worker, WorkerView::clone)
    }

    /// Calls `read` with a worker's record or tombstone, which avoids cloning the whole record.
    fn with_record<T>(&self, worker: &WorkerId, read: impl FnOnce(&WorkerView) -> T) -> Option<T> {
        let index = self.index_snapshot();
        let record = match self.fleet.find(worker) {
            Some(worker) => index.record(&worker),
            None => index.tombstone(worker),
        };
        record.map(read)
    }

    /// Returns the state of the worker's replicated feed, or `None` if its current incarnation has no KV events.
    #[must_use]
    pub fn feed(&self, worker: &WorkerId) -> Option<FeedView> {
        let index = self.index_snapshot();
        index.feed(self.fleet.find(worker)?.no()).cloned()
    }

    /// Returns the load that all connected gateways have at the worker.
    #[must_use]
    pub fn mesh_load(&self, worker: &Worker) -> Load {
        worker
            .local_load()
            .plus(self.index_snapshot().peer_load(worker.no()))
    }

    /// Returns how many requests and WebSocket sessions of all connected gateways would be interrupted if the worker
    /// stopped now.
    #[must_use]
    pub fn in_flight(&self, worker: &Worker) -> u32 {
        let requests = self.mesh_load(worker).requests;
        requests.saturating_add(self.websockets(worker))
    }

    /// Returns the WebSocket sessions of all connected gateways at the worker.
    pub(crate) fn websockets(&self, worker: &Worker) -> u32 {
        let index = self.index_snapshot();
        let own = *worker.load.websockets.lock();
        let Some(by_peer) = index.registers(&Topic::WebSockets(worker.id_hash()).name()) else {
            return own;
        };

        by_peer
            .values()
            .filter_map(|value| rmp_serde::from_slice(value).ok())
            .fold(own, u32::saturating_add)
    }

    /// Changes the number of this gateway's WebSocket sessions at the worker, and publishes it.
    pub(crate) fn add_websockets(&self, worker: &Worker, change: i32) {
        // Publishing under the lock keeps concurrent changes from leaving an outdated count in the register.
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
            if worker.is_remote() {
                self.submit(Local::Remote {
                    worker: worker.id().clone(),
                    is_remote: true,
                });
            }
        }
    }

    /// Submits an op to the mesh, such as an operator's command. Returns `false` if the op was dropped, because the
    /// mesh thread's queue is full or no sink is connected.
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

    /// Publishes that a worker has cached `chain`. The first `prompt_blocks` blocks count towards the hit rate
    /// statistics, which leaves out the generated output.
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

        let placement = Local::Placement {
            worker: worker.clone(),
            keyspace: Arc::clone(keyspace),
            incarnation: incarnation.clone(),
            chain,
            prompt_blocks,
        };
        if self.submit(placement) {
            self.placements.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Tells the mesh thread that this gateway's load, pending prompts or registers have changed.
    pub(crate) fn load_changed(&self) {
        if let Some(sink) = self.sink.get() {
            sink.load_changed();
        }
    }

    /// Runs slow work off the request thread if possible. See [`Sink::offload`].
    pub(crate) fn offload(&self, work: Box<dyn FnOnce() + Send>) {
        if let Some(sink) = self.sink.get() {
            sink.offload(work);
        }
    }
}
