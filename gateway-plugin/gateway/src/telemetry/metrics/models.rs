//! Metrics by model.

use std::collections::BTreeMap;
use std::fmt::Error;
use std::sync::Arc;

use covey::ANY_MODEL;
use covey_router::Router;
use covey_router::fleet::{ModelCard, Pool};

use crate::telemetry::counters::{CountersByModel, ModelRequests, ModelResults, UNKNOWN};
use crate::telemetry::page::Page;

/// Writes the counters and histograms of the requests.
pub(super) fn requests(
    page: &mut Page<'_>,
    router: &Router,
    counters: &CountersByModel,
) -> Result<(), Error> {
    let roster = router.roster();
    let exists = |id: &str| {
        roster
            .models()
            .find(Some(id))
            .is_some_and(|model| model.card().id() == id)
    };
    let mut models = counters.all(exists);
    // A rate includes the first requests only if the series existed before them.
    for model in roster.models().iter() {
        models
            .entry(model.card().id())
            .or_default()
            .requests
            .by_status
            .inc_by(200, 0);
    }
    let each = models
        .iter()
        .map(|(model, counters)| ([("model", model.as_str())], counters));
    ModelRequests::write(
        page,
        each.clone().map(|(labels, it)| (labels, &it.requests)),
    )?;
    let known = each.filter(|([(_, model)], _)| *model != UNKNOWN);
    ModelResults::write(page, known.map(|(labels, it)| (labels, &it.results)))
}

/// Writes the workers of each model, and the requests that wait for them.
pub(super) fn demand(page: &mut Page<'_>, router: &Router) -> Result<(), Error> {
    let roster = router.roster();
    let unnamed = roster.models().find(Some(ANY_MODEL));
    let (mut cold, mut workers) = (BTreeMap::new(), Vec::new());
    for model in roster.models().iter().chain(unnamed) {
        let eligible = roster
            .of(model.workers())
            .filter(|worker| router.eligibility(worker).is_ok())
            .count();
        workers.push((model.card().id(), "eligible", eligible));
        workers.push((
            model.card().id(),
            "ineligible",
            model.workers().len() - eligible,
        ));
        cold.insert(model.card().id(), 0);
    }
    for (name, requests) in router.cold_start_demand() {
        // A request can wait for a name that no worker has reported. Clients choose such names.
        let id = ModelCard::base(&name).id();
        let label = if cold.contains_key(&id) {
            id
        } else {
            UNKNOWN.to_owned()
        };
        *cold.entry(label).or_default() += requests;
    }
    page.gauges(
        "covey_model_cold_start_requests",
        "Requests that wait because their model has no healthy worker",
        "model",
        cold.iter().map(|(model, n)| (model.as_str(), *n as f64)),
    )?;
    let workers = workers
        .iter()
        .map(|(model, state, n)| (model.as_str(), *state, *n as f64));
    page.gauges_by_two(
        "covey_model_workers",
        "Workers of the model that are eligible, and that are not",
        ["model", "state"],
        workers,
    )?;
    queues(page, router)
}

fn queues(page: &mut Page<'_>, router: &Router) -> Result<(), Error> {
    let roster = router.roster();
    let of = |pool: &Arc<Pool>| (ModelCard::base(pool.name()).id(), pool.waiting() as f64);
    let waiting: Vec<_> = roster.models().pools().map(of).collect();
    page.gauge(
        "covey_gateway_waiting_requests",
        "Requests that wait in the gateway for a slot, for room in a cache, or for the cold start of a pool",
        waiting.iter().fold(0.0, |sum, (_, n)| sum + n),
    )?;
    page.gauges(
        "covey_model_waiting_requests",
        "Requests that wait for a slot of the pool, for room in its caches, or for its cold start",
        "model",
        waiting.iter().map(|(model, n)| (model.as_str(), *n)),
    )?;
    let pools = || {
        waiting
            .iter()
            .map(|(model, _)| model.as_str())
            .zip(roster.models().pools())
    };
    page.gauges(
        "covey_model_waiting_for_headroom_requests",
        "Requests that wait because they would evict live conversations",
        "model",
        pools().map(|(model, pool)| (model, pool.waiting_for_room() as f64)),
    )?;
    page.gauges("covey_model_working_set_ratio", "Tokens of live conversations as a share of the pool's caches; absent if too few return soon", "model", pools().filter_map(|(model, pool)| Some((model, router.working_set_share(pool)?))))
}
