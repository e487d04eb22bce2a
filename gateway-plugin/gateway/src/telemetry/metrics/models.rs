//! Per-model metrics: requests, available workers and queues. A *pool* is the set of workers that serve one base model.

use std::collections::BTreeMap;
use std::fmt::Error;

use covey::ANY_MODEL;
use covey_router::Router;
use covey_router::workers::ModelCard;

use crate::telemetry::counters::{CountersByModel, ModelRequests, ModelResults, UNKNOWN};
use crate::telemetry::page::Page;

/// Writes each model's request counters and latency histograms.
pub(super) fn requests(
    page: &mut Page<'_>,
    router: &Router,
    counters: &CountersByModel,
) -> Result<(), Error> {
    let fleet = router.fleet_snapshot();
    let exists = |id: &str| {
        fleet
            .models()
            .find(Some(id))
            .is_some_and(|model| model.card().id() == id)
    };
    let mut models = counters.all(exists);

    // Export zeros for models without traffic, so that PromQL's `rate()` sees their first requests.
    for model in fleet.models().iter() {
        models
            .entry(model.card().id())
            .or_default()
            .requests
            .by_status
            .inc_by(200, 0);
    }

    let labeled = models
        .iter()
        .map(|(model, counters)| ([("model", model.as_str())], counters));
    ModelRequests::write(
        page,
        labeled
            .clone()
            .map(|(labels, counters)| (labels, &counters.requests)),
    )?;

    let known = labeled.filter(|([(_, model)], _)| *model != UNKNOWN);
    ModelResults::write(
        page,
        known.map(|(labels, counters)| (labels, &counters.results)),
    )
}

/// Writes each model's worker count and the requests that are waiting for those workers.
pub(super) fn demand(page: &mut Page<'_>, router: &Router) -> Result<(), Error> {
    let fleet = router.fleet_snapshot();
    let wildcard = fleet.models().find(Some(ANY_MODEL));

    let mut cold_starts = BTreeMap::new();
    let mut workers = Vec::new();
    for model in fleet.models().iter().chain(wildcard) {
        let eligible = fleet
            .resolve(model.workers())
            .filter(|worker| router.eligibility(worker).is_ok())
            .count();
        workers.push((model.card().id(), "eligible", eligible));
        workers.push((
            model.card().id(),
            "ineligible",
            model.workers().len() - eligible,
        ));
        cold_starts.insert(model.card().id(), 0);
    }

    for (name, requests) in router.cold_start_demand() {
        // Clients can request arbitrary model names, so unknown names share one label to bound the cardinality.
        let id = ModelCard::base(&name).id();
        let label = if cold_starts.contains_key(&id) {
            id
        } else {
            UNKNOWN.to_owned()
        };
        *cold_starts.entry(label).or_default() += requests;
    }

    page.gauges(
        "covey_model_cold_start_requests",
        "Requests queued because their model has no healthy worker",
        "model",
        cold_starts
            .iter()
            .map(|(model, count)| (model.as_str(), *count as f64)),
    )?;
    let workers = workers
        .iter()
        .map(|(model, state, count)| (model.as_str(), *state, *count as f64));
    page.gauges_by_two(
        "covey_model_workers",
        "The model's workers, by whether they are eligible for requests",
        ["model", "state"],
        workers,
    )?;

    queues(page, router)
}

/// Writes the queue depths, and the working set size on which admission control is based.
fn queues(page: &mut Page<'_>, router: &Router) -> Result<(), Error> {
    let fleet = router.fleet_snapshot();
    let waiting: Vec<_> = fleet
        .models()
        .pools()
        .map(|pool| (ModelCard::base(pool.name()).id(), pool.waiting() as f64))
        .collect();
    page.gauge(
        "covey_gateway_waiting_requests",
        "Requests queued in this gateway for an engine slot, KV cache headroom or a cold start",
        waiting.iter().fold(0.0, |sum, (_, count)| sum + count),
    )?;
    page.gauges(
        "covey_model_waiting_requests",
        "Requests queued for an engine slot, KV cache headroom or a cold start, by model",
        "model",
        waiting
            .iter()
            .map(|(model, count)| (model.as_str(), *count)),
    )?;

    let pools = waiting
        .iter()
        .map(|(model, _)| model.as_str())
        .zip(fleet.models().pools());
    let pools: Vec<_> = pools.collect();
    page.gauges(
        "covey_model_waiting_for_headroom_requests",
        "Requests queued by admission control because they would evict live conversations",
        "model",
        pools
            .iter()
            .map(|&(model, pool)| (model, pool.waiting_for_headroom() as f64)),
    )?;
    page.gauges(
        "covey_model_working_set_ratio",
        "Live conversation tokens divided by cache capacity; absent if few conversations resume",
        "model",
        pools
            .iter()
            .filter_map(|&(model, pool)| Some((model, router.working_set_ratio(pool)?))),
    )
}
