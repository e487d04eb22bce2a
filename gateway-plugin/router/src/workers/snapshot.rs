//! [`FleetSnapshot`] holds a gateway's workers and pools at one moment, so that requests can read them without locking.

use std::collections::BTreeSet;
use std::sync::Arc;

use covey_crdt::id::{ModelName, WorkerId};

use super::models::Models;
use super::pool::Pool;
use super::worker::{Worker, WorkerNo};
use crate::bits::Bits;
use crate::config::{Config, Role};

/// An immutable list of workers, with their pools.
#[derive(Clone, Debug, Default)]
pub struct FleetSnapshot {
    /// All known workers, indexed by [`WorkerNo`]. `None` marks a free number.
    by_no: Vec<Option<Arc<Worker>>>,
    /// The workers in this gateway's configuration, in that order.
    listed: Arc<[WorkerNo]>,
    /// `listed` as a set.
    listed_set: Bits,
    models: Arc<Models>,
    has_transfers: bool,
}

impl FleetSnapshot {
    /// Returns the workers that this gateway lists, in the order of the configuration.
    pub fn workers(&self) -> impl Iterator<Item = &Arc<Worker>> + Clone {
        self.resolve(&self.listed)
    }

    /// Returns whether there are workers, and all of them say that they have no model.
    #[must_use]
    pub fn serves_nothing(&self) -> bool {
        !self.listed.is_empty()
            && self
                .workers()
                .all(|worker| worker.description().serves_nothing)
    }

    /// Returns the workers with these numbers.
    pub fn resolve<'a>(
        &'a self,
        numbers: &'a [WorkerNo],
    ) -> impl Iterator<Item = &'a Arc<Worker>> + Clone {
        numbers.iter().filter_map(|no| self.worker(*no))
    }

    /// Returns the listed workers at one URL: the data-parallel ranks of an engine.
    pub fn workers_at_url<'a>(&'a self, url: &'a str) -> impl Iterator<Item = &'a Arc<Worker>> {
        self.workers()
            .filter(move |worker| worker.peek_spec().url == url)
    }

    /// Returns the worker with this number, whether it is listed or not.
    #[must_use]
    pub fn worker(&self, no: WorkerNo) -> Option<&Arc<Worker>> {
        self.by_no.get(no.0 as usize)?.as_ref()
    }

    /// Returns whether this gateway lists the worker.
    #[must_use]
    pub fn is_listed(&self, no: WorkerNo) -> bool {
        self.listed_set.contains(no.0)
    }

    /// Returns the models and pools.
    #[must_use]
    pub fn models(&self) -> &Models {
        &self.models
    }

    /// Returns whether the fleet is disaggregated, so that engines transfer data such as KV blocks to each other.
    #[must_use]
    pub const fn has_transfers(&self) -> bool {
        self.has_transfers
    }

    /// Returns the pool of a worker's first model, or `None` while its models are unknown.
    #[must_use]
    pub fn pool_of(&self, worker: &Worker) -> Option<&Arc<Pool>> {
        self.models.pool(worker.description().base()?)
    }

    /// Returns the number of listed workers.
    pub(crate) fn len(&self) -> usize {
        self.listed.len()
    }

    /// Returns all known workers, including those that only other gateways list.
    #[cfg(test)]
    pub(crate) fn all(&self) -> impl Iterator<Item = &Arc<Worker>> {
        self.by_no.iter().flatten()
    }

    /// Creates a worker with the lowest free number.
    pub(super) fn insert(&mut self, id: &WorkerId) -> Arc<Worker> {
        let free = self
            .by_no
            .iter()
            .position(Option::is_none)
            .unwrap_or_else(|| {
                self.by_no.push(None);
                self.by_no.len() - 1
            });

        let no = WorkerNo(u32::try_from(free).expect("fewer than 2^32 workers fit into memory"));
        let worker = Arc::new(Worker::new(id.clone(), no));
        self.by_no[free] = Some(Arc::clone(&worker));
        worker
    }

    /// Removes each unlisted worker for which `keep` returns `false`.
    pub(super) fn retain_unlisted(&mut self, mut keep: impl FnMut(&Arc<Worker>) -> bool) {
        for slot in &mut self.by_no {
            slot.take_if(|worker| !self.listed_set.contains(worker.no().0) && !keep(worker));
        }
    }

    pub(super) fn set_listed(&mut self, listed: Vec<WorkerNo>) {
        self.listed_set = listed.iter().map(|no| no.0).collect();
        self.listed = listed.into();
    }

    /// Rebuilds the pools of the `changed` workers. Falls back to rebuilding all pools if a change is not confined to
    /// one, for example because a worker now serves another base model.
    pub(super) fn update_pools(&mut self, changed: &BTreeSet<WorkerNo>, config: &Config) {
        let listed = changed
            .iter()
            .filter(|no| self.is_listed(**no))
            .filter_map(|no| self.worker(*no));
        let bases: BTreeSet<_> = listed
            .map(|worker| worker.description().base().cloned())
            .collect();

        for base in bases {
            let Some(models) = base.and_then(|base| self.rebuild_pool(&base, config)) else {
                self.build_pools(config);
                return;
            };
            self.models = Arc::new(models);
        }
    }

    /// Returns the models with the pool of `base` rebuilt, or `None` if that pool cannot be rebuilt on its own.
    fn rebuild_pool(&self, base: &ModelName, config: &Config) -> Option<Models> {
        let pool = self.models.pool(base)?;
        let described: Vec<_> = self
            .resolve(pool.workers())
            .map(|worker| (&**worker, worker.describe(config)))
            .collect();
        self.models.with_pool(pool, &described, config)
    }

    /// Builds the pools from the descriptions of the listed workers.
    pub(super) fn build_pools(&mut self, config: &Config) {
        let described: Vec<_> = self
            .workers()
            .map(|worker| (&**worker, worker.describe(config)))
            .collect();
        let models = Models::new(&described, &self.models, config);

        for (worker, description) in &described {
            if let Some(pool) = description.base().and_then(|base| models.pool(base)) {
                worker.join(&pool.state.prefill_rate);
            }
        }

        self.models = Arc::new(models);
        self.has_transfers = config.workers.iter().any(|spec| spec.role != Role::Both);
    }
}
