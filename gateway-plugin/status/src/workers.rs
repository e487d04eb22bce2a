//! Builds a snapshot's worker rows, and searches among all workers.
//!
//! A fleet can have thousands of workers, so a snapshot lists only those most likely to need attention. Each row
//! combines the local router's view with the worker's *coverage* (what each gateway's replica says it has cached) and
//! its *feed* (its stream of KV events). A *state group* is a set of gateways whose replicas are in sync.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use covey_crdt::id::WorkerId;
use covey_mesh::subscriber::FeedHealth;
use covey_mesh::summary::{Aged, MeshView, WorkerSummary};
use serde::{Deserialize, Serialize};

use super::gateways::{current_report, natural_sort_key};
use super::worker::{WorkerState, WorkerView};
use super::worker_reports::{self, WorkerReports};
use super::{
    CoverageView, FeedCounts, GatewayView, ListedWorker, ResultsView, WORKERS_MAX, WorkerResults,
    feeds,
};

/// The worker-related parts of a snapshot.
#[derive(Debug)]
pub(super) struct Rows {
    /// Up to [`WORKERS_MAX`] workers.
    pub(super) shown: Vec<ListedWorker>,
    /// The number of workers left out.
    pub(super) hidden: u64,
    /// The feed states of all workers, including those left out.
    pub(super) feeds: FeedCounts,
    /// The IDs of all running workers that publish KV events that no gateway receives.
    pub(super) unread: Vec<String>,
}

/// The result of a worker search.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub struct FoundWorkers {
    /// The gateway names, in the same order as [`ListedWorker::coverage`].
    pub gateways: Vec<String>,
    /// Up to [`WORKERS_MAX`] matching workers. By default, an exact ID match comes first, and the rest are ordered as
    /// in a snapshot.
    pub workers: Vec<ListedWorker>,
    /// The total number of matching workers.
    pub matches: u64,
}

/// The sort order of a worker search.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum WorkerOrder {
    /// Highest request rate first.
    Rate,
    /// Highest failure rate first.
    Errors,
    /// Highest median time to first token first.
    Ttft,
    /// Highest time per output token first.
    Tpot,
    /// Lowest cache hit rate first.
    Cached,
}

impl WorkerOrder {
    /// Returns the value to sort by, in descending order. The value is never negative.
    fn sort_value(self, results: &ResultsView) -> Option<f64> {
        match self {
            Self::Rate => Some(results.requests_per_s),
            Self::Errors => results.failed_ratio,
            Self::Ttft => results.ttft_p50_ms,
            Self::Tpot => results.tpot_ms,
            Self::Cached => results.cache_hit_ratio.map(|hit_ratio| 1.0 - hit_ratio),
        }
    }
}

/// The worker data behind a snapshot, retained so that a search can find workers that the snapshot left out.
#[derive(Debug)]
pub struct WorkerIndex {
    /// The latest report from each gateway.
    pub view: Arc<MeshView>,
    /// The workers as the local router sees them.
    pub local: BTreeMap<WorkerId, WorkerView>,
    /// Each worker's recent request results across all gateways.
    pub results: WorkerResults,
    /// The sorted IDs of the workers that failed to start in time.
    pub overdue: Vec<WorkerId>,
    /// The age of `view`, in milliseconds.
    pub silent_ms: u64,
}

impl WorkerIndex {
    /// Finds the workers whose ID, address, model, zone or state contains `text`, ignoring case. The state of a slow
    /// worker includes "slower". `gateways` must come from the corresponding snapshot.
    #[must_use]
    pub fn search(
        &self,
        gateways: &[GatewayView],
        text: &str,
        order: Option<WorkerOrder>,
    ) -> FoundWorkers {
        let mut candidates = candidates(&self.view, gateways, &self.local, self.silent_ms);
        let finds_slow = "slower".contains(&text.trim().to_lowercase());
        candidates.retain(|Candidate { row, .. }| {
            let stats = self.results.0.get(&row.view.id);
            let is_slow = stats.is_some_and(|stats| stats.slowdown.is_some());
            row.view.matches(text) || (finds_slow && is_slow)
        });

        FoundWorkers {
            gateways: gateways.iter().map(|row| row.name.clone()).collect(),
            matches: candidates.len() as u64,
            workers: top_rows(&self.view, candidates, text, &self.results, order),
        }
    }
}

/// A worker that may be listed. Coverage and results are added to its row only if it makes the list.
struct Candidate<'a> {
    row: ListedWorker,
    reports: WorkerReports<'a>,
}

impl Candidate<'_> {
    fn into_full_row(mut self, view: &MeshView, results: &WorkerResults) -> ListedWorker {
        let stats = results.0.get(&self.row.view.id);

        // A worker that the viewer does not list has the zone that other gateways give it.
        if self.row.view.url.is_none() {
            self.row.view.zone = stats.and_then(|stats| stats.zone.clone());
        }

        let coverage = self.reports.coverage.iter();
        ListedWorker {
            coverage: coverage
                .map(|report| Some(coverage_view(view, (*report)?)))
                .collect(),
            results: stats.and_then(|stats| stats.results.clone()),
            uptime_ms: stats.and_then(|stats| stats.uptime_ms),
            restarts: stats.map_or(0, |stats| stats.restarts),
            slowness: stats.and_then(|stats| stats.slowdown),
            ..self.row
        }
    }
}

/// Selects the workers that a snapshot lists, and summarizes the feeds of all workers. `silent_ms` is the age of
/// `view`.
pub(super) fn rows(
    view: &MeshView,
    gateways: &[GatewayView],
    local: &BTreeMap<WorkerId, WorkerView>,
    results: &WorkerResults,
    silent_ms: u64,
) -> Rows {
    let candidates = candidates(view, gateways, local, silent_ms);

    let mut feeds = FeedCounts::default();
    let mut unread = Vec::new();
    for Candidate { row, .. } in &candidates {
        let feed = row.feed.as_ref();
        feeds.add(feed);

        let expects_events = row.view.has_events && row.view.up == Some(true);
        if expects_events && feed.is_none_or(|feed| feed.state == FeedHealth::Stale) {
            unread.push(row.view.id.clone());
        }
    }

    Rows {
        unread,
        hidden: candidates.len().saturating_sub(WORKERS_MAX) as u64,
        shown: top_rows(view, candidates, "", results, None),
        feeds,
    }
}

/// Returns a candidate for every worker that the local router or any gateway's report knows, unless no
/// reachable gateway lists or uses it.
fn candidates<'a>(
    view: &'a MeshView,
    gateways: &[GatewayView],
    local: &'a BTreeMap<WorkerId, WorkerView>,
    silent_ms: u64,
) -> Vec<Candidate<'a>> {
    let gateway_reports: Vec<_> = gateways
        .iter()
        .map(|gateway| current_report(view, gateway))
        .collect();
    // State groups are numbered from 0.
    let has_several_groups = gateways.iter().any(|gateway| gateway.group > Some(0));

    let mut candidates = Vec::new();
    for reports in worker_reports::collect(local.keys(), &gateway_reports) {
        let Ok(id) = WorkerId::new(reports.name, reports.rank) else {
            continue;
        };
        // The replica keeps workers that may only be cut off (I22), but they are not part of the visible fleet.
        if view.unlisted.contains(&id) && !local.contains_key(&id) && !view.loads.contains_key(&id)
        {
            continue;
        }

        let row = ListedWorker {
            view: merged_view(&id, local.get(&id), view),
            feed: feeds::feed(&reports, gateways, silent_ms),
            differs: has_several_groups && differs_between_groups(&reports, gateways),
            ..ListedWorker::default()
        };
        candidates.push(Candidate { row, reports });
    }
    candidates
}

/// Adds the replicated load and cache size to the local view of a worker. The mesh has both even for workers that the
/// local router does not know.
fn merged_view(id: &WorkerId, local: Option<&WorkerView>, mesh: &MeshView) -> WorkerView {
    let mut worker = local.cloned().unwrap_or_default();
    worker.id = id.to_string();
    worker.engine = Default::default();
    worker.is_in_maintenance = false;

    let load = mesh.loads.get(id).copied().unwrap_or_default();
    worker.requests = load.requests.into();
    worker.queued_tokens = load.queued_tokens;

    if worker.capacity_tokens.is_none() {
        worker.capacity_tokens = mesh.capacities.get(id).copied().flatten();
        worker.capacity_source = worker.capacity_tokens.is_some().then(|| "mesh".to_owned());
    }
    worker
}

/// Returns full rows for the first [`WORKERS_MAX`] candidates, sorted by `order` if given, then by relevance, and then
/// by ID.
fn top_rows(
    view: &MeshView,
    mut candidates: Vec<Candidate<'_>>,
    search_text: &str,
    results: &WorkerResults,
    order: Option<WorkerOrder>,
) -> Vec<ListedWorker> {
    candidates.sort_by_cached_key(|Candidate { row, .. }| {
        let stats = results.0.get(&row.view.id);

        // Floats are not `Ord`, but non-negative ones sort the same way as their bit patterns.
        let value = order
            .and_then(|order| order.sort_value(stats?.results.as_ref()?))
            .map(f64::to_bits);

        // Reasons to list a worker, most important first.
        let relevance = [
            row.view.id == search_text,
            row.view.has_problem(),
            stats.is_some_and(|stats| stats.slowdown.is_some() || stats.restarts > 1),
            row.differs,
            row.view.state.is_some_and(|state| state != WorkerState::Up),
        ];
        (
            Reverse(value),
            Reverse(relevance),
            natural_sort_key(&row.view.id),
        )
    });

    candidates
        .into_iter()
        .take(WORKERS_MAX)
        .map(|candidate| candidate.into_full_row(view, results))
        .collect()
}

fn coverage_view(view: &MeshView, report: Aged<&WorkerSummary>) -> CoverageView {
    CoverageView {
        incarnation: report.value.incarnation,
        blocks: report.value.blocks,
        digest: format!("{:016x}", report.value.digest),
        watermark_ms: report.value.watermark_ms.map(|ms| view.unix_ms(ms)),
        newest_ms: report.value.newest_ms.map(|ms| view.unix_ms(ms)),
        age_ms: report.age_ms,
    }
}

/// Returns whether two replicas in different state groups disagree on a worker's coverage. Differences within a group
/// are harmless: they come from updates in flight, or from reports taken at different times.
fn differs_between_groups(worker: &WorkerReports<'_>, gateways: &[GatewayView]) -> bool {
    let mut replicas = worker
        .coverage
        .iter()
        .zip(gateways)
        .filter_map(|(report, gateway)| Some((report.as_ref()?.value.digest, gateway.group?)));
    let Some((first_digest, first_group)) = replicas.next() else {
        return false;
    };

    // There is no need to compare all pairs. Given two distinct digests and two distinct groups, some pair differs in
    // both.
    let has_several_digests = replicas.clone().any(|(digest, _)| digest != first_digest);
    has_several_digests && replicas.any(|(_, group)| group != first_group)
}
