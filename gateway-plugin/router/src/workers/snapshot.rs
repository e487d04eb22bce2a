//! [`FleetSnapshot`]: the workers and pools of a gateway at one moment.

use std::collections::BTreeSet;
use std::sync::Arc;

use covey_crdt::id::WorkerId;

use super::models::Models;
use super::pool::Pool;
use super::spec::Role;
use super::worker::{Worker, WorkerNo};
use crate::bits::Bits;
use crate::config::Config;

/// An immutable list of workers, with their pools.
#[derive(Clone, Debug, Default)]
pub struct FleetSnapshot {
    by_no: Vec<Option<Arc<Worker>>>,
    /// The workers of this gateway's configuration, in its order, and as a set.
    listed: Arc<[WorkerNo]>,
    listed_set: Bits,
    models: Arc<Models>,
    has_transfers: bool,
}

impl FleetSnapshot {
    /// Returns the workers that this gateway lists, in the order of the configuration.
    pub fn workers(&self) -> impl Iterator<Item = &Arc<Worker>> + Clone {
        self.resolve(&self.listed)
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

    /// Returns the worker with a number.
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

    /// Returns whether some workers compute only a part of a request, so that engines fetch data from each other.
    #[must_use]
    pub const fn has_transfers(&self) -> bool {
        self.has_transfers
    }

    /// Returns the pool of a worker's first model; `None` while its models are unknown.
    #[must_use]
    pub fn pool_of(&self, worker: &Worker) -> Option<&Arc<Pool>> {
        self.models.pool(worker.description().base()?)
    }

    /// Returns the number of listed workers.
    pub(crate) fn len(&self) -> usize {
        self.listed.len()
    }

    /// Returns all workers with a number, also those that only other gateways list.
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
        Arc::clone(self.by_no[free].insert(Arc::new(Worker::new(id.clone(), no))))
    }

    /// Removes the workers that are not listed, and for which `keep` returns `false`.
    pub(super) fn retain_unlisted(&mut self, mut keep: impl FnMut(&Arc<Worker>) -> bool) {
        for slot in &mut self.by_no {
            slot.take_if(|worker| !self.listed_set.contains(worker.no().0) && !keep(worker));
        }
    }

    pub(super) fn set_listed(&mut self, listed: Vec<WorkerNo>) {
        self.listed_set = listed.iter().map(|no| no.0).collect();
        self.listed = listed.into();
    }

    /// Applies the new descriptions of some workers. If only their adapters have changed, other pools stay as they are.
    pub(super) fn update_pools(&mut self, changed: &BTreeSet<WorkerNo>, config: &Config) {
        let listed = changed
            .iter()
            .filter(|no| self.is_listed(**no))
            .filter_map(|no| self.worker(*no));
        let bases: BTreeSet<_> = listed
            .map(|worker| worker.description().base().cloned())
            .collect();
        for base in bases {
            let rebuilt = || {
                let pool = self.models.pool(&base?)?;
                let described: Vec<_> = self
                    .resolve(pool.workers())
                    .map(|it| (&**it, it.describe(config)))
                    .collect();
                self.models.with_pool(pool, &described, config)
            };
            match rebuilt() {
                Some(models) => self.models = Arc::new(models),
                None => return self.build_pools(config),
            }
        }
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
