//! [`ListSender`] splits the local worker list into pages for the gateway's batches. Without zones, it sends nothing.
//!
//! Peers collect the pages in [`crate::results::worker_lists`].

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use covey_mesh::input::sanitize_text;
use covey_mesh::limits::BATCH_BYTES_MAX;
use covey_router::workers::{ModelCard, Worker};
use covey_router::{Instant, Router};
use smol_str::ToSmolStr as _;

use crate::models::engine_queue_length;
use crate::results::worker_lists::{LIST_PERIOD_MS, ListEntry, ListPage};

/// A page is closed once its entries take this many bytes. Request counts need the rest of the batch.
const PAGE_BYTES: usize = BATCH_BYTES_MAX / 4;

/// Sends the worker list periodically, one page per batch.
#[derive(Debug, Default)]
pub(super) struct ListSender {
    /// Whether this gateway or one of its workers has ever had a zone.
    has_zones: bool,
    next_list_at: Instant,
    /// The rest of the list that is being sent.
    unsent: VecDeque<Arc<Worker>>,
    eligible_workers: u32,
}

impl ListSender {
    /// Returns the page for the next batch, if one is due.
    pub(super) fn next_page(&mut self, router: &Router) -> Option<ListPage> {
        let is_first = self.unsent.is_empty();
        if is_first && !self.start_list(router) {
            return None;
        }

        let mut entries = Vec::new();
        let mut bytes = 0;
        while bytes < PAGE_BYTES
            && let Some(worker) = self.unsent.pop_front()
        {
            let entry = describe(router, &worker);
            bytes += rmp_serde::to_vec(&entry).map_or(0, |encoded| encoded.len());
            entries.push(entry);
        }

        Some(ListPage {
            is_first,
            is_last: self.unsent.is_empty(),
            eligible_workers: self.eligible_workers,
            entries,
        })
    }

    /// Queues all workers if a list is due, and returns whether it is.
    fn start_list(&mut self, router: &Router) -> bool {
        let now = router.clock().now();
        if now < self.next_list_at {
            return false;
        }
        self.next_list_at = now + Duration::from_millis(LIST_PERIOD_MS);

        let fleet = router.fleet_snapshot();
        self.has_zones = self.has_zones
            || router.config().mesh.zone.is_some()
            || fleet.workers().any(|worker| worker.zone().is_some());
        if !self.has_zones {
            return false;
        }

        self.unsent = fleet.workers().cloned().collect();
        let eligible = fleet
            .workers()
            .filter(|worker| router.eligibility(worker).is_ok());
        self.eligible_workers = eligible.count() as u32;
        true
    }
}

fn describe(router: &Router, worker: &Worker) -> ListEntry {
    let description = worker.description();
    let pool = description.base().map(|name| ModelCard::base(name).id());
    let cache_utilization = router.cache_utilization(worker);

    ListEntry {
        id: worker.id().to_smolstr(),
        zone: worker.zone().map(|zone| zone.as_str().into()),
        pool: pool.as_deref().map(sanitize_text),
        role: <&str>::from(worker.spec().role).into(),
        is_eligible: router.eligibility(worker).is_ok(),
        queued_requests: engine_queue_length(router, worker),
        cache_percent: cache_utilization.map(|fraction| (100.0 * fraction).round() as u16),
    }
}
