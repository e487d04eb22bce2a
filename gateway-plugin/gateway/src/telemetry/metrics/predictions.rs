//! Metrics about tokenization and the accuracy of cache hit predictions.
//!
//! Predictions come from *placements* (prompts that a worker accepted earlier), *pending prompts* (requests in flight)
//! and the engine's *KV events*. Events take precedence once a *self-check* confirms that they match the gateway's
//! tokenization. A *pool* is the set of workers that serve one base model.

use std::fmt::Error;
use std::sync::Arc;

use covey_router::Router;
use covey_router::index::UnknownRule;
use covey_router::prediction::{CURVE_SIZES, Mismatch};
use covey_router::workers::{FleetSnapshot, ModelCard, Pool};
use strum::VariantArray as _;

use crate::telemetry::page::{Page, flag};

/// Writes all tokenization and prediction metrics.
pub(super) fn write(page: &mut Page<'_>, router: &Router) -> Result<(), Error> {
    page.counters(
        "covey_gateway_untokenized_requests",
        "Requests looked up by text because they could not be tokenized, by reason",
        "reason",
        router.untokenized(),
    )?;
    page.counters(
        "covey_gateway_unknown_lanes_requests",
        "Requests routed without KV events because the worker's cache layout is not fully known",
        "reason",
        UnknownRule::VARIANTS
            .iter()
            .map(|rule| (rule.name(), router.unknown_rule_requests(*rule))),
    )?;

    write_curves(page, router)?;
    write_self_checks(page, &router.fleet_snapshot())?;
    write_mismatches(page, router)
}

/// Writes the diagnosed cause of mispredictions for each worker that has measured requests.
fn write_mismatches(page: &mut Page<'_>, router: &Router) -> Result<(), Error> {
    let mut diagnoses = Vec::new();
    for worker in router.fleet_snapshot().workers() {
        let diagnosis = worker.detector().diagnose();
        if diagnosis.requests > 0 {
            diagnoses.push((worker.id().to_string(), diagnosis.mismatch));
        }
    }

    let gauges = diagnoses.iter().flat_map(|(worker, diagnosed)| {
        Mismatch::VARIANTS.iter().map(|&mismatch| {
            (
                worker.as_str(),
                mismatch.name(),
                flag(*diagnosed == Some(mismatch)),
            )
        })
    });
    page.gauges_by_two(
        "covey_worker_prediction_mismatch",
        "1 for the likely cause of the worker's mispredictions",
        ["worker", "reason"],
        gauges,
    )
}

/// Writes each pool's self-check results.
fn write_self_checks(page: &mut Page<'_>, fleet: &FleetSnapshot) -> Result<(), Error> {
    let with_model_id = |pool: &Arc<Pool>| (ModelCard::base(pool.name()).id(), Arc::clone(pool));
    let pools: Vec<_> = fleet.models().pools().map(with_model_id).collect();

    let checks = pools.iter().flat_map(|(model, pool)| {
        pool.checks().map(|(kind, result)| {
            let cause = result.state.cause();
            let labels = [
                model.as_str(),
                kind.name(),
                cause.map_or("none", Mismatch::name),
            ];
            (labels, flag(cause.is_none()))
        })
    });
    page.gauges_by(
        "covey_model_self_check_passed",
        "1 if KV events passed the self-check for this request kind, or 0 with the likely cause",
        ["model", "kind", "reason"],
        checks,
    )
}

/// Writes each pool's hit rate curve, which estimates the cache hit rate at other cache sizes.
fn write_curves(page: &mut Page<'_>, router: &Router) -> Result<(), Error> {
    let fleet = router.fleet_snapshot();
    let now = router.clock().now();
    let with_model_id =
        |pool: &Arc<Pool>| Some((ModelCard::base(pool.name()).id(), pool.curve(now)?));
    let curves: Vec<_> = fleet.models().pools().filter_map(with_model_id).collect();

    let sizes = CURVE_SIZES.map(|size| size.to_string());
    let points = curves.iter().flat_map(|(model, curve)| {
        let points = sizes.iter().zip(curve.hit_ratios);
        points.map(move |(size, ratio)| (model.as_str(), size.as_str(), ratio))
    });
    page.gauges_by_two(
        "covey_pool_cache_curve_hit_ratio",
        "Estimated hit rate with one pooled LRU cache, sized as a multiple of the pool's capacity",
        ["model", "size"],
        points,
    )
}
