//! [`Fleet`]: the workers of a gateway, and the pools that they form.
//!
//! | question | module |
//! |---|---|
//! | Which workers serve a model name? | `models` |
//! | What do the workers of a model share? | `pool`, `queue`, `retry_budget` |
//! | Can a worker get this request? | `eligibility` |
//! | What does a worker serve? | `description` |
//! | Which gateways probe it, when, and what do they publish? | `probing`, `findings` |
//! | Does it work? | `health`, `ejection` |
//! | How busy is it? | `load`, `progress`, `slots`, `decoding`, `external_load` |
//! | Why are predictions wrong for it, and how far are they lowered? | `detector`, `correction` |
//! | Do its KV events count? | `check_results`, `feed_lag` |
//! | How many tokens does a text have? | `density` |
//! | How long is a conversation live, and how much do the caches really hold? | `working_set` |
//! | Would a pooled or a larger cache have more hits? | `curve` |
//!
//! Requests load an immutable [`FleetSnapshot`] without a lock. Changes copy it under a lock. A worker's number is reused only
//! if nothing refers to the worker, so that the numbers stay small (I9).

mod description;
mod drain;
mod ejection;
mod eligibility;
mod health;
mod models;
mod pool;
mod snapshot;
mod spec;
mod worker;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::{ArcSwap, Guard};
use covey_crdt::change::FeedView;
use covey_crdt::id::{Incarnation, WorkerId};
use covey_crdt::keyspace::Unit;
use covey_crdt::table::Table;
use parking_lot::Mutex;
use tracing::{info, warn};

pub use self::description::Description;
pub use self::drain::{DRAINED, Drain};
pub(crate) use self::ejection::ALL_CLIENTS;
pub use self::eligibility::Ineligible;
pub(crate) use self::eligibility::{Needs, eligibility};
pub(crate) use self::health::Transition;
pub use self::health::{Check, Health};
pub use self::models::{Model, Models};
pub use self::pool::Pool;
pub use self::snapshot::FleetSnapshot;
pub use self::spec::{InvalidWorker, Role, WorkerSpec, is_localhost};
pub use self::worker::{Worker, WorkerNo};
use crate::config::Config;
pub use crate::engine::ModelCard;
use crate::engine::Report;
use crate::prediction::Mismatch;
use crate::signal::Signal;

/// The workers that this gateway lists, and those that it knows from the mesh.
#[derive(Debug, Default)]
pub struct Fleet {
    roster: ArcSwap<FleetSnapshot>,
    /// Its lock also serializes the changes of `roster`.
    by_id: Mutex<Table<WorkerId, Arc<Worker>>>,
    /// Whether a worker has changed since the pools were built.
    is_outdated: AtomicBool,
    /// These workers.
    changed: Mutex<BTreeSet<WorkerNo>>,
    /// The workers at which this gateway may have load or pending prompts. Samples visit no others.
    active: Mutex<BTreeMap<WorkerNo, Arc<Worker>>>,
    /// Raised if the next tick should not wait for the pause of an idle router.
    pub(crate) tick_wanted: Signal,
}

impl Fleet {
    /// Returns the current workers and pools.
    #[must_use]
    pub fn snapshot(&self) -> Arc<FleetSnapshot> {
        self.roster.load_full()
    }

    /// Returns them without counting a reference, for the duration of one decision.
    pub(crate) fn peek(&self) -> Guard<Arc<FleetSnapshot>> {
        self.roster.load()
    }

    /// Returns a worker, also if only other gateways list it.
    #[must_use]
    pub fn find(&self, id: &WorkerId) -> Option<Arc<Worker>> {
        self.by_id.lock().get(id).cloned()
    }

    /// Returns a worker. A new one gets a number.
    #[must_use]
    pub fn intern(&self, id: &WorkerId) -> Arc<Worker> {
        let mut by_id = self.by_id.lock();
        if let Some(worker) = by_id.get(id) {
            return Arc::clone(worker);
        }
        let mut roster = self.copy_without_unused(&mut by_id);
        let worker = roster.insert(id);
        by_id.insert(id.clone(), Arc::clone(&worker));
        self.roster.store(Arc::new(roster));
        worker
    }

    /// Records that a worker has just got load.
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
            worker.local_load().requests > 0 || worker.load.pending().is_some()
        });
        active.values().cloned().collect()
    }

    /// Replaces the listed workers, and builds the pools. Workers that stay keep their state.
    pub(crate) fn configure(&self, config: &Config) {
        let mut by_id = self.by_id.lock();
        let mut roster = self.copy_without_unused(&mut by_id);
        let mut listed = Vec::with_capacity(config.workers.len());
        for spec in &config.workers {
            let worker = by_id
                .entry(spec.id.clone())
                .or_insert_with(|| roster.insert(&spec.id));
            worker.configure(spec, roster.is_listed(worker.no()), config);
            listed.push(worker.no());
        }
        roster.set_listed(listed);
        self.publish(roster, |roster, _| roster.build_pools(config));
    }

    /// Builds the pools again if a worker has changed. Returns whether it did. Changes are collected for this call,
    /// because thousands of workers describe themselves at the start.
    pub(crate) fn refresh(&self, config: &Config) -> bool {
        let is_outdated = self.is_outdated();
        if is_outdated {
            let _changing = self.by_id.lock();
            self.publish(
                FleetSnapshot::clone(&self.roster.load()),
                |roster, changed| roster.update_pools(changed, config),
            );
        }
        is_outdated
    }

    /// Returns whether the pools lack a change of a worker.
    pub(crate) fn is_outdated(&self) -> bool {
        self.is_outdated.load(Ordering::SeqCst)
    }

    /// Returns whether the pools contain all that the workers have reported so far.
    pub(crate) fn is_current(&self) -> bool {
        // The flag is cleared before the pools are built, and the lock is held until they are published.
        !self.is_outdated() && !self.by_id.is_locked()
    }

    /// Returns whether the description has changed.
    pub(crate) fn record_description(&self, worker: &Worker, description: Description) -> bool {
        let has_changed = worker.record_description(description);
        self.mark(worker, has_changed);
        has_changed
    }

    pub(crate) fn record_report(
        &self,
        worker: &Worker,
        report: &Report,
        in_mesh: Option<&Incarnation>,
        now_us: u64,
    ) {
        self.mark(worker, worker.record_report(report, in_mesh, now_us));
    }

    /// Learns the block size from the replicated feed of a worker. `None`: the feed has ended. `setting` is the
    /// configured size.
    pub(crate) fn record_feed(&self, id: &WorkerId, feed: Option<&FeedView>, setting: Option<u32>) {
        let keyspace = feed
            .and_then(|feed| feed.keyspace.as_ref())
            .filter(|keyspace| keyspace.unit == Unit::Tokens);
        // A feed without blocks says nothing about their size.
        let Some(worker) = self
            .find(id)
            .filter(|_| feed.is_none() || keyspace.is_some())
        else {
            return;
        };
        let has_changed =
            worker.record_event_block_tokens(keyspace.map(|keyspace| keyspace.block_units));
        self.mark(&worker, has_changed);
        let Some(keyspace) = keyspace.filter(|_| has_changed) else {
            return;
        };
        let (model, block_tokens, mismatch) = (
            &keyspace.model,
            keyspace.block_units,
            Mismatch::BlockSize.name(),
        );
        let roster = self.peek();
        let pool = roster
            .pool_of(&worker)
            .map_or(&[][..], |pool| pool.workers());
        let mut sizes = roster
            .resolve(pool)
            .filter_map(|other| other.event_block_tokens());
        match (
            sizes.find(|size| *size != block_tokens),
            setting.filter(|size| *size != block_tokens),
        ) {
            (Some(others), _) => warn!(
                %model, worker = %id, block_tokens, others, mismatch,
                "the workers of the model have different block sizes: lookups find only blocks of the most common one"
            ),
            (None, Some(setting)) => warn!(
                %model, worker = %id, block_tokens, setting, mismatch,
                "the KV events have another block size than the setting tokens.block_tokens: theirs is used"
            ),
            (None, None) => {
                info!(%model, worker = %id, block_tokens, "block size learned from events")
            }
        }
    }

    /// Ejects a worker for some seconds, unless most workers of its pool fail. Returns the duration.
    pub(crate) fn eject(
        &self,
        worker: &Worker,
        pool: &Pool,
        scope: u64,
        now_us: u64,
    ) -> Option<Duration> {
        let roster = self.peek();
        let is_failing = |other: &&Arc<Worker>| {
            other.no() == worker.no() || other.ejection.is_failing(scope, now_us)
        };
        if 2 * roster.resolve(pool.workers()).filter(is_failing).count() > pool.workers().len() {
            // The requests are at fault, or there is no better worker. Envoy has the same limit:
            // https://www.envoyproxy.io/docs/envoy/latest/intro/arch_overview/upstream/outlier
            roster
                .resolve(pool.workers())
                .for_each(|worker| worker.ejection.readmit(scope));
            return None;
        }
        Some(Duration::from_micros(worker.ejection.eject(scope, now_us)))
    }

    fn mark(&self, worker: &Worker, has_changed: bool) {
        if has_changed {
            self.changed.lock().insert(worker.no());
            self.is_outdated.store(true, Ordering::SeqCst);
            self.tick_wanted.raise();
        }
    }

    fn publish(
        &self,
        mut roster: FleetSnapshot,
        build: impl FnOnce(&mut FleetSnapshot, &BTreeSet<WorkerNo>),
    ) {
        // Before the workers are read, so that a later change is not lost.
        self.is_outdated.store(false, Ordering::SeqCst);
        let changed = std::mem::take(&mut *self.changed.lock());
        build(&mut roster, &changed);
        self.roster.store(Arc::new(roster));
    }

    /// Copies the roster, and frees the numbers of the workers that nothing else refers to.
    fn copy_without_unused(&self, by_id: &mut Table<WorkerId, Arc<Worker>>) -> FleetSnapshot {
        /// `by_id`, the current roster, and the copy.
        const OWNERS: usize = 3;
        let mut roster = FleetSnapshot::clone(&self.roster.load());
        roster.retain_unlisted(|worker| {
            Arc::strong_count(worker) > OWNERS || by_id.remove(worker.id()).is_none()
        });
        roster
    }
}

#[cfg(test)]
mod tests {
    use super::spec::WorkerSpec;
    use super::*;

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
