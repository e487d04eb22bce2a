//! Metrics by model, and tokens by API key.

use std::collections::BTreeMap;
use std::fmt::Error;
use std::sync::Arc;

use covey::fleet::{ModelCard, Pool};
use covey::{ANY_MODEL, Router};

use super::names::{self, Named};
use super::page::Page;
use crate::http::KeyUsage;
use crate::telemetry::model_counters::{ModelCounters, UNKNOWN};
use crate::telemetry::tokens::{SOURCES, TokenCounts};

/// Writes the counters and histograms of the requests.
pub(super) fn requests(
    page: &mut Page<'_>,
    router: &Router,
    counters: &ModelCounters,
) -> Result<(), Error> {
    let roster = router.roster();
    let exists = |id: &str| {
        roster
            .models()
            .find(Some(id))
            .is_some_and(|model| model.card().id() == id)
    };
    let mut models = counters.snapshot(exists);
    // A rate includes the first requests only if the series existed before them.
    for model in roster.models().iter() {
        models
            .entry(model.card().id())
            .or_default()
            .requests
            .entry(200)
            .or_default();
    }
    let each = || {
        models
            .iter()
            .map(|(model, counts)| (model.as_str(), counts))
    };
    let requests: Vec<_> = each()
        .flat_map(|(model, counts)| {
            counts
                .requests
                .iter()
                .map(move |(status, n)| (model, status.to_string(), *n))
        })
        .collect();
    let requests = requests
        .iter()
        .map(|(model, status, n)| (*model, status.as_str(), *n));
    page.counters_by_two(names::MODEL_REQUESTS, ["model", "status"], requests)?;
    let served = || each().filter(|(model, _)| *model != UNKNOWN);
    page.histograms(
        names::MODEL_FIRST_TOKEN,
        "model",
        served().map(|(model, counts)| (model, &counts.first_token)),
    )?;
    let per_token = served().map(|(model, counts)| (model, &counts.per_output_token));
    page.histograms(names::MODEL_PER_OUTPUT_TOKEN, "model", per_token)?;
    let through_mesh = served().map(|(model, counts)| (model, counts.through_mesh_tokens));
    page.counters(names::MODEL_THROUGH_MESH, "model", through_mesh)?;
    let sums: Vec<_> = served()
        .map(|(model, counts)| (model, counts.tokens))
        .collect();
    tokens(page, names::MODEL_TOKENS, "model", &sums)
}

/// Writes the tokens by API key.
pub(super) fn keys(page: &mut Page<'_>, keys: &[Arc<KeyUsage>]) -> Result<(), Error> {
    let sums: Vec<_> = keys
        .iter()
        .map(|key| (key.name.as_str(), *key.tokens.lock()))
        .collect();
    tokens(page, names::KEY_TOKENS, "key", &sums)
}

fn tokens(
    page: &mut Page<'_>,
    [prompt, cached, output]: [Named; 3],
    label: &str,
    sums: &[(&str, TokenCounts)],
) -> Result<(), Error> {
    let by_source = |of: fn(&TokenCounts) -> [u64; 2]| {
        sums.iter().flat_map(move |(name, sums)| {
            SOURCES
                .into_iter()
                .zip(of(sums))
                .map(|(source, n)| (*name, source, n))
        })
    };
    page.counters_by_two(prompt, [label, "source"], by_source(|sums| sums.prompt))?;
    page.counters(
        cached,
        label,
        sums.iter().map(|(name, sums)| (*name, sums.cached)),
    )?;
    page.counters_by_two(output, [label, "source"], by_source(|sums| sums.output))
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
        names::MODEL_COLD_START,
        "model",
        cold.iter().map(|(model, n)| (model.as_str(), *n as f64)),
    )?;
    let workers = workers
        .iter()
        .map(|(model, state, n)| (model.as_str(), *state, *n as f64));
    page.gauges_by_two(names::MODEL_WORKERS, ["model", "state"], workers)?;
    let of = |pool: &Arc<Pool>| (ModelCard::base(pool.name()).id(), pool.waiting() as f64);
    let waiting: Vec<_> = roster.models().pools().map(of).collect();
    page.gauge(
        names::WAITING,
        waiting.iter().fold(0.0, |sum, (_, n)| sum + n),
    )?;
    page.gauges(
        names::MODEL_WAITING,
        "model",
        waiting.iter().map(|(model, n)| (model.as_str(), *n)),
    )
}
