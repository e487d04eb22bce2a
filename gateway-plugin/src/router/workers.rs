//! Calls about workers: their configuration, reports and load.
//!
//! Not here: requests (the parent module), the state of each worker (`load`).

use std::sync::Arc;

use covey_crdt::change::{FeedView, WorkerView};
use covey_crdt::id::{BootId, Incarnation, WorkerId};
use covey_mesh::input::{Load, Local};

use super::Plugin;
use crate::fleet::{Role, WorkerCell};

/// Label of a worker that gets no requests from any gateway.
pub const DRAINED: &str = "drained";

/// Returns whether the record has the label [`DRAINED`].
pub(super) fn has_drained(view: &WorkerView) -> bool {
    view.labels.iter().any(|label| **label == *DRAINED)
}

impl Plugin {
    /// Adds a worker of this gateway's configuration or discovery. Requests can be routed to it from now on.
    pub fn worker_seen(&self, worker: &WorkerId) {
        self.parts.workers.add_routable(worker);
        self.submit_listed(worker, true);
    }

    /// Combines [`Self::worker_seen`] and [`Self::worker_configured`]. The settings apply before a request can be routed to the
    /// worker.
    pub fn worker_listed(&self, worker: &WorkerId, is_drained: bool, role: Role) {
        // The reference keeps the cell in the table until it is routable.
        let cell = self.parts.workers.intern(worker);
        cell.configure(is_drained, role);
        self.worker_seen(cell.id());
    }

    /// Removes a worker that this gateway's configuration or discovery no longer lists. Other gateways continue to use it.
    /// If none lists it for a minute, it is removed from the mesh.
    pub fn worker_unlisted(&self, worker: &WorkerId) {
        if self.parts.workers.remove_routable(worker) {
            self.submit_listed(worker, false);
        }
    }

    /// Reports all listed workers again, for a node that started with an empty replica.
    pub fn report_listed(&self) {
        let table = self.parts.workers.table();
        let listed = table.routable().iter().filter_map(|no| table.cell(*no));
        listed.for_each(|cell| self.submit_listed(cell.id(), true));
    }

    fn submit_listed(&self, worker: &WorkerId, is_listed: bool) {
        self.submit(Local::Listed {
            worker: worker.clone(),
            is_listed,
        });
    }

    /// Records the response to a probe. `started_at` is the value of [`Self::incarnation`] *before* the probe was sent
    /// (P12).
    pub fn worker_probed(
        &self,
        worker: &WorkerId,
        started_at: Incarnation,
        boot_id: BootId,
        capacity_tokens: Option<u64>,
    ) {
        self.submit(Local::Probed {
            worker: worker.clone(),
            started_at,
            boot_id,
            capacity_tokens,
        });
    }

    /// Sets the share of other gateways that are unreachable. Their requests and placements are missing here. While the share is
    /// above 0, decisions include requests that only the workers report, and the worker that every gateway would select for
    /// the prompt.
    pub fn set_unreachable_share(&self, share: f64) {
        self.parts.view.set_unreachable_share(share);
    }

    /// Sets the number of gateways in the mesh, this one included. They share the slots of full workers.
    pub fn set_gateways(&self, count: u32) {
        self.parts.view.set_gateways(count);
    }

    /// Returns the number of gateways in the mesh, this one included.
    #[must_use]
    pub fn gateways(&self) -> u32 {
        self.parts.view.gateways()
    }

    /// Records the numbers of running and waiting requests that an engine reports.
    pub fn worker_reported(&self, worker: &WorkerId, running: u32, waiting: u32) {
        if let Some(cell) = self.parts.workers.find(worker) {
            self.parts.workers.reported(&cell, running, waiting);
        }
    }

    /// Returns whether requests wait in the engine of every worker that can be used. A gateway should keep further requests
    /// then, and send each one when a worker becomes free.
    #[must_use]
    pub fn is_full(&self) -> bool {
        let reading = self.parts.index.load();
        let table = self.parts.workers.table();
        let (now_us, gateways, is_partitioned) = (
            self.parts.clock.now_us(),
            self.gateways(),
            self.unreachable_share() > 0.0,
        );
        let is_used = |cell: &WorkerCell| {
            !cell.is_unhealthy()
                && !cell.is_drained()
                && cell.role().answers()
                && cell.admits(now_us, now_us)
                && !reading
                    .worker(cell.no())
                    .is_some_and(|view| view.incarnation.is_removed() || has_drained(view))
        };
        let mut used = table
            .routable()
            .iter()
            .filter_map(|no| table.cell(*no))
            .filter(|cell| is_used(cell))
            .peekable();
        let is_full = |cell: &Arc<WorkerCell>| {
            let (own, others) = (cell.load(), reading.others(cell.no()));
            let external_load = if is_partitioned {
                cell.external_load(own.queued_tokens + others.queued_tokens, now_us)
                    .requests
            } else {
                0
            };
            cell.is_full(
                own.requests + others.requests + external_load,
                own.requests,
                gateways,
            )
        };
        used.peek().is_some() && used.all(is_full)
    }

    /// Returns the share of other gateways that are unreachable.
    #[must_use]
    pub fn unreachable_share(&self) -> f64 {
        self.parts.view.unreachable_share()
    }

    /// Returns the number of requests that all connected gateways have at the worker.
    #[must_use]
    pub fn accounted_requests(&self, worker: &WorkerId) -> u32 {
        self.parts
            .workers
            .find(worker)
            .map_or(0, |cell| self.accounted(&cell).requests)
    }

    /// Returns the load that all connected gateways have at the worker.
    fn accounted(&self, cell: &WorkerCell) -> Load {
        let (own, others) = (cell.load(), self.parts.index.load().others(cell.no()));
        Load {
            requests: own.requests.saturating_add(others.requests),
            queued_tokens: own.queued_tokens.saturating_add(others.queued_tokens),
        }
    }

    /// Records the number of requests that a worker reports, including waiting ones. `accounted_before` is the value of
    /// [`Self::accounted_requests`] before the probe. Call this [`REGISTERS_SETTLE`](super::REGISTERS_SETTLE) after the
    /// response, so that new requests of other gateways are included. Additional requests count until the next report, for
    /// at most ten seconds.
    pub fn worker_total_reported(&self, worker: &WorkerId, requests: u32, accounted_before: u32) {
        let accounted = accounted_before.max(self.accounted_requests(worker));
        if let Some(cell) = self.parts.workers.find(worker) {
            let external_load = requests.saturating_sub(accounted);
            self.parts.workers.report_external_load(
                &cell,
                requests,
                external_load,
                self.parts.clock.now_us(),
            );
        }
    }

    /// Returns the load that the worker reports beyond that of all connected gateways.
    #[must_use]
    pub fn external_load(&self, worker: &WorkerId) -> Load {
        let now_us = self.parts.clock.now_us();
        let cell = self.parts.workers.find(worker);
        cell.map_or_else(Load::default, |cell| {
            cell.external_load(self.accounted(&cell).queued_tokens, now_us)
        })
    }

    /// Sets whether this gateway fails to reach the worker. Other gateways are not affected.
    pub fn set_worker_unhealthy(&self, worker: &WorkerId, unhealthy: bool) {
        if let Some(cell) = self.parts.workers.find(worker) {
            cell.set_unhealthy(unhealthy);
        }
    }

    /// Sets whether the worker gets no requests from this gateway, and the part of a request that it processes. Its coverage
    /// stays.
    pub fn worker_configured(&self, worker: &WorkerId, is_drained: bool, role: Role) {
        if let Some(cell) = self.parts.workers.find(worker) {
            cell.configure(is_drained, role);
        }
    }

    /// Returns whether the worker gets no requests, because of [`Self::worker_configured`] or the label [`DRAINED`].
    #[must_use]
    pub fn is_drained(&self, worker: &WorkerId) -> bool {
        let reading = self.parts.index.load();
        let cell = self.parts.workers.find(worker);
        cell.is_some_and(|cell| {
            cell.is_drained() || reading.worker(cell.no()).is_some_and(has_drained)
        })
    }

    /// Sets the labels of a worker on all gateways, on behalf of the operator. They apply until its engine restarts. Returns
    /// `false` if the queue of the mesh thread is full; nothing has changed then.
    #[must_use]
    pub fn worker_labelled(&self, worker: &WorkerId, labels: Vec<Arc<str>>) -> bool {
        self.submit(Local::Labelled {
            worker: worker.clone(),
            labels,
        })
    }

    /// Returns the records of all workers, including removed ones.
    #[must_use]
    pub fn records(&self) -> Vec<WorkerView> {
        self.parts.index.load().records().cloned().collect()
    }

    /// Removes a worker and its coverage from the mesh, on behalf of the operator. Returns `false` if the queue of the mesh
    /// thread is full.
    pub fn worker_removed(&self, worker: &WorkerId) -> bool {
        self.parts.workers.remove_routable(worker);
        self.submit(Local::Removed {
            worker: worker.clone(),
        })
    }

    /// Removes all coverage of the worker from the mesh, on behalf of the operator. Returns `false` if the queue of the
    /// mesh thread is full; nothing has changed then.
    #[must_use]
    pub fn worker_forgotten(&self, worker: &WorkerId) -> bool {
        self.submit(Local::RaiseIncarnation {
            worker: worker.clone(),
        })
    }

    /// Returns the worker's incarnation in the replica, or [`Incarnation::unknown`] without a record.
    #[must_use]
    pub fn incarnation(&self, worker: &WorkerId) -> Incarnation {
        let reading = self.parts.index.load();
        let record = self
            .parts
            .workers
            .find(worker)
            .and_then(|cell| reading.worker(cell.no()).cloned());
        record.map_or_else(Incarnation::unknown, |view| view.incarnation)
    }

    /// Returns the state of the worker's feed in the replica; `None` without events of the current incarnation.
    #[must_use]
    pub fn stored(&self, worker: &WorkerId) -> Option<FeedView> {
        let reading = self.parts.index.load();
        self.parts
            .workers
            .find(worker)
            .and_then(|cell| reading.feed(cell.no()).cloned())
    }

    /// Returns the load of this gateway at the worker; zero for an unknown worker.
    #[must_use]
    pub fn own_load(&self, worker: &WorkerId) -> Load {
        self.parts
            .workers
            .find(worker)
            .map_or_else(Load::default, |cell| cell.load())
    }
}
