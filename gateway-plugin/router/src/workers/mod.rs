//! The [`Fleet`]: a gateway's workers, and the pools that they form.
//!
//! - A [`Worker`] is one engine rank. Its [`WorkerSpec`](crate::WorkerSpec) comes from the settings, and its [`Description`] from probes.
//!   A worker is *listed* if it is in this gateway's configuration. Other workers are known only through the mesh.
//!   A worker is *remote* if it is in another zone than this gateway, and otherwise *local*.
//! - A [`Pool`] consists of the workers that serve one base model. [`Models`] maps the model, alias or adapter name in
//!   a request to its pool.
//! - `eligibility` decides whether a worker can get a request. It considers active health checks ([`Health`]), the
//!   circuit breaker (`breaker`, `outliers`) and an operator's [`Drain`].
//! - `probing` holds each worker's probe schedule and results, and `retry_budget` limits a pool's retries.
//!
//! Requests read an immutable [`FleetSnapshot`] without locking, and changes publish a modified copy. A [`WorkerNo`] is
//! reused once nothing refers to its worker, which keeps tables and bitsets small (I9).

mod breaker;
mod description;
mod drain;
mod eligibility;
mod health;
mod learned;
mod maintenance;
mod models;
mod outliers;
mod pool;
pub(crate) mod probing;
mod retry_budget;
mod snapshot;
mod worker;
mod zone;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use arc_swap::{ArcSwap, Guard};
use covey_crdt::change::FeedView;
use covey_crdt::id::{Incarnation, WorkerId};
use covey_crdt::keyspace::{Keyspace, Unit};
use covey_crdt::table::Table;
use parking_lot::Mutex;
use tracing::{info, warn};

pub(crate) use self::breaker::{Alternatives, Sample, Scope};
pub use self::description::Description;
pub use self::drain::{DRAINED, Drain};
pub use self::eligibility::Ineligible;
pub(crate) use self::eligibility::{Needs, Tolerance, eligibility};
pub(crate) use self::health::Transition;
pub use self::health::{Check, Health};
use self::maintenance::Maintenance;
pub(crate) use self::models::WorkerList;
pub use self::models::{Model, Models};
pub(crate) use self::outliers::Outliers;
pub use self::pool::Pool;
pub use self::snapshot::FleetSnapshot;
pub use self::worker::{Worker, WorkerNo};
pub(crate) use self::zone::ZoneId;
use crate::clock::Instant;
use crate::config::Config;
pub use crate::engine::ModelCard;
use crate::engine::Report;
use crate::prediction::Mismatch;
use crate::signal::Signal;

/// The workers that this gateway lists, and those that it knows from the mesh.
#[derive(Debug, Default)]
pub struct Fleet {
    current: ArcSwap<FleetSnapshot>,
    /// All known workers. This lock also serializes updates of `current`.
    by_id: Mutex<Table<WorkerId, Arc<Worker>>>,
    /// Written only under the lock of `by_id`, so that no new worker misses a change.
    maintenance: Mutex<Maintenance>,
    /// The base models that each worker served before this gateway started, by worker ID.
    pub(crate) earlier_models: OnceLock<BTreeMap<String, BTreeSet<String>>>,
    /// Whether a worker has changed since the pools were built.
    is_outdated: AtomicBool,
    /// The workers that have changed since the pools were built.
    changed: Mutex<BTreeSet<WorkerNo>>,
    /// The workers at which this gateway may have load or pending prompts. The mesh samples only these.
    active: Mutex<BTreeMap<WorkerNo, Arc<Worker>>>,
    /// Wakes an idle router for an early tick.
    pub(crate) tick_wanted: Signal,
}

impl Fleet {
    /// Returns the current workers and pools.
    #[must_use]
    pub fn snapshot(&self) -> Arc<FleetSnapshot> {
        self.current.load_full()
    }

    /// Like [`Self::snapshot`], but avoids updating the reference count. Hold the guard only briefly.
    pub(crate) fn peek(&self) -> Guard<Arc<FleetSnapshot>> {
        self.current.load()
    }

    /// Returns a known worker, even if only other gateways list it.
    #[must_use]
    pub fn find(&self, id: &WorkerId) -> Option<Arc<Worker>> {
        self.by_id.lock().get(id).cloned()
    }

    /// Returns the worker with this ID, and creates it if it is unknown.
    #[must_use]
    pub fn intern(&self, id: &WorkerId) -> Arc<Worker> {
        let mut by_id = self.by_id.lock();
        if let Some(worker) = by_id.get(id) {
            return Arc::clone(worker);
        }

        let mut fleet = self.copy_without_unused(&mut by_id);
        let worker = self.insert(&mut fleet, id);
        by_id.insert(id.clone(), Arc::clone(&worker));
        self.current.store(Arc::new(fleet));
        worker
    }

    fn insert(&self, fleet: &mut FleetSnapshot, id: &WorkerId) -> Arc<Worker> {
        let worker = fleet.insert(id);
        worker.set_maintenance(self.maintenance.lock().drain_of(id));
        worker
    }

    /// Disables the workers with this name, or enables them if `drain` is `None`.
    pub(crate) fn set_maintenance(&self, name: &str, drain: Option<Drain>) {
        let by_id = self.by_id.lock();
        let mut maintenance = self.maintenance.lock();
        maintenance.set(name, drain);

        let workers = by_id.values();
        for worker in workers.filter(|worker| name.starts_with(worker.id().name())) {
            worker.set_maintenance(maintenance.drain_of(worker.id()));
        }
    }

    /// Returns the models that a worker served before this gateway started, unless its current ones are known.
    pub(crate) fn earlier_models_of(&self, worker: &Worker) -> Option<&BTreeSet<String>> {
        if worker.description().has_known_models() {
            return None;
        }
        self.earlier_models.get()?.get(&worker.id().to_string())
    }

    /// Returns the drains of the disabled workers, by name.
    pub(crate) fn disabled(&self) -> BTreeMap<String, Drain> {
        self.maintenance.lock().0.clone()
    }

    /// Adds a worker to [`Self::active`]. Must be called after its load has increased.
    pub(crate) fn activate(&self, worker: &Arc<Worker>) {
        self.active
            .lock()
            .entry(worker.no())
            .or_insert_with(|| Arc::clone(worker));
    }

    /// Returns the workers at which this gateway has load or pending prompts.
    pub(crate) fn active(&self) -> Vec<Arc<Worker>> {
        let mut active = self.active.lock();
        active.retain(|_, worker| {
            worker.local_load().requests > 0 || !worker.load.announced.lock().is_empty()
        });
        active.values().cloned().collect()
    }

    /// Replaces the listed workers, and builds the pools. Workers that stay keep their state.
    pub(crate) fn configure(&self, config: &Config) {
        let mut by_id = self.by_id.lock();
        let mut fleet = self.copy_without_unused(&mut by_id);

        let mut listed = Vec::with_capacity(config.workers.len());
        for spec in &config.workers {
            let worker = by_id
                .entry(spec.id.clone())
                .or_insert_with(|| self.insert(&mut fleet, &spec.id));
            worker.configure(spec, fleet.is_listed(worker.no()), config);
            listed.push(worker.no());
        }

        fleet.set_listed(listed);
        self.publish(fleet, |fleet, _| fleet.build_pools(config));
    }

    /// Rebuilds the pools if any worker has changed, and returns whether it did. Changes are batched in this way
    /// because thousands of workers may describe themselves at startup.
    pub(crate) fn refresh(&self, config: &Config) -> bool {
        if !self.is_outdated() {
            return false;
        }

        let _update_guard = self.by_id.lock();
        let fleet = FleetSnapshot::clone(&self.current.load());
        self.publish(fleet, |fleet, changed| fleet.update_pools(changed, config));
        true
    }

    /// Returns whether a worker has changed since the last rebuild of the pools began.
    pub(crate) fn is_outdated(&self) -> bool {
        self.is_outdated.load(Ordering::SeqCst)
    }

    /// Returns whether the published pools reflect everything that the workers have reported so far.
    pub(crate) fn is_current(&self) -> bool {
        // The flag is cleared before the pools are built, and the lock is held until they are published.
        !self.is_outdated() && !self.by_id.is_locked()
    }

    /// Stores a worker's description, and returns whether it has changed.
    pub(crate) fn record_description(&self, worker: &Worker, description: Description) -> bool {
        let has_changed = worker.record_description(description);
        if has_changed {
            self.mark_changed(worker);
        }
        has_changed
    }

    /// Stores a worker's metrics. See [`Worker::record_report`] for the arguments.
    pub(crate) fn record_report(
        &self,
        worker: &Worker,
        report: &Report,
        in_mesh: Option<&Incarnation>,
        now: Instant,
    ) {
        let has_new_block_size = worker.record_report(report, in_mesh, now);
        if has_new_block_size {
            self.mark_changed(worker);
        }
    }

    /// Learns a worker's block size from its replicated feed, or forgets it if `feed` is `None`. `setting` is the
    /// configured block size.
    pub(crate) fn record_feed(&self, id: &WorkerId, feed: Option<&FeedView>, setting: Option<u32>) {
        let keyspace = feed
            .and_then(|feed| feed.keyspace.as_ref())
            .filter(|keyspace| keyspace.unit == Unit::Tokens);

        // A feed without blocks says nothing about their size.
        if feed.is_some() && keyspace.is_none() {
            return;
        }
        let Some(worker) = self.find(id) else {
            return;
        };

        let block_tokens = keyspace.map(|keyspace| keyspace.block_units);
        let has_changed = worker.record_event_block_tokens(block_tokens);
        if !has_changed {
            return;
        }

        self.mark_changed(&worker);
        if let Some(keyspace) = keyspace {
            self.log_block_size(&worker, keyspace, setting);
        }
    }

    /// Logs a newly learned block size, with a warning if it conflicts with the rest of the pool or with the
    /// setting.
    fn log_block_size(&self, worker: &Worker, keyspace: &Keyspace, setting: Option<u32>) {
        let id = worker.id();
        let model = &keyspace.model;
        let block_tokens = keyspace.block_units;
        let mismatch = Mismatch::BlockSize.name();

        let fleet = self.peek();
        let pool_workers = fleet.pool_of(worker).map_or(&[][..], |pool| pool.workers());
        let conflicting_size = fleet
            .resolve(pool_workers)
            .filter_map(|other| other.event_block_tokens())
            .find(|size| *size != block_tokens);

        if let Some(others) = conflicting_size {
            warn!(
                %model, worker = %id, block_tokens, others, mismatch,
                "the workers of the model have different block sizes: lookups find only blocks of the most common one"
            );
        } else if let Some(setting) = setting
            && setting != block_tokens
        {
            warn!(
                %model, worker = %id, block_tokens, setting, mismatch,
                "the KV events have another block size than the setting tokens.block_tokens: theirs is used"
            );
        } else {
            info!(%model, worker = %id, block_tokens, "block size learned from events");
        }
    }

    /// Schedules the worker's pool to be rebuilt by the next [`Self::refresh`].
    fn mark_changed(&self, worker: &Worker) {
        self.changed.lock().insert(worker.no());
        self.is_outdated.store(true, Ordering::SeqCst);
        self.tick_wanted.raise();
    }

    /// Calls `build` with the changed workers to update the pools in `fleet`, and makes the result the current
    /// snapshot. The caller must hold the `by_id` lock.
    fn publish(
        &self,
        mut fleet: FleetSnapshot,
        build: impl FnOnce(&mut FleetSnapshot, &BTreeSet<WorkerNo>),
    ) {
        // Clear the flag before reading the workers, so that a concurrent change triggers another rebuild.
        self.is_outdated.store(false, Ordering::SeqCst);
        let changed = std::mem::take(&mut *self.changed.lock());
        build(&mut fleet, &changed);
        self.current.store(Arc::new(fleet));
    }

    /// Copies the current snapshot without the unlisted workers that nothing refers to, which frees their numbers.
    fn copy_without_unused(&self, by_id: &mut Table<WorkerId, Arc<Worker>>) -> FleetSnapshot {
        /// The references that every worker has: from `by_id`, the current snapshot, and the copy.
        const OWNERS: usize = 3;

        let mut fleet = FleetSnapshot::clone(&self.current.load());
        fleet.retain_unlisted(|worker| {
            let is_in_use = Arc::strong_count(worker) > OWNERS;
            if is_in_use {
                return true;
            }
            by_id.remove(worker.id()).is_none()
        });
        fleet
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::WorkerSpec;

    fn id(name: &str) -> WorkerId {
        WorkerId::new(name, 0).expect("a name")
    }

    #[test]
    fn numbers_of_workers_in_use_are_not_reused() {
        let fleet = Fleet::default();
        fleet.configure(&Config::new(vec![WorkerSpec::new(id("a"))]));
        let b = fleet.intern(&id("b"));
        assert_eq!(
            (fleet.intern(&id("a")).no(), b.no()),
            (WorkerNo(0), WorkerNo(1))
        );
        assert_eq!(
            fleet.intern(&id("c")).no(),
            WorkerNo(2),
            "b is in use, c is new"
        );
        assert_eq!(fleet.intern(&id("d")).no(), WorkerNo(2), "c is not in use");
        assert!(fleet.snapshot().is_listed(WorkerNo(0)) && !fleet.snapshot().is_listed(b.no()));

        drop(b);
        fleet.configure(&Config::new(Vec::new()));
        assert_eq!(fleet.intern(&id("e")).no(), WorkerNo(0));
        assert!(fleet.find(&id("b")).is_none());
    }
}
