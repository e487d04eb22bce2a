//! [`Fleet`] holds the workers that any zone lists, with their load.
//!
//! Request results cover all gateways. If they were compared with the viewer's workers alone, a viewer that does not
//! list a zone would take its own workers for overloaded.

use std::collections::{BTreeMap, BTreeSet};

use covey_crdt::id::WorkerId;
use covey_mesh::input::Load;

use crate::models::ModelView;
use crate::results::worker_lists::{ListEntry, WorkerLists};
use crate::worker::WorkerView;

/// The workers in all zones' lists. Empty in a mesh without zones.
#[derive(Debug, Default)]
pub(crate) struct Fleet(Vec<FleetWorker>);

/// A worker in some zone's list.
#[derive(Debug)]
pub(crate) struct FleetWorker {
    pub(crate) entry: ListEntry,
    /// The worker's zone. If it has none, a zone whose gateways list it.
    pub(crate) home: Option<String>,
    /// The requests in flight from all live gateways.
    pub(crate) requests: u64,
    is_listed_by_viewer: bool,
}

impl FleetWorker {
    /// Returns the number of requests queued in the engine. The entry is older than the load, which therefore caps it.
    pub(crate) fn queued_requests(&self) -> u32 {
        u64::from(self.entry.queued_requests).min(self.requests) as u32
    }
}

impl Fleet {
    /// Merges the zones' lists. `local` holds the viewer's workers.
    pub(crate) fn new(
        lists: &WorkerLists,
        local: &BTreeMap<WorkerId, WorkerView>,
        loads: &BTreeMap<WorkerId, Load>,
    ) -> Self {
        let listings = lists.by_id();
        if listings.is_empty() {
            return Self::default();
        }

        let local_ids: BTreeSet<&str> = local.values().map(|worker| worker.id.as_str()).collect();
        let requests: BTreeMap<String, u64> = loads
            .iter()
            .map(|(id, load)| (id.to_string(), load.requests.into()))
            .collect();

        let workers = listings.into_iter().map(|(id, listing)| {
            let home = listing.entry.zone.as_deref().or(listing.listed_in);
            FleetWorker {
                entry: listing.entry.clone(),
                home: home.map(str::to_owned),
                requests: requests.get(id).copied().unwrap_or(0),
                is_listed_by_viewer: local_ids.contains(id),
            }
        });
        Self(workers.collect())
    }

    pub(crate) fn workers(&self) -> impl Iterator<Item = &FleetWorker> {
        self.0.iter()
    }

    /// Returns the workers whose primary model is `pool`.
    pub(crate) fn workers_of<'a>(&'a self, pool: &'a str) -> impl Iterator<Item = &'a FleetWorker> {
        self.workers()
            .filter(move |worker| worker.entry.pool.as_deref() == Some(pool))
    }

    /// Adds the workers that the viewer does not list to a pool's totals, and returns the eligible ones.
    pub(crate) fn complete(&self, pool: &mut ModelView) -> Vec<WorkerView> {
        let mut added = Vec::new();
        let mut full_caches =
            pool.usage.cache_utilization.unwrap_or(0.0) * pool.eligible_workers as f64;
        let mut has_known_cache = pool.usage.cache_utilization.is_some();

        let unlisted = self
            .workers_of(&pool.name)
            .filter(|worker| !worker.is_listed_by_viewer);
        for worker in unlisted {
            pool.workers += 1;
            if !worker.entry.is_eligible {
                continue;
            }

            let queued = &mut pool.queue.queued_at_engines;
            *queued = queued.saturating_add(worker.queued_requests());
            if let Some(utilization) = worker.entry.cache_utilization() {
                full_caches += utilization;
                has_known_cache = true;
            }

            added.push(WorkerView {
                id: worker.entry.id.to_string(),
                zone: worker.entry.zone.as_deref().map(str::to_owned),
                role: worker.entry.role.to_string(),
                requests: worker.requests,
                ..WorkerView::default()
            });
        }

        pool.eligible_workers += added.len();
        if has_known_cache && !added.is_empty() {
            pool.usage.cache_utilization = Some(full_caches / pool.eligible_workers as f64);
        }
        added
    }
}
