//! [`Feed`]: passes the outputs of the node on to the index, the view and the counters.
//!
//! There is one feed for each mesh thread. The feed of a later thread replaces it. A new replica ID on the same thread keeps it.
//! Not here: the trait of the driver (`host`), the index.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use covey_crdt::change::Change;
use covey_crdt::id::{ReplicaId, WorkerId};
use covey_crdt::table::Table;
use covey_mesh::input::Load;
use covey_mesh::mesh_event::MeshEvent;
use covey_mesh::output::FeedCommand;

use super::clock::Clock;
use super::mesh_events::MeshEventCounters;
use super::subscriptions::Subscriptions;
use super::view::View;
use crate::fleet::Workers;
use crate::index::{Index, Writer};

/// State that a plugin shares with its feeds.
#[derive(Clone)]
pub(super) struct Parts {
    pub(super) workers: Arc<Workers>,
    pub(super) index: Arc<Index>,
    pub(super) view: Arc<View>,
    pub(super) mesh_events: Arc<MeshEventCounters>,
    pub(super) subscriptions: Arc<OnceLock<Arc<dyn Subscriptions>>>,
    pub(super) clock: Clock,
}

impl Parts {
    pub(super) fn new(clock: Clock) -> Self {
        let workers: Arc<Workers> = Arc::default();
        let index = Arc::new(Index::new(Arc::clone(&workers)));
        Self {
            workers,
            index,
            view: Arc::default(),
            mesh_events: Arc::default(),
            subscriptions: Arc::default(),
            clock,
        }
    }
}

/// The feed of one mesh thread.
pub struct Feed {
    writer: Writer,
    parts: Parts,
    /// Whether the replica became clean after the last version of the index.
    is_clean_unshown: bool,
    /// Queued tokens of other gateways by worker. Entries are never 0.
    queued: Table<WorkerId, BTreeMap<ReplicaId, u64>>,
}

impl Feed {
    pub(super) fn new(parts: &Parts, replica_id: ReplicaId) -> Self {
        let writer = parts.index.writer(replica_id);
        writer.if_current(|| parts.view.started());
        if let Some(subscriptions) = parts.subscriptions.get() {
            subscriptions.started(replica_id);
        }
        Self {
            writer,
            parts: parts.clone(),
            is_clean_unshown: false,
            queued: Table::default(),
        }
    }

    /// Applies a change of the replica.
    pub fn changed(&mut self, change: Change) {
        if let Some(subscriptions) = self.parts.subscriptions.get() {
            match &change {
                Change::Feed { worker, feed } => subscriptions.feed(worker, feed.as_deref()),
                Change::Worker(view) => subscriptions.record(view),
                Change::Run { .. }
                | Change::RunFreed { .. }
                | Change::Holder { .. }
                | Change::HolderFreed { .. }
                | Change::Reach { .. }
                | Change::Unused { .. }
                | Change::RunMerged { .. }
                | Change::WorkerFreed { .. } => {}
            }
        }
        self.writer.changed(change);
    }

    /// Sets the load of a gateway at a worker; `None` if the gateway is not live.
    pub fn load(&mut self, replica_id: ReplicaId, worker: &WorkerId, load: Option<Load>) {
        self.event_queue(replica_id, worker, load);
        self.writer
            .load(replica_id, worker, load.unwrap_or_default());
    }

    /// Records the progress of a worker when the queue of another gateway becomes shorter. If the gateway is not live, its
    /// requests were not computed.
    fn event_queue(&mut self, replica_id: ReplicaId, worker: &WorkerId, load: Option<Load>) {
        let (is_live, load) = (load.is_some(), load.unwrap_or_default());
        let replica_ids = self.queued.entry(worker.clone()).or_default();
        let was_empty = replica_ids.is_empty();
        let before = replica_ids
            .insert(replica_id, load.queued_tokens)
            .unwrap_or(0);
        if load.queued_tokens == 0 {
            replica_ids.remove(&replica_id);
        }
        if replica_ids.is_empty() {
            self.queued.remove(worker);
        }
        let Some(cell) = self.parts.workers.find(worker) else {
            return;
        };
        let now_us = self.parts.clock.now_us();
        if is_live && load.queued_tokens < before {
            cell.done(before - load.queued_tokens, now_us);
        } else if was_empty && load.queued_tokens > 0 && cell.load().queued_tokens == 0 {
            cell.began(now_us);
        }
    }

    /// Counts an observation of the node.
    pub fn record_event(&mut self, event: &MeshEvent) {
        self.parts.mesh_events.count(event);
        if let MeshEvent::Clock { state, .. } = event {
            self.writer.if_current(|| self.parts.view.set_clock(*state));
        }
        if matches!(event, MeshEvent::Clean) {
            self.is_clean_unshown = true;
        }
    }

    /// Passes a command to the component that reads engine events.
    pub fn command(&self, command: FeedCommand) {
        if let Some(subscriptions) = self.parts.subscriptions.get() {
            subscriptions.command(command);
        }
    }

    /// Sets the replica ID of the gateway after the node took a new one. The index is kept. If the node discarded its replica,
    /// the changes that empty the index follow.
    pub fn replica_id_changed(&mut self, replica_id: ReplicaId) {
        self.writer.set_replica_id(replica_id);
        if let Some(subscriptions) = self.parts.subscriptions.get() {
            subscriptions.replica_id_changed(replica_id);
        }
    }

    /// Publishes a new version of the index. If readers delay it, this returns the time after which it must be called
    /// again.
    pub fn publish(&mut self) -> Option<Duration> {
        let retry = self.writer.publish();
        if self.is_clean_unshown && retry.is_none() {
            self.is_clean_unshown = false;
            self.writer.if_current(|| self.parts.view.cleaned());
        }
        retry
    }

    /// Appends the load of this gateway at all workers.
    pub fn sample_load(&self, out: &mut Vec<(WorkerId, Load)>) {
        self.parts.workers.sample(out);
    }
}
