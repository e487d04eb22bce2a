//! [`WorkerView`]: a worker as the page, the routes and the commands show it.
//!
//! A snapshot adds the reports of other gateways ([`ListedWorker`](crate::ListedWorker)). `/mesh` and `/doctor` add
//! the values that are too large or too costly for each second ([`WorkerDetails`](crate::WorkerDetails)).

use std::collections::BTreeMap;
use std::sync::Arc;

use covey_crdt::id::WorkerId;
use covey_router::fleet::{Ineligible, ModelCard, Worker};
use covey_router::{Role, Router};
use serde::{Deserialize, Serialize};

/// A worker, as one gateway sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct WorkerView {
    /// ID in the mesh.
    pub id: String,
    /// `None` if only other gateways list the worker.
    pub url: Option<String>,
    /// Its first base model; `None` until it has answered.
    pub pool: Option<String>,
    /// The part of a request that it computes: `both`, `prefill`, `decode` or `encode`.
    pub role: String,
    /// Counter of its incarnation in this replica. It grows with each restart.
    pub incarnation: u64,
    /// Whether this gateway can reach it; `None` before the first check.
    pub up: Option<bool>,
    /// `None` if only other gateways list the worker.
    pub state: Option<WorkerState>,
    /// Why it gets no requests: the name of an [`Ineligible`]. `None` if it is eligible.
    pub ineligible: Option<String>,
    /// Whether this gateway knows the endpoint of its KV events, and needs them.
    pub has_events: bool,
    /// Size of its cache.
    pub capacity_tokens: Option<u64>,
    /// Source of the capacity: `configured`, `probed` or `mesh`.
    pub capacity_source: Option<String>,
    /// Its requests in flight, over all live gateways.
    pub requests: u64,
    /// Its queued prompt tokens, over all live gateways.
    pub queued_tokens: u64,
}

impl WorkerView {
    /// Returns all workers of a router. `overdue` is sorted, and has the workers that have had enough time to start.
    #[must_use]
    pub fn of_all(router: &Router, overdue: &[WorkerId]) -> BTreeMap<WorkerId, Self> {
        let of = |worker: &Arc<Worker>| (worker.id().clone(), Self::of(router, worker, overdue));
        router.roster().workers().map(of).collect()
    }

    pub(crate) fn of(router: &Router, worker: &Worker, overdue: &[WorkerId]) -> Self {
        let (spec, description) = (worker.spec(), worker.description());
        let (eligibility, load) = (router.eligibility(worker), router.link().accounted(worker));
        let configured = router.config().worker_capacity_tokens;
        let probed = worker.last_report().and_then(|it| it.capacity_tokens);
        let source = configured
            .and(Some("configured"))
            .or(probed.and(Some("probed")));
        let is_overdue = overdue.binary_search(worker.id()).is_ok();
        Self {
            id: worker.id().to_string(),
            url: Some(spec.url.clone()),
            pool: description.base().map(|name| ModelCard::base(name).id()),
            role: <&str>::from(spec.role).to_owned(),
            incarnation: router.link().incarnation(worker.id()).counter,
            up: worker.health().is_up(),
            state: Some(WorkerState::of(worker, eligibility, is_overdue)),
            ineligible: eligibility.err().map(|reason| reason.to_string()),
            // The caches of the other roles do not affect the selection.
            has_events: matches!(spec.role, Role::Both | Role::Prefill)
                && description.events.is_some(),
            capacity_tokens: configured.or(probed),
            capacity_source: source.map(str::to_owned),
            requests: router.link().in_flight(worker).into(),
            queued_tokens: load.queued_tokens,
        }
    }

    /// Returns whether its ID, address or state contains `text`, ignoring case.
    pub(crate) fn matches(&self, text: &str) -> bool {
        let text = text.trim().to_lowercase();
        let state = self.state.map(WorkerState::name);
        let mut fields = [Some(self.id.as_str()), self.url.as_deref(), state]
            .into_iter()
            .flatten();
        fields.any(|field| field.to_lowercase().contains(&text))
    }

    pub(crate) fn has_problem(&self) -> bool {
        self.state.map_or(self.up == Some(false), |state| {
            use WorkerState::{Down, Ejected, Stalled};
            matches!(state, Down | Stalled | Ejected)
        })
    }
}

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

    fn of(worker: &Worker, eligibility: Result<(), Ineligible>, is_overdue: bool) -> Self {
        let health = worker.health();
        match eligibility {
            // A worker that has not started in time is an incident, and its state must agree.
            Err(Ineligible::Down) if is_overdue => Self::Down,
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
