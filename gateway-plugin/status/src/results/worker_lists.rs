//! [`WorkerLists`] holds the workers that the gateways of each zone list.
//!
//! Each zone may list different workers, so no gateway need know the whole fleet. In a mesh with zones, gateways
//! therefore add their worker lists to their batches, page by page. The gateways within a zone should list the same
//! workers, so only one list per zone is kept (I9: memory is bounded).

use std::collections::BTreeMap;

use covey_mesh::input::sanitize_text;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::SUBJECTS_MAX;
use crate::reports::Reporter;

/// How often a gateway sends its list, unless sending it takes longer than this.
pub(crate) const LIST_PERIOD_MS: u64 = 5_000;
/// If a list's source has sent no page for this long, another gateway in its zone takes over.
const TAKEOVER_MS: u64 = LIST_PERIOD_MS + 3_000;
/// How long a list is kept without news, which leaves time for a takeover.
const RETENTION_MS: u64 = TAKEOVER_MS + 2 * LIST_PERIOD_MS;

/// A part of a gateway's worker list. The field order is part of the wire format.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct ListPage {
    pub(crate) is_first: bool,
    pub(crate) is_last: bool,
    /// The number of eligible workers in the whole list.
    pub(crate) eligible_workers: u32,
    pub(crate) entries: Vec<ListEntry>,
}

/// A worker, as the gateway that lists it sees it. The field order is part of the wire format.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct ListEntry {
    pub(crate) id: SmolStr,
    pub(crate) zone: Option<SmolStr>,
    /// The worker's primary base model, or `None` until it responds.
    pub(crate) pool: Option<SmolStr>,
    pub(crate) role: SmolStr,
    pub(crate) is_eligible: bool,
    /// The number of requests queued inside the engine.
    pub(crate) queued_requests: u32,
    /// The percentage of the KV cache that live conversations occupy, if known.
    pub(crate) cache_percent: Option<u16>,
}

impl ListEntry {
    /// Returns the fraction of the KV cache that live conversations occupy, if known.
    pub(crate) fn cache_utilization(&self) -> Option<f64> {
        self.cache_percent.map(|percent| f64::from(percent) / 100.0)
    }

    fn sanitized(self) -> Self {
        Self {
            id: sanitize_text(&self.id),
            zone: self.zone.as_deref().map(sanitize_text),
            pool: self.pool.as_deref().map(sanitize_text),
            role: sanitize_text(&self.role),
            ..self
        }
    }
}

/// An entry, with the zone of the gateway that lists it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Listing<'a> {
    pub(crate) entry: &'a ListEntry,
    pub(crate) listed_in: Option<&'a str>,
}

impl Listing<'_> {
    /// Ranks the listings of one worker. A gateway in the worker's own zone knows best whether it is up.
    fn credibility(self) -> (bool, bool) {
        let is_local = self.entry.zone.is_none() || self.entry.zone.as_deref() == self.listed_in;
        (is_local, self.entry.is_eligible)
    }
}

/// The latest worker list from each zone. Gateways without a zone have the key `None`.
#[derive(Debug, Default)]
pub(crate) struct WorkerLists(BTreeMap<Option<SmolStr>, ZoneList>);

#[derive(Debug, Default)]
struct ZoneList {
    /// The gateway whose pages are used.
    source: String,
    /// When the source last sent a page, and how many workers it could use then.
    heard_ms: u64,
    eligible_workers: u32,
    /// The latest complete list.
    entries: Vec<ListEntry>,
    /// The list whose pages are arriving.
    incoming: Option<Vec<ListEntry>>,
}

impl WorkerLists {
    /// Adds a page, unless another gateway speaks for the reporter's zone.
    pub(crate) fn add_page(&mut self, reporter: &Reporter<'_>, page: ListPage, now_ms: u64) {
        let list = self.0.entry(reporter.zone.map(SmolStr::from)).or_default();

        // A gateway that is starting, or that cannot reach some workers, must not make its whole zone look smaller.
        let is_better_source = list.source.is_empty()
            || now_ms - list.heard_ms >= TAKEOVER_MS
            || page.eligible_workers > list.eligible_workers;
        if page.is_first && is_better_source {
            reporter.name.clone_into(&mut list.source);
        }
        if list.source != reporter.name {
            return;
        }
        list.heard_ms = now_ms;
        list.eligible_workers = page.eligible_workers;

        if page.is_first {
            list.incoming = Some(Vec::new());
        }
        let Some(incoming) = &mut list.incoming else {
            return;
        };
        let entries = page.entries.into_iter().map(ListEntry::sanitized);
        incoming.extend(entries.take(SUBJECTS_MAX - incoming.len()));

        if page.is_last {
            list.entries = list.incoming.take().unwrap_or_default();
        }
    }

    /// Forgets the lists of zones that have gone silent.
    pub(crate) fn expire(&mut self, now_ms: u64) {
        self.0
            .retain(|_, list| now_ms - list.heard_ms < RETENTION_MS);
    }

    /// Returns the entries of all lists. A worker appears once for each zone that lists it.
    pub(crate) fn listings(&self) -> impl Iterator<Item = Listing<'_>> {
        self.0.iter().flat_map(|(zone, list)| {
            list.entries.iter().map(|entry| Listing {
                entry,
                listed_in: zone.as_deref(),
            })
        })
    }

    /// Returns the most credible listing of each worker, by ID.
    pub(crate) fn by_id(&self) -> BTreeMap<&str, Listing<'_>> {
        let mut by_id = BTreeMap::new();
        for listing in self.listings() {
            let best = by_id.entry(listing.entry.id.as_str()).or_insert(listing);
            if listing.credibility() > best.credibility() {
                *best = listing;
            }
        }
        by_id
    }
}
