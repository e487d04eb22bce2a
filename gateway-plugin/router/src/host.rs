//! [`MeshHost`] runs on the mesh thread. It applies the node's outputs to the index, the view and the workers, and
//! supplies the node with this gateway's load and registers.
//!
//! A restarted mesh thread gets a new host, which supersedes the old one. A node that only takes a new replica ID keeps
//! its host.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use covey_crdt::change::{AppliedPlacement, Change, FeedView, WorkerView};
use covey_crdt::id::{ReplicaId, WorkerId};
use covey_crdt::table::Table;
use covey_crdt::worker::maintained_worker;
use covey_mesh::host::Host;
use covey_mesh::input::{Load, PendingHashes, Register};
use covey_mesh::mesh_event::MeshEvent;
use covey_mesh::output::{FeedCommand, Output};
use parking_lot::Mutex;

use crate::accuracy::curves;
use crate::clock::{Clock, Instant};
use crate::config::Role;
use crate::index::{Index, IndexWriter};
use crate::mesh::{MeshEventCounts, Subscriptions, View};
use crate::probes::Owners;
use crate::registers::{Registers, Topic};
use crate::scheduler::{self, Environment};
use crate::scoring::{AFTER_PLACEMENT, PendingPrompts, Prefixes};
use crate::tenants::Accounts;
use crate::workers::{Drain, Fleet, Worker};

/// How long peers may take to withdraw their pending prompts after a cache reset: one tick, plus propagation delay.
const WITHDRAWAL_DELAY: Duration = Duration::from_millis(100);

/// The host of one mesh node.
///
/// The host shares individual parts of the router. Holding the whole link would create a reference cycle, because the
/// link's sink owns the mesh.
pub struct MeshHost {
    writer: IndexWriter,
    index: Arc<Index>,
    fleet: Arc<Fleet>,
    view: Arc<View>,
    prefixes: Arc<Prefixes>,
    pending: Arc<PendingPrompts>,
    registers: Arc<Registers>,
    accounts: Arc<Accounts>,
    owners: Arc<Owners>,
    events: Arc<Mutex<MeshEventCounts>>,
    subscriptions: Option<Arc<dyn Subscriptions>>,
    clock: Clock,
    /// The configured block size, which is compared with the block size in KV events.
    block_tokens: Option<u32>,
    /// Whether the replica has become clean, but the published index does not reflect that yet.
    is_clean_unpublished: bool,
    /// The workers whose record has changed since the index was last published.
    new_records: Vec<Arc<Worker>>,
    /// The workers whose load has changed since the index was last published, if this gateway is their first owner.
    new_loads: Vec<Arc<Worker>>,
    /// Whether a peer's queue head has changed since the index was last published.
    has_new_queue: bool,
    /// For each worker, the last load of every peer that has tokens queued there.
    queued: Table<WorkerId, BTreeMap<ReplicaId, Load>>,
}

impl MeshHost {
    /// Creates the host for a node that starts with an empty replica and no peers.
    pub(crate) fn new(
        environment: &Environment,
        owners: &Arc<Owners>,
        events: &Arc<Mutex<MeshEventCounts>>,
        replica_id: ReplicaId,
        subscriptions: Option<Arc<dyn Subscriptions>>,
    ) -> Self {
        let Environment {
            link,
            accounts,
            scorer,
            ..
        } = environment;

        let writer = link.index.writer(replica_id);
        writer.if_current(|| link.view.started());
        if let Some(subscriptions) = &subscriptions {
            subscriptions.started(replica_id);
        }
        link.registers.restart();
        accounts.start_mesh(replica_id);
        owners.forget_peers();

        Self {
            writer,
            index: Arc::clone(&link.index),
            fleet: Arc::clone(&environment.fleet),
            view: Arc::clone(&link.view),
            prefixes: Arc::clone(&scorer.prefixes),
            pending: Arc::clone(&scorer.pending),
            events: Arc::clone(events),
            subscriptions,
            clock: environment.clock.clone(),
            block_tokens: environment.config.load().tokens.block_tokens,
            is_clean_unpublished: false,
            new_records: Vec::new(),
            new_loads: Vec::new(),
            has_new_queue: false,
            registers: Arc::clone(&link.registers),
            accounts: Arc::clone(accounts),
            owners: Arc::clone(owners),
            queued: Table::default(),
        }
    }

    /// Applies a change in the replica to the index, and to the other state that is derived from the replica.
    fn changed(&mut self, change: Change) {
        if let Change::Placement(placement) = &change {
            // This change only feeds statistics. The index learns about the blocks from separate changes.
            self.record_placement(placement);
            return;
        }

        if let Change::Worker(record) = &change
            && let Some(name) = maintained_worker(&record.worker)
        {
            return self.maintenance_changed(name, record);
        }

        if let Change::Feed { worker, feed } = &change {
            self.feed_changed(worker, feed.as_deref());
        } else if let Change::Worker(record) = &change {
            self.worker_changed(record);
        } else if let Change::Expired { worker, age_ms } = &change {
            self.placements_expired(worker, Duration::from_millis(*age_ms));
        }

        self.writer.changed(change);
    }

    /// Adds a placement from any gateway to the prefix history, its worker's KV controller and its pool's cache curve.
    fn record_placement(&self, placement: &AppliedPlacement) {
        let now = self.clock.now();
        if placement.keyspace.is_kv_cache() {
            let history = self.prefixes.record(placement, now);
            if let Some(worker) = self.fleet.find(&placement.worker) {
                let holders = &self.prefixes.holders;
                scheduler::metrics::count_placement(
                    &self.fleet.peek(),
                    &worker,
                    placement,
                    history,
                    holders,
                );
                holders.record(placement, &worker, &self.index.load(), now);
            }
        }

        curves::record(placement, &self.fleet.peek(), &self.index, now);
    }

    /// Withdraws the pending prompts that a worker has already computed, if it lost even its newest placements. That
    /// happens on a cache reset, whichever gateway observed it.
    fn placements_expired(&self, id: &WorkerId, age: Duration) {
        if age >= AFTER_PLACEMENT {
            return;
        }
        let Some(worker) = self.fleet.find(id) else {
            return;
        };

        let now = self.clock.now();
        worker.record_lost_cache(now + WITHDRAWAL_DELAY);
        self.pending.lock().end_early(worker.no(), now);
        // The tick removes the prompts and tells the peers.
        self.fleet.tick_wanted.raise();
    }

    /// Handles a change in a worker's replicated feed of KV events.
    fn feed_changed(&self, id: &WorkerId, feed: Option<&FeedView>) {
        if let Some(worker) = self.fleet.find(id) {
            worker.feed_lag.advanced(self.clock.now());
        }

        if let Some(subscriptions) = &self.subscriptions {
            self.fleet.record_feed(id, feed, self.block_tokens);
            subscriptions.feed(id, feed);
        }
    }

    /// Handles a change in the maintenance record of the worker `name`. The record's removal enables nothing (I25).
    fn maintenance_changed(&self, name: &str, record: &WorkerView) {
        if !record.incarnation.is_removed() {
            let drain = Drain::from_maintenance(record);
            self.view.record_drain(drain);
            self.fleet.set_maintenance(name, drain);
        }
    }

    /// Handles a change in a worker's replicated record, such as a restart or a drain.
    fn worker_changed(&mut self, record: &WorkerView) {
        self.view.record_drain(Drain::from_record(record));

        // A record can arrive before its worker is listed. The worker needs it to recognize the next incarnation.
        let worker = if record.incarnation.is_removed() {
            self.fleet.find(&record.worker)
        } else {
            Some(self.fleet.intern(&record.worker))
        };
        if let Some(worker) = worker {
            // After a restart, peers keep announcing the old process's pending prompts for `AFTER_PLACEMENT`. The
            // factor allows for propagation delay.
            let until = self.clock.now() + 3 * AFTER_PLACEMENT;
            worker.record_incarnation(&record.incarnation, until);
            self.new_records.push(worker);
        }

        if let Some(subscriptions) = &self.subscriptions {
            subscriptions.record(record);
        }
    }

    /// Sets a peer's load at a worker. `None` means that the peer is no longer live.
    pub(crate) fn load(&mut self, replica_id: ReplicaId, worker: &WorkerId, load: Option<Load>) {
        self.record_queue(replica_id, worker, load);
        self.writer
            .load(replica_id, worker, load.unwrap_or_default());
    }

    /// Infers a worker's prefill progress from the change in the tokens that a peer has queued there.
    fn record_queue(&mut self, replica_id: ReplicaId, id: &WorkerId, load: Option<Load>) {
        let is_live = load.is_some();
        let load = load.unwrap_or_default();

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

        // The load of a lost peer disappears without the worker having computed anything.
        let now = self.clock.now();
        if is_live {
            record_dequeued_tokens(&worker, old, load, now);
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
            worker.load.progress.added(
                others_before.plus(worker.local_load()),
                added,
                &worker.prefill_rate(),
                now,
            );
        }
    }

    /// Passes a peer's register to the component that reads its topic. An empty value withdraws the register.
    fn register(&mut self, peer: ReplicaId, register: Register) {
        // A superseded host must not overwrite the state of its successor.
        let is_current = self.writer.if_current(|| ());
        if !is_current {
            return;
        }

        let value = &register.value;
        match Topic::parse(&register.name) {
            // Queue heads go into the index, so that the scheduler sees a peer's queue and load from the same moment.
            Some(Topic::Queue(_)) => {
                self.writer.register(peer, register);
                self.has_new_queue = true;
            }
            Some(Topic::Account(id)) => {
                self.accounts
                    .receive_usage(id, peer, value, self.clock.now());
                if value.is_empty() {
                    self.fleet.tick_wanted.raise();
                }
            }
            Some(Topic::RelayedUsage(id)) => {
                self.accounts
                    .receive_relays(id, peer, value, self.clock.now());
            }
            Some(Topic::UsageRequest) => self.accounts.receive_request(value),
            Some(Topic::Probe(id)) => self.owners.receive_probe_results(id, peer, value),
            Some(Topic::Description(id)) => self.owners.receive_description(id, peer, value),
            Some(Topic::WebSockets(_) | Topic::Settings) => self.writer.register(peer, register),
            Some(Topic::Stalled) => {
                self.registers.set_stalled(peer, !value.is_empty());
                self.owners.notify_all();
            }
            None => {}
        }
    }

    /// Wakes the tasks that have to look at the new version of the index.
    fn notify(&mut self) {
        for worker in self.new_records.drain(..) {
            // After `covey workers forget`, the next scrape supplies the cache size.
            let index = self.index.load();
            if index.worker(worker.no()).is_some_and(|record| {
                record.incarnation.counter > 1 && record.capacity_tokens.is_none()
            }) {
                worker.request_report();
            }
            worker.probing_changed.raise();
        }

        for worker in self.new_loads.drain(..) {
            let load = worker
                .local_load()
                .plus(self.index.load().peer_load(worker.no()));
            worker.record_load(load, self.clock.now());
        }

        if std::mem::take(&mut self.has_new_queue) {
            self.fleet.tick_wanted.raise();
        }
    }

    /// Counts a mesh event, and tracks those that affect the view.
    pub(crate) fn record_event(&mut self, event: &MeshEvent) {
        self.events.lock().count(event);

        // A partial copy may stay partial for as long as a partition lasts, and is better than no coverage.
        if matches!(
            event,
            MeshEvent::Clean | MeshEvent::Joined { is_partial: true }
        ) {
            self.is_clean_unpublished = true;
        }
    }

    /// Passes a command to the subscribers of KV events.
    pub(crate) fn command(&self, command: FeedCommand) {
        if let Some(subscriptions) = &self.subscriptions {
            subscriptions.command(command);
        }
    }

    /// Returns the load to publish for a worker. Requests that hang on the way to an unreachable worker are left out,
    /// or they would take its slots from the gateways that can reach it (I19).
    fn announced_load(&self, worker: &Worker) -> Load {
        const SILENCE_MIN: Duration = Duration::from_secs(2);

        let health = worker.health();
        if !health.is_down() || self.clock.since(health.last_seen()) < SILENCE_MIN {
            return worker.local_load();
        }

        // A draining engine can fail its health checks on purpose, and the drain waits for its requests.
        let index = self.index.load();
        let is_draining =
            worker.is_drained() || worker.operator_drain(index.record(worker)).is_some();
        if is_draining {
            worker.local_load()
        } else {
            Load::default()
        }
    }
}

/// Records the tokens that left a worker's prefill queue when a peer's load changed from `old` to `new`.
fn record_dequeued_tokens(worker: &Worker, old: Load, new: Load, now: Instant) {
    let streaming_tokens = old
        .streaming_tokens()
        .saturating_sub(new.streaming_tokens());
    let non_streaming_tokens = old
        .non_streaming_tokens
        .saturating_sub(new.non_streaming_tokens);
    let tokens = streaming_tokens + non_streaming_tokens;
    if tokens == 0 {
        return;
    }

    // Only a first token marks the end of a prefill, and the request then keeps running, except on a prefill worker. A
    // request that has ended was either aborted or has also spent time decoding.
    let is_first_token =
        streaming_tokens > 0 && (new.requests >= old.requests || worker.role() == Role::Prefill);
    let progress = &worker.load.progress;
    if is_first_token {
        progress.done(streaming_tokens, &worker.prefill_rate(), now);
    } else {
        progress.ended(tokens, &worker.prefill_rate(), now);
    }

    worker.feed_lag.computed(tokens, now);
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
            Output::Time(time) => _ = self.writer.if_current(|| self.clock.set_mesh_time(time)),
            Output::MeshEvent(event) => self.record_event(&event),
            Output::Feed(command) => self.command(command),
            Output::Send { .. } | Output::Close { .. } | Output::NewReplicaId { .. } => {}
        }
    }

    /// Sets the replica ID after the node took a new one. The index is kept. If the node discarded its replica, the
    /// changes that empty the index follow.
    fn replica_id_changed(&mut self, replica_id: ReplicaId) {
        self.writer.set_replica_id(replica_id);
        if let Some(subscriptions) = &self.subscriptions {
            subscriptions.replica_id_changed(replica_id);
        }
    }

    /// Publishes a new version of the index. If readers prevent that, returns how long to wait before trying again.
    fn publish(&mut self) -> Option<Duration> {
        if let Some(retry_after) = self.writer.publish() {
            return Some(retry_after);
        }

        if std::mem::take(&mut self.is_clean_unpublished) {
            self.writer.if_current(|| self.view.cleaned());
        }
        self.notify();
        None
    }

    /// Returns the pending prompts of this gateway at all workers that have any.
    fn sample_pending(&self) -> Vec<(WorkerId, PendingHashes)> {
        self.fleet
            .active()
            .into_iter()
            .filter_map(|worker| {
                let hashes = worker.load.announced.lock().snapshot()?;
                Some((worker.id().clone(), hashes))
            })
            .collect()
    }

    /// Returns this gateway's registers that have changed since the last call.
    fn sample_registers(&self) -> Vec<Register> {
        self.accounts.publish(self.clock.now());
        if self.owners.is_stalled(self.clock.now()) {
            self.registers.set(Topic::Stalled, Some([1].into()));
        }

        let mut changed = Vec::new();
        self.writer
            .if_current(|| changed = self.registers.take_changes());
        changed
    }

    /// Appends this gateway's load at each active worker to `out`.
    fn sample_load(&self, out: &mut Vec<(WorkerId, Load)>) {
        out.extend(
            self.fleet
                .active()
                .iter()
                .map(|worker| (worker.id().clone(), self.announced_load(worker))),
        );
    }
}
