//! [`WorkerView`] is the basic description of a worker that the dashboard, the admin endpoints and the commands share.
//!
//! Snapshots extend it with other gateways' reports ([`ListedWorker`](crate::ListedWorker)). `/mesh` and `/doctor`
//! extend it with values that are too large or too expensive to compute every second
//! ([`WorkerDetails`](crate::WorkerDetails)).

use std::collections::BTreeMap;

use covey_crdt::id::WorkerId;
use covey_router::workers::{Ineligible, ModelCard, Worker};
use covey_router::{Role, Router};
use serde::{Deserialize, Serialize};

use crate::engine_reading::EngineReading;

/// A worker, as one gateway sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct WorkerView {
    /// The worker's ID in the mesh.
    pub id: String,
    /// The worker's address, or `None` if only other gateways know the worker.
    pub url: Option<String>,
    /// The worker's zone, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, ts(optional))]
    pub zone: Option<String>,
    /// The worker's primary base model, or `None` until it responds.
    pub pool: Option<String>,
    /// The stage of a request that the worker handles: `both`, `prefill`, `decode` or `encode`.
    pub role: String,
    /// A counter that increases whenever the worker restarts.
    pub incarnation: u64,
    /// Whether this gateway can reach the worker. `None` before the first health check.
    pub up: Option<bool>,
    /// The worker's state, or `None` if only other gateways know the worker.
    pub state: Option<WorkerState>,
    /// Why the worker gets no requests, as the name of an [`Ineligible`] variant. `None` if it is eligible.
    pub ineligible: Option<String>,
    /// Whether this gateway knows the worker's KV event endpoint, and needs the events for routing.
    pub has_events: bool,
    /// The KV cache size.
    pub capacity_tokens: Option<u64>,
    /// Where the cache size comes from: `configured`, `probed` or `mesh`.
    pub capacity_source: Option<String>,
    /// The requests in flight from all live gateways.
    pub requests: u64,
    /// The prompt tokens awaiting prefill, from all live gateways.
    pub queued_tokens: u64,
    /// The requests on the worker that no connected gateway has sent.
    pub external_requests: u32,
    /// The most requests that all gateways together may send the worker, or `None` if there is no limit.
    pub concurrency_limit: Option<u32>,
    /// The percentage of the KV cache that running requests occupy, according to the engine.
    pub kv_usage_percent: Option<u32>,
    /// The cache size that admission control assumes, as a percentage of the stated size.
    pub kv_budget_percent: Option<u32>,
    /// Whether an operator has drained, disabled or removed the worker.
    #[serde(skip)]
    pub is_in_maintenance: bool,
    /// The input from which restarts and the engine's own cache hit rate are derived.
    #[serde(skip)]
    pub engine: EngineReading,
}

impl WorkerView {
    /// Describes a router's workers, keyed by ID. `overdue` is the sorted list of workers that failed to start in time.
    #[must_use]
    pub fn by_id(router: &Router, overdue: &[WorkerId]) -> BTreeMap<WorkerId, Self> {
        router
            .fleet_snapshot()
            .workers()
            .map(|worker| (worker.id().clone(), Self::new(router, worker, overdue)))
            .collect()
    }

    /// Describes one worker. `overdue` is the sorted list of workers that failed to start in time.
    pub(crate) fn new(router: &Router, worker: &Worker, overdue: &[WorkerId]) -> Self {
        let spec = worker.spec();
        let description = worker.description();
        let eligibility = router.eligibility(worker);
        let load = router.link().mesh_load(worker);
        let is_overdue = overdue.binary_search(worker.id()).is_ok();

        // A configured cache size overrides the one that the engine reports.
        let configured_capacity = router.config().worker_capacity_tokens;
        let report = worker.last_report();
        let probed_capacity = report.as_ref().and_then(|report| report.capacity_tokens);
        let capacity_source = match (configured_capacity, probed_capacity) {
            (Some(_), _) => Some("configured"),
            (None, Some(_)) => Some("probed"),
            (None, None) => None,
        };

        Self {
            id: worker.id().to_string(),
            url: Some(spec.url.clone()),
            zone: worker.zone().map(|zone| zone.to_string()),
            pool: description.base().map(|name| ModelCard::base(name).id()),
            role: <&str>::from(spec.role).to_owned(),
            incarnation: router.link().incarnation(worker.id()).counter,
            up: worker.health().is_up(),
            state: Some(WorkerState::new(worker, eligibility, is_overdue)),
            ineligible: eligibility.err().map(|reason| reason.to_string()),
            // Routing ignores the caches of decode and encode workers.
            has_events: matches!(spec.role, Role::Both | Role::Prefill)
                && description.events.is_some(),
            capacity_tokens: configured_capacity.or(probed_capacity),
            capacity_source: capacity_source.map(str::to_owned),
            requests: router.link().in_flight(worker).into(),
            queued_tokens: load.queued_tokens,
            external_requests: router.external_load(worker).requests,
            concurrency_limit: router.concurrency_limit(worker),
            kv_usage_percent: worker.kv_usage_ratio().map(percent),
            kv_budget_percent: worker.kv_budget_ratio().map(percent),
            is_in_maintenance: router.is_in_maintenance(worker),
            engine: EngineReading {
                context_tokens: description.context_tokens,
                ..report.map(EngineReading::from).unwrap_or_default()
            },
        }
    }

    /// Returns whether the worker's ID, address, model, zone or state contains `text`, ignoring case.
    pub(crate) fn matches(&self, text: &str) -> bool {
        let text = text.trim().to_lowercase();
        let state = self.state.map(WorkerState::name);
        let mut fields = [
            Some(self.id.as_str()),
            self.url.as_deref(),
            self.pool.as_deref(),
            self.zone.as_deref(),
            state,
        ]
        .into_iter()
        .flatten();
        fields.any(|field| field.to_lowercase().contains(&text))
    }

    /// Returns whether the worker has failed, as opposed to being deliberately out of service.
    pub(crate) fn has_problem(&self) -> bool {
        match self.state {
            Some(state) => matches!(
                state,
                WorkerState::Down | WorkerState::Stalled | WorkerState::Ejected
            ),
            None => self.up == Some(false),
        }
    }
}

/// Whether a worker gets requests from this gateway, and if not, why.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum WorkerState {
    /// The worker gets requests.
    Up,
    /// The worker has never passed a health check, and may still be loading its model.
    Starting,
    /// The worker is no longer ready, or an operator drained or removed it.
    Drained,
    /// An operator has disabled the worker.
    Disabled,
    /// The engine is in sleep mode.
    Asleep,
    /// Health checks or connections are failing.
    Down,
    /// The worker has requests but is making no progress.
    Stalled,
    /// Outlier detection ejected the worker because it keeps failing requests.
    Ejected,
}

impl WorkerState {
    /// Returns the name used in snapshots.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// Maps the router's eligibility decision to a displayed state. A worker that has never been up counts as starting,
    /// unless `is_overdue` says that its startup grace period has run out.
    fn new(worker: &Worker, eligibility: Result<(), Ineligible>, is_overdue: bool) -> Self {
        let health = worker.health();
        match eligibility {
            Err(Ineligible::Disabled) => Self::Disabled,
            // An overdue worker raises a `worker_down` incident, so it must be shown as down too.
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

fn percent(ratio: f64) -> u32 {
    (100.0 * ratio).round() as u32
}
