//! [`MeshHost`]: the mesh's side of the router. It applies the outputs of the node to the index, the view and the
//! workers.
//!
//! There is one host for each mesh thread. That of a later thread replaces it. A new replica ID on the same thread
//! keeps it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use covey_crdt::change::Change;
use covey_crdt::id::{ReplicaId, WorkerId};
use covey_crdt::table::Table;
use covey_mesh::host::Host;
use covey_mesh::input::{Load, PendingHashes, Register};
use covey_mesh::mesh_event::MeshEvent;
use covey_mesh::output::{FeedCommand, Output};

use super::events::MeshEventCounters;
use super::registers::{Registers, Topic};
use super::subscriptions::Subscriptions;
use super::view::View;
use crate::Router;
use crate::clock::{Clock, Now};
use crate::index::{Index, IndexWriter};
use crate::prediction::curves;
use crate::probes::Owners;
use crate::scoring::{AFTER_PLACEMENT_US, Prefixes};
use crate::tenants::Accounts;
use crate::workers::{Drain, Fleet, Role, Worker};

/// The host of one mesh node. It holds parts of the router and not the router, whose sink holds the mesh.
pub struct MeshHost {
    writer: IndexWriter,
    index: Arc<Index>,
    fleet: Arc<Fleet>,
    view: Arc<View>,
    prefixes: Arc<Prefixes>,
    registers: Arc<Registers>,
    accounts: Arc<Accounts>,
    owners: Arc<Owners>,
    events: Arc<MeshEventCounters>,
    subscriptions: Option<Arc<dyn Subscriptions>>,
    clock: Clock,
    /// Setting for the block size in tokens, with which that of events is compared.
    block_tokens: Option<u32>,
    /// Whether the replica became clean after the last version of the index.
    is_clean_unshown: bool,
    /// The workers whose record or load has changed since then, and whether a queue has.
    new_records: Vec<Arc<Worker>>,
    new_loads: Vec<Arc<Worker>>,
    has_new_queue: bool,
    /// The loads of other gateways that have queued tokens, by worker.
    queued: Table<WorkerId, BTreeMap<ReplicaId, Load>>,
}

impl MeshHost {
    pub(crate) fn new(
        router: &Router,
        replica_id: ReplicaId,
        subscriptions: Option<Arc<dyn Subscriptions>>,
    ) -> Self {
        let writer = router.link.index.writer(replica_id);
        writer.if_current(|| router.link.view.started());
        if let Some(subscriptions) = &subscriptions {
            subscriptions.started(replica_id);
        }
        router.link.registers.restart();
        router.accounts.forget_peers();
        router.owners.forget_peers();
        Self {
            writer,
            index: Arc::clone(&router.link.index),
            fleet: Arc::clone(&router.fleet),
            view: Arc::clone(&router.link.view),
            prefixes: Arc::clone(&router.prefixes),
            events: Arc::clone(&router.mesh_events),
            subscriptions,
            clock: router.clock.clone(),
            block_tokens: router.config.load().tokens.block_tokens,
            is_clean_unshown: false,
            new_records: Vec::new(),
            new_loads: Vec::new(),
            has_new_queue: false,
            registers: Arc::clone(&router.link.registers),
            accounts: Arc::clone(&router.accounts),
            owners: Arc::clone(&router.owners),
            queued: Table::default(),
        }
    }

    /// Applies a change of the replica.
    fn changed(&mut self, change: Change) {
        if let Change::Touched(touched) = &change {
            if touched.keyspace.is_kv_cache() {
                self.prefixes.record(touched, self.clock.now_us());
                if let Some(worker) = self.fleet.find(&touched.worker) {
                    self.prefixes.holders.record(
                        touched,
                        &worker,
                        &self.index.load(),
                        self.clock.now_us(),
                    );
                }
            }
            return curves::record(
                touched,
                &self.fleet.peek(),
                &self.index,
                self.clock.now_us(),
            );
        }
        if let Change::Ages { profile, .. } = &change {
            self.view
                .record_timestamp(profile.newest_ms, self.clock.now_us());
        }
        if let Change::Feed { worker, .. } = &change
            && let Some(worker) = self.fleet.find(worker)
        {
            worker.feed_lag.advanced(self.clock.now_us());
        }
        if let Change::Worker(record) = &change {
            self.view.record_drain(Drain::from_record(record));
        }
        if let Change::Worker(record) = &change
            && let Some(worker) = self.fleet.find(&record.worker)
        {
            // Other gateways announce the prompts of the old process for up to that time, plus their delay.
            let until_us = self.clock.now_us() + 3 * AFTER_PLACEMENT_US;
            worker.record_incarnation(&record.incarnation, until_us);
            self.new_records.push(worker);
        }
        match (&change, &self.subscriptions) {
            (Change::Feed { worker, feed }, Some(subscriptions)) => {
                self.fleet
                    .record_feed(worker, feed.as_deref(), self.block_tokens);
                subscriptions.feed(worker, feed.as_deref());
            }
            (Change::Worker(record), Some(subscriptions)) => subscriptions.record(record),
            _ => {}
        }
        self.writer.changed(change);
    }

    /// Sets the load of a gateway at a worker; `None` if the gateway is not live.
    pub(crate) fn load(&mut self, replica_id: ReplicaId, worker: &WorkerId, load: Option<Load>) {
        self.record_queue(replica_id, worker, load);
        self.writer
            .load(replica_id, worker, load.unwrap_or_default());
    }

    /// Records the progress of a worker when the queue of another gateway changes.
    fn record_queue(&mut self, replica_id: ReplicaId, id: &WorkerId, load: Option<Load>) {
        // If the gateway is not live, its requests were not computed.
        let (is_live, load) = (load.is_some(), load.unwrap_or_default());
        let by_gateway = self.queued.entry(id.clone()).or_default();
        let others_before = by_gateway
            .values()
            .copied()
            .fold(Load::default(), Load::plus);
        let old = by_gateway.insert(replica_id, load).unwrap_or_default();

        if load.queued_tokens == 0 {
            by_gateway.remove(&replica_id);
        }
        if by_gateway.is_empty() {
            self.queued.remove(id);
        }
        let Some(worker) = self.fleet.find(id) else {
            return;
        };
        if worker.is_first_owner() {
            self.new_loads.push(Arc::clone(&worker));
        }
        let (progress, now_us) = (&worker.load.progress, self.clock.now_us());
        let (prefill_rate, computed) = (
            worker.prefill_rate(),
            old.streaming_tokens()
                .saturating_sub(load.streaming_tokens()),
        );
        let removed = computed
            + old
                .non_streaming_tokens
                .saturating_sub(load.non_streaming_tokens);
        if is_live && removed > 0 {
            // At a first token, the request goes on. Otherwise, it was aborted, or it has also decoded.
            if computed > 0 && (load.requests >= old.requests || worker.role() == Role::Prefill) {
                progress.done(computed, &prefill_rate, now_us);
            } else {
                progress.ended(removed, &prefill_rate, now_us);
            }
            worker.feed_lag.computed(removed, now_us);
        }
        let non_streaming_tokens = load
            .non_streaming_tokens
            .saturating_sub(old.non_streaming_tokens);
        let queued_tokens = load
            .streaming_tokens()
            .saturating_sub(old.streaming_tokens())
            + non_streaming_tokens;
        if queued_tokens > 0 {
            let added = Load {
                queued_tokens,
                non_streaming_tokens,
                ..Load::default()
            };
            progress.added(
                others_before.plus(worker.local_load()),
                added,
                &prefill_rate,
                now_us,
            );
        }
    }

    /// Passes a register of another gateway to the part that reads its topic.
    fn register(&mut self, peer: ReplicaId, register: Register) {
        let (topic, value) = (Topic::parse(&register.name), &register.value);
        match topic.filter(|_| self.writer.if_current(|| ())) {
            // It is in the index, so that an offer sees a queue and the load of the same moment.
            Some(Topic::Queue(_)) => {
                self.writer.register(peer, register);
                self.has_new_queue = true;
            }
            Some(Topic::Account(id)) => {
                self.accounts
                    .receive(id, peer, value, Now::from_clock(&self.clock));
                if value.is_empty() {
                    self.fleet.tick_wanted.raise();
                }
            }
            Some(Topic::Probe(id)) => self.owners.receive_probe_results(id, peer, value),
            Some(Topic::Description(id)) => self.owners.receive_description(id, peer, value),
            Some(Topic::WebSockets(_)) => self.writer.register(peer, register),
            Some(Topic::Stalled) => {
                self.registers.set_stalled(peer, !value.is_empty());
                self.owners.notify_all();
            }
            None => {}
        }
    }

    /// Wakes the tasks that have to look at the new version of the index.
    fn notify(&mut self) {
        self.new_records
            .drain(..)
            .for_each(|worker| worker.probing_changed.raise());
        for worker in self.new_loads.drain(..) {
            let load = worker
                .local_load()
                .plus(self.index.load().peer_load(worker.no()));
            worker.record_load(load, self.clock.now_us());
        }
        if std::mem::take(&mut self.has_new_queue) {
            self.fleet.tick_wanted.raise();
        }
    }

    /// Counts an event of the node.
    pub(crate) fn record_event(&mut self, event: &MeshEvent) {
        self.events.count(event);
        if let MeshEvent::Clock { state, .. } = event {
            self.writer.if_current(|| self.view.set_clock(*state));
        }
        if matches!(event, MeshEvent::Clean) {
            self.is_clean_unshown = true;
        }
    }

    /// Passes a command to the subscribers of KV events.
    pub(crate) fn command(&self, command: FeedCommand) {
        if let Some(subscriptions) = &self.subscriptions {
            subscriptions.command(command);
        }
    }
}

impl Host for MeshHost {
    fn on(&mut self, output: Output) {
        match output {
            Output::Changed(change) => self.changed(change),
            Output::Load {
                replica_id,
                worker,
                load,
            } => self.load(replica_id, &worker, load),
            Output::Pending {
                replica_id,
                worker,
                hashes,
            } => self.writer.pending(replica_id, &worker, hashes),
            Output::Register {
                replica_id,
                register,
            } => self.register(replica_id, register),
            Output::MeshEvent(event) => self.record_event(&event),
            Output::Feed(command) => self.command(command),
            Output::Send { .. } | Output::Close { .. } | Output::NewReplicaId { .. } => {}
        }
    }

    /// Sets the replica ID after the node took a new one. The index is kept. If the node discarded its replica, the
    /// changes that empty the index follow.
    fn replica_id_changed(&mut self, replica_id: ReplicaId) {
        self.writer.set_replica_id(replica_id);
        self.view.forget_timestamps();
        if let Some(subscriptions) = &self.subscriptions {
            subscriptions.replica_id_changed(replica_id);
        }
    }

    /// Publishes a new version of the index. If readers delay it, this returns the time after which it must be called
    /// again.
    fn publish(&mut self) -> Option<Duration> {
        let retry = self.writer.publish();
        if self.is_clean_unshown && retry.is_none() {
            self.is_clean_unshown = false;
            self.writer.if_current(|| self.view.cleaned());
        }
        if retry.is_none() {
            self.notify();
        }
        retry
    }

    /// Returns the pending prompts of this gateway at all workers that have any.
    fn sample_pending(&self) -> Vec<(WorkerId, PendingHashes)> {
        let sets = self.fleet.active().into_iter().filter_map(|worker| {
            let hashes = worker.load.pending()?;
            Some((worker.id().clone(), hashes))
        });
        sets.collect()
    }

    fn sample_registers(&self) -> Vec<Register> {
        if self.owners.is_stalled(self.clock.now_us()) {
            self.registers.set(Topic::Stalled, Some([1].into()));
        }
        let mut changed = Vec::new();
        self.writer
            .if_current(|| changed = self.registers.take_changes());
        changed
    }

    fn sample_load(&self, out: &mut Vec<(WorkerId, Load)>) {
        out.extend(
            self.fleet
                .active()
                .iter()
                .map(|worker| (worker.id().clone(), worker.local_load())),
        );
    }
}
