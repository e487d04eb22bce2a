//! [`WorkerReport`] and [`PoolReport`]: the workers and pools of a gateway as JSON.

use std::sync::Arc;

use covey::fleet::{Ineligible, ModelCard, Pool};
use covey::{Router, Worker};
use serde::{Deserialize, Serialize};

/// A worker.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct WorkerReport {
    /// ID in the mesh.
    pub id: String,
    /// Its address.
    pub url: String,
    /// Its models and adapters. Empty until it has answered; `*` if it reports none.
    pub models: Vec<String>,
    /// Its context length.
    pub context_tokens: Option<u64>,
    /// Whether this gateway can reach it; `None` before the first check.
    pub up: Option<bool>,
    /// Why it gets no requests: the name of an [`Ineligible`]. `None` if it is eligible.
    pub ineligible: Option<String>,
    /// Whether it gets no new requests: it is not ready, or an operator has drained it.
    pub drained: bool,
    /// Requests of all connected gateways that it has.
    pub requests: u32,
    /// Boot ID of its last probe.
    pub boot_id: Option<String>,
    /// Capacity of its cache, configured or by the last probe.
    pub capacity_tokens: Option<u64>,
    /// Counter of its incarnation in this replica.
    pub incarnation: u64,
}

impl WorkerReport {
    pub(super) fn all(router: &Router) -> Vec<Self> {
        router
            .roster()
            .workers()
            .map(|worker| Self::of(router, worker))
            .collect()
    }

    fn of(router: &Router, worker: &Worker) -> Self {
        let (description, report) = (worker.description(), worker.last_report());
        let ineligible = router.eligibility(worker).err();
        let probed = report.as_ref().and_then(|report| report.capacity_tokens);
        Self {
            id: worker.id().to_string(),
            url: worker.spec().url.clone(),
            models: description.models.iter().map(ModelCard::id).collect(),
            context_tokens: description.context_tokens,
            up: worker.health().is_up(),
            ineligible: ineligible.map(|reason| reason.to_string()),
            drained: ineligible == Some(Ineligible::Drained),
            requests: router.link().accounted(worker).requests,
            capacity_tokens: router.config().worker_capacity_tokens.or(probed),
            boot_id: report.map(|report| report.boot_id),
            incarnation: router.link().incarnation(worker.id()).counter,
        }
    }
}

/// The workers that serve one base model.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PoolReport {
    /// The base model; `*` for workers that report none.
    pub model: String,
    /// Its adapters and second names.
    pub other_names: Vec<String>,
    /// Number of workers.
    pub workers: usize,
    /// Number of workers that can get requests.
    pub eligible_workers: usize,
    /// Number of requests that wait because all its engines are full.
    pub waiting_requests: usize,
}

impl PoolReport {
    pub(super) fn all(router: &Router) -> Vec<Self> {
        let roster = router.roster();
        let of = |pool: &Arc<Pool>| {
            let cards = roster.models().iter().map(|model| model.card());
            let others = cards.filter(|card| card.base == *pool.name() && card.name != card.base);
            let workers = roster.of(pool.workers());
            Self {
                model: ModelCard::base(pool.name()).id(),
                other_names: others.map(ModelCard::id).collect(),
                workers: pool.workers().len(),
                eligible_workers: workers
                    .filter(|worker| router.eligibility(worker).is_ok())
                    .count(),
                waiting_requests: pool.waiting(),
            }
        };
        roster.models().pools().map(of).collect()
    }
}
