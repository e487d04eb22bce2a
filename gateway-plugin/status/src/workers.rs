//! Builds the rows of workers from the reports of all gateways.

use std::collections::BTreeMap;
use std::sync::Arc;

use covey_crdt::id::WorkerId;
use covey_mesh::feed::FeedHealth;
use covey_mesh::summary::{Aged, GatewayReport, MeshView, WorkerSeen};
use serde::{Deserialize, Serialize};

use super::gateways::natural;
use super::worker::{WorkerState, WorkerView};
use super::worker_reports::{self, WorkerReports};
use super::{
    CoverageView, FeedCounts, GatewayView, ListedWorker, ResultsView, WORKERS_MAX, WorkerResults,
    feeds,
};

/// Rows of workers.
#[derive(Debug)]
pub(super) struct Rows {
    /// Up to [`WORKERS_MAX`] workers.
    pub(super) shown: Vec<ListedWorker>,
    /// Number of other workers.
    pub(super) hidden: u64,
    /// Feeds of all workers.
    pub(super) feeds: FeedCounts,
    /// All workers that are up and publish events that no gateway receives.
    pub(super) unread: Vec<String>,
}

/// Result of a search for workers.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct FoundWorkers {
    /// Names of the gateways, in the order of [`ListedWorker::coverage`].
    pub gateways: Vec<String>,
    /// Up to [`WORKERS_MAX`] workers: first the one with exactly this ID, then as in a snapshot.
    pub workers: Vec<ListedWorker>,
    /// Number of all workers that match.
    pub matches: u64,
}

/// The workers that a search returns first.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum WorkerOrder {
    /// The most requests.
    Rate,
    /// The highest share of failures.
    Errors,
    /// The longest median time to first token.
    Ttft,
    /// The longest time per output token.
    Tpot,
    /// The lowest cached share.
    Cached,
}

impl WorkerOrder {
    fn value(self, results: &ResultsView) -> Option<f64> {
        match self {
            Self::Rate => Some(results.requests_per_s),
            Self::Errors => results.failed_ratio,
            Self::Ttft => results.ttft_p50_ms,
            Self::Tpot => results.tpot_ms,
            Self::Cached => results.cache_hit_ratio.map(|it| 1.0 - it),
        }
    }
}

/// The input of a snapshot about all workers, including those that the snapshot does not list.
#[derive(Debug)]
pub struct WorkerIndex {
    /// Reports of the gateways.
    pub view: Arc<MeshView>,
    /// Local data about workers.
    pub local: BTreeMap<WorkerId, WorkerView>,
    /// Results of all gateways.
    pub results: WorkerResults,
    /// Those of them that have not started in time, sorted.
    pub overdue: Vec<WorkerId>,
    /// Age of `view` in milliseconds.
    pub silent_ms: u64,
}

impl WorkerIndex {
    /// Returns the workers whose ID, address or state contains `text`, ignoring case. `gateways` are those of the
    /// snapshot.
    #[must_use]
    pub fn search(
        &self,
        gateways: &[GatewayView],
        text: &str,
        order: Option<WorkerOrder>,
    ) -> FoundWorkers {
        let mut all = candidates(&self.view, gateways, &self.local, self.silent_ms);
        all.retain(|it| it.row.view.matches(text));
        let matches = all.len() as u64;
        FoundWorkers {
            gateways: gateways.iter().map(|row| row.name.clone()).collect(),
            workers: first_rows(all, text, &self.results, order),
            matches,
        }
    }
}

/// A worker that can be listed. Its row has no coverage yet, because few workers are listed.
struct Candidate<'a> {
    row: ListedWorker,
    reports: WorkerReports<'a>,
}

/// Returns the rows. `silent_ms` is the age of the view.
pub(super) fn rows(
    view: &MeshView,
    gateways: &[GatewayView],
    local: &BTreeMap<WorkerId, WorkerView>,
    results: &WorkerResults,
    silent_ms: u64,
) -> Rows {
    let all = candidates(view, gateways, local, silent_ms);
    let mut feeds = FeedCounts::default();
    all.iter().for_each(|it| feeds.add(it.row.feed.as_ref()));
    let unread = all.iter().filter(|Candidate { row, .. }| {
        let is_stale = (row.feed.as_ref()).is_none_or(|it| it.state == FeedHealth::Stale);
        row.view.has_events && row.view.up == Some(true) && is_stale
    });
    Rows {
        unread: unread.map(|it| it.row.view.id.clone()).collect(),
        hidden: all.len().saturating_sub(WORKERS_MAX) as u64,
        shown: first_rows(all, "", results, None),
        feeds,
    }
}

fn candidates<'a>(
    view: &'a MeshView,
    gateways: &[GatewayView],
    local: &'a BTreeMap<WorkerId, WorkerView>,
    silent_ms: u64,
) -> Vec<Candidate<'a>> {
    // Reports of an older replica ID do not describe the present one.
    let of = |gateway: &GatewayView| {
        let named = view
            .gateways
            .iter()
            .find(|report| report.name.as_str() == gateway.name);
        named.filter(|report| report.replica_id.to_string() == gateway.replica_id)
    };
    let reports: Vec<Option<&GatewayReport>> = gateways.iter().map(of).collect();
    let has_groups = gateways.iter().any(|row| row.group > Some(0));
    let candidate = |reports: WorkerReports<'a>| {
        let id = WorkerId::new(reports.name, reports.rank).ok()?;
        let mut worker = local.get(&id).cloned().unwrap_or_default();
        // The mesh also has the load and the capacity of workers that the viewer does not list.
        let load = view.loads.get(&id).copied().unwrap_or_default();
        worker.id = id.to_string();
        (worker.requests, worker.queued_tokens) = (load.requests.into(), load.queued_tokens);
        if worker.capacity_tokens.is_none() {
            worker.capacity_tokens = view.capacities.get(&id).copied().flatten();
            worker.capacity_source = worker.capacity_tokens.map(|_| "mesh".to_owned());
        }
        let row = ListedWorker {
            view: worker,
            feed: feeds::feed(&reports, gateways, silent_ms),
            differs: has_groups && differs(&reports, gateways),
            ..ListedWorker::default()
        };
        Some(Candidate { row, reports })
    };
    let all = worker_reports::collect(local.keys(), &reports);
    all.into_iter().filter_map(candidate).collect()
}

/// Returns the complete rows of the most important workers. The worker with the ID `first` precedes all others.
fn first_rows(
    mut all: Vec<Candidate<'_>>,
    first: &str,
    results: &WorkerResults,
    order: Option<WorkerOrder>,
) -> Vec<ListedWorker> {
    let of = |row: &ListedWorker| results.0.get(&row.view.id);
    all.sort_by_cached_key(|Candidate { row, .. }| {
        let is_up = row.view.state.is_none_or(|state| state == WorkerState::Up);
        let rank = [
            row.view.id != first,
            !row.view.has_problem(),
            of(row).is_none_or(|(_, slowness)| slowness.is_none()),
            !row.differs,
            is_up,
        ];
        // The bits of numbers without a sign have their order.
        let value = order
            .and_then(|order| order.value(&of(row)?.0))
            .map(f64::to_bits);
        (std::cmp::Reverse(value), rank, natural(&row.view.id))
    });
    let complete = |Candidate { row, reports, .. }| ListedWorker {
        coverage: (reports.coverage.iter())
            .map(|seen| seen.map(coverage))
            .collect(),
        results: of(&row).map(|it| it.0.clone()),
        slowness: of(&row).and_then(|it| it.1),
        ..row
    };
    all.into_iter().take(WORKERS_MAX).map(complete).collect()
}

fn coverage(worker: Aged<&WorkerSeen>) -> CoverageView {
    CoverageView {
        incarnation: worker.value.incarnation,
        blocks: worker.value.blocks,
        digest: format!("{:016x}", worker.value.digest),
        watermark_ms: worker.value.watermark_ms,
        newest_ms: worker.value.newest_ms,
        age_ms: worker.age_ms,
    }
}

/// Returns whether replicas of different state groups differ. Within a group, differences result from ops in flight and
/// from the times of the reports.
fn differs(worker: &WorkerReports<'_>, gateways: &[GatewayView]) -> bool {
    let rows = worker.coverage.iter().zip(gateways);
    let mut known = rows.filter_map(|(row, gateway)| Some(((*row)?.value.digest, gateway.group?)));
    let Some((digest, group)) = known.next() else {
        return false;
    };
    // If there are two digests and two groups, some pair of replicas differs in both.
    let (mut has_digests, mut has_groups) = (false, false);
    known.any(|other| {
        has_digests |= other.0 != digest;
        has_groups |= other.1 != group;
        has_digests && has_groups
    })
}
