//! Builds the rows of workers from the reports of all gateways.
//!
//! Not here: the state of feeds (`feeds`).

use std::collections::BTreeMap;
use std::sync::Arc;

use covey::fleet::{Ineligible, ModelCard};
use covey::{Role, Router, Worker};
use covey_crdt::id::WorkerId;
use covey_mesh::feed::FeedHealth;
use covey_mesh::summary::{Aged, GatewayReport, MeshView, WorkerSeen};
use serde::{Deserialize, Serialize};

use super::rows::natural;
use super::worker_reports::{self, WorkerReports};
use super::{CoverageView, FeedCounts, GatewayView, WORKERS_MAX, WorkerView, feeds};

/// Whether a worker gets requests from the viewer, or why not.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum WorkerState {
    /// It gets requests.
    Up,
    /// It has never passed a health check, and can still be loading its model.
    Starting,
    /// It is no longer ready, or an operator has drained or removed it.
    Drained,
    /// Its engine sleeps.
    Asleep,
    /// Health checks or connections fail.
    Down,
    /// It has requests and computes nothing.
    Stalled,
    /// It has failed several requests in a row.
    Ejected,
}

impl WorkerState {
    /// Returns its name in snapshots.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }

    fn of(router: &Router, worker: &Worker) -> Self {
        let health = worker.health();
        match router.eligibility(worker) {
            Err(Ineligible::Drained | Ineligible::Down) if !health.was_up() => Self::Starting,
            Err(Ineligible::Drained | Ineligible::Removed) => Self::Drained,
            Err(Ineligible::Asleep) => Self::Asleep,
            Err(Ineligible::Down) => Self::Down,
            Err(Ineligible::Stalled) => Self::Stalled,
            Err(Ineligible::Ejected) => Self::Ejected,
            _ if health.is_up().is_none() => Self::Starting,
            _ => Self::Up,
        }
    }
}

/// Local data of the viewer about a worker.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WorkerFacts {
    /// Its address.
    pub url: Option<String>,
    /// Whether it can be reached; `None` before the first check.
    pub up: Option<bool>,
    /// Whether it gets requests, or why not.
    pub state: Option<WorkerState>,
    /// Its first base model; `None` until it has answered.
    pub pool: Option<String>,
    /// Why it gets no requests: the name of an [`Ineligible`]. `None` if it is eligible.
    pub ineligible: Option<String>,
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
                state: Some(WorkerState::of(router, worker)),
                pool: worker
                    .description()
                    .base()
                    .map(|name| ModelCard::base(name).id()),
                ineligible: router
                    .eligibility(worker)
                    .err()
                    .map(|reason| reason.to_string()),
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

/// Result of a search for workers.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct FoundWorkers {
    /// Names of the gateways, in the order of [`WorkerView::by`].
    pub gateways: Vec<String>,
    /// Up to [`WORKERS_MAX`] workers: first the one with exactly this ID, then as in a snapshot.
    pub workers: Vec<WorkerView>,
    /// Number of all workers that match.
    pub matches: u64,
}

/// The input of a snapshot about all workers, including those that the snapshot does not list.
#[derive(Debug)]
pub struct WorkerIndex {
    /// Reports of the gateways.
    pub view: Arc<MeshView>,
    /// Local data about workers.
    pub facts: BTreeMap<WorkerId, WorkerFacts>,
    /// Age of `view` in milliseconds.
    pub silent_ms: u64,
}

impl WorkerIndex {
    /// Returns the workers whose ID, address or state contains `text`, ignoring case. `gateways` are those of the snapshot.
    #[must_use]
    pub fn search(&self, gateways: &[GatewayView], text: &str) -> FoundWorkers {
        let mut all = candidates(&self.view, gateways, &self.facts, self.silent_ms);
        all.retain(|it| it.row.matches(text));
        let matches = all.len() as u64;
        FoundWorkers {
            gateways: gateways.iter().map(|row| row.name.clone()).collect(),
            workers: first_rows(all, text),
            matches,
        }
    }
}

impl WorkerView {
    /// Returns whether its ID, address or state contains `text`, ignoring case.
    fn matches(&self, text: &str) -> bool {
        let text = text.trim().to_lowercase();
        let state = self.state.map(WorkerState::name);
        let mut fields = [Some(self.id.as_str()), self.url.as_deref(), state]
            .into_iter()
            .flatten();
        fields.any(|field| field.to_lowercase().contains(&text))
    }

    fn has_problem(&self) -> bool {
        self.state.map_or(self.up == Some(false), |state| {
            use WorkerState::{Down, Ejected, Stalled};
            matches!(state, Down | Stalled | Ejected)
        })
    }
}

/// A worker that can be listed. Its row has no coverage yet, because few workers are listed.
struct Candidate<'a> {
    row: WorkerView,
    reports: WorkerReports<'a>,
    /// Whether it is up and publishes events that no gateway receives.
    is_unread: bool,
}

/// Returns the rows. `silent_ms` is the age of the view.
pub(super) fn rows(
    view: &MeshView,
    gateways: &[GatewayView],
    facts: &BTreeMap<WorkerId, WorkerFacts>,
    silent_ms: u64,
) -> Rows {
    let all = candidates(view, gateways, facts, silent_ms);
    let mut feeds = FeedCounts::default();
    all.iter().for_each(|it| feeds.add(it.row.feed.as_ref()));
    let unread = all.iter().filter(|it| it.is_unread);
    Rows {
        unread: unread.map(|it| it.row.id.clone()).collect(),
        hidden: all.len().saturating_sub(WORKERS_MAX) as u64,
        shown: first_rows(all, ""),
        feeds,
    }
}

fn candidates<'a>(
    view: &'a MeshView,
    gateways: &[GatewayView],
    facts: &'a BTreeMap<WorkerId, WorkerFacts>,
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
        let facts = facts.get(&id);
        let row = WorkerView {
            feed: feeds::feed(&reports, gateways, silent_ms),
            differs: has_groups && differs(&reports, gateways),
            ..row(&id, view, facts)
        };
        let is_unread = facts.is_some_and(|facts| facts.has_events && facts.up == Some(true))
            && (row.feed.as_ref()).is_none_or(|feed| feed.state == FeedHealth::Stale);
        Some(Candidate {
            row,
            reports,
            is_unread,
        })
    };
    let all = worker_reports::collect(facts.keys(), &reports);
    all.into_iter().filter_map(candidate).collect()
}

/// Returns the complete rows of the most important workers. The worker with the ID `first` precedes all others.
fn first_rows(mut all: Vec<Candidate<'_>>, first: &str) -> Vec<WorkerView> {
    all.sort_by_cached_key(|Candidate { row, .. }| {
        let is_up = row.state.is_none_or(|state| state == WorkerState::Up);
        let rank = [row.id != first, !row.has_problem(), !row.differs, is_up];
        (rank, natural(&row.id))
    });
    let complete = |Candidate { row, reports, .. }| WorkerView {
        by: (reports.coverage.iter())
            .map(|seen| seen.map(coverage))
            .collect(),
        ..row
    };
    all.into_iter().take(WORKERS_MAX).map(complete).collect()
}

fn row(id: &WorkerId, view: &MeshView, facts: Option<&WorkerFacts>) -> WorkerView {
    let facts = facts.cloned().unwrap_or_default();
    let load = view.loads.get(id).copied().unwrap_or_default();
    let replicated = view.capacities.get(id).copied().flatten();
    let source = facts.capacity_source.or(replicated.map(|_| "mesh"));
    WorkerView {
        id: id.to_string(),
        url: facts.url,
        up: facts.up,
        state: facts.state,
        capacity_tokens: facts.capacity_tokens.or(replicated),
        capacity_source: source.map(str::to_owned),
        requests: u64::from(load.requests),
        queued_tokens: load.queued_tokens,
        ..WorkerView::default()
    }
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

/// Returns whether replicas of different state groups differ. Within a group, differences result from ops in flight and from the
/// times of the reports.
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
