//! Builds the rows of workers from the reports of all gateways.
//!
//! Not here: the state of feeds (`feeds`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use covey::{Role, Router, Worker};
use covey_crdt::id::WorkerId;
use covey_mesh::feed::FeedHealth;
use covey_mesh::summary::{GatewayReport, MeshView};

use super::rows::natural;
use super::{CoverageView, FeedCounts, GatewayView, WORKERS_MAX, WorkerView, feeds};

/// Local data of the viewer about a worker.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WorkerFacts {
    /// Its address.
    pub url: Option<String>,
    /// Whether it can be reached; `None` before the first check.
    pub up: Option<bool>,
    /// Whether the viewer knows the endpoint of its events.
    pub has_events: bool,
    /// Its capacity in tokens.
    pub capacity_tokens: Option<u64>,
    /// `configured` or `probed`.
    pub capacity_source: Option<&'static str>,
}

impl WorkerFacts {
    /// Returns the data of all workers of a router.
    #[must_use]
    pub fn of_all(router: &Router) -> BTreeMap<WorkerId, Self> {
        let configured = router.config().worker_capacity_tokens;
        let of = |worker: &Arc<Worker>| {
            let (spec, health) = (worker.spec(), worker.health());
            let probed = worker
                .last_report()
                .and_then(|report| report.capacity_tokens);
            let facts = Self {
                url: Some(spec.url.clone()),
                up: health.is_up(),
                // The caches of the other roles do not affect the selection.
                has_events: matches!(spec.role, Role::Both | Role::Prefill)
                    && worker.description().events.is_some(),
                capacity_tokens: configured.or(probed),
                capacity_source: configured
                    .map(|_| "configured")
                    .or(probed.map(|_| "probed")),
            };
            (worker.id().clone(), facts)
        };
        router.roster().workers().map(of).collect()
    }
}

/// Rows of workers.
#[derive(Debug)]
pub(super) struct Rows {
    /// Up to [`WORKERS_MAX`] workers.
    pub(super) shown: Vec<WorkerView>,
    /// Number of other workers.
    pub(super) hidden: u64,
    /// Feeds of all workers.
    pub(super) feeds: FeedCounts,
    /// All workers that are up and publish events that no gateway receives.
    pub(super) unread: Vec<String>,
}

/// Returns the rows. `silent_ms` is the age of the view.
pub(super) fn rows(
    view: &MeshView,
    gateways: &[GatewayView],
    facts: &BTreeMap<WorkerId, WorkerFacts>,
    silent_ms: u64,
) -> Rows {
    let reported = view
        .gateways
        .iter()
        .flat_map(|report| report.workers.keys().chain(report.feeds.keys()));
    let ids: BTreeSet<&WorkerId> = reported.chain(facts.keys()).collect();
    // Reports of an older replica ID do not describe the present one.
    let of = |gateway: &GatewayView| {
        let named = view
            .gateways
            .iter()
            .find(|report| report.name.as_str() == gateway.name);
        named.filter(|report| report.replica_id.to_string() == gateway.replica_id)
    };
    let reports: Vec<Option<&GatewayReport>> = gateways.iter().map(of).collect();
    let row = |id| WorkerView {
        feed: feeds::feed(id, gateways, &reports, silent_ms),
        ..row(id, view, gateways, &reports, facts.get(id))
    };
    let mut shown: Vec<WorkerView> = ids.iter().copied().map(row).collect();
    let is_unread = |(id, row): &(&WorkerId, &WorkerView)| {
        let publishes = |facts: &WorkerFacts| facts.has_events && facts.up == Some(true);
        facts.get(id).is_some_and(publishes)
            && (row.feed.as_ref()).is_none_or(|feed| feed.state == FeedHealth::Stale)
    };
    let unread = ids.into_iter().zip(&shown).filter(is_unread);
    let unread = unread.map(|(_, row)| row.id.clone()).collect();
    let mut feeds = FeedCounts::default();
    shown.iter().for_each(|row| feeds.add(row.feed.as_ref()));
    shown.sort_by_cached_key(|row| (row.up != Some(false), !row.differs, natural(&row.id)));
    let hidden = shown.len().saturating_sub(WORKERS_MAX) as u64;
    shown.truncate(WORKERS_MAX);
    Rows {
        shown,
        hidden,
        feeds,
        unread,
    }
}

fn row(
    id: &WorkerId,
    view: &MeshView,
    gateways: &[GatewayView],
    reports: &[Option<&GatewayReport>],
    facts: Option<&WorkerFacts>,
) -> WorkerView {
    let by: Vec<Option<CoverageView>> = reports
        .iter()
        .map(|report| coverage(id, (*report)?))
        .collect();
    let facts = facts.cloned().unwrap_or_default();
    let load = view.loads.get(id).copied().unwrap_or_default();
    let replicated = view.capacities.get(id).copied().flatten();
    let source = facts.capacity_source.or(replicated.map(|_| "mesh"));
    WorkerView {
        id: id.to_string(),
        url: facts.url,
        up: facts.up,
        capacity_tokens: facts.capacity_tokens.or(replicated),
        capacity_source: source.map(str::to_owned),
        requests: u64::from(load.requests),
        queued_tokens: load.queued_tokens,
        differs: differs(&by, gateways),
        feed: None,
        by,
    }
}

fn coverage(id: &WorkerId, report: &GatewayReport) -> Option<CoverageView> {
    let worker = report.workers.get(id)?;
    Some(CoverageView {
        incarnation: worker.value.incarnation,
        blocks: worker.value.blocks,
        digest: format!("{:016x}", worker.value.digest),
        watermark_ms: worker.value.watermark_ms,
        newest_ms: worker.value.newest_ms,
        age_ms: worker.age_ms,
    })
}

/// Returns whether replicas of different state groups differ. Within a group, differences result from ops in flight and from the
/// times of the reports.
fn differs(by: &[Option<CoverageView>], gateways: &[GatewayView]) -> bool {
    let known: Vec<(&CoverageView, u32)> = by
        .iter()
        .zip(gateways)
        .filter_map(|(row, gateway)| Some((row.as_ref()?, gateway.group?)))
        .collect();
    known.iter().any(|(one, a)| {
        known
            .iter()
            .any(|(other, b)| a != b && one.digest != other.digest)
    })
}
