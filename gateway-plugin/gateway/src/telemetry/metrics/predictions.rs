//! Metrics of token ids: the cost of tokenization, and the accuracy of predictions.

use std::fmt::Error;
use std::sync::Arc;

use covey_router::fleet::{CURVE_SIZES, Mismatch, ModelCard, Pool, Roster};
use covey_router::index::UnknownRule;
use covey_router::{ERROR_BUCKETS_TOKENS, Router};
use strum::VariantArray as _;

use crate::telemetry::page::{Page, flag};

const OUTCOMES: [&str; 3] = ["exact", "over", "under"];

pub(super) fn write(page: &mut Page<'_>, router: &Router) -> Result<(), Error> {
    page.gauge(
        "covey_gateway_tokenizer_cache_bytes",
        "Size of the cache of token ids",
        router.config().tokens.cached_bytes() as f64,
    )?;
    page.counters(
        "covey_gateway_untokenized_requests",
        "Requests looked up by text for lack of token ids, by reason",
        "reason",
        router.untokenized(),
    )?;
    let pending = router.pending_prompts();
    page.gauge(
        "covey_gateway_pending_prompts",
        "Prompts that this gateway announces until their placements arrive",
        pending.current as f64,
    )?;
    page.counter(
        "covey_gateway_dropped_pending_prompts",
        "Pending prompts that were dropped at the bound of a key or worker",
        pending.dropped,
    )?;
    write_curves(page, router)?;
    write_pools(page, &router.roster())?;
    write_accuracy(page, router)
}

fn write_accuracy(page: &mut Page<'_>, router: &Router) -> Result<(), Error> {
    let outcomes = router.predictions();
    let missing = UnknownRule::VARIANTS.iter().map(|unknown| unknown.name());
    page.counters(
        "covey_gateway_unknown_lanes_requests",
        "Requests routed without KV events because the lanes of their worker \
         are not fully known, by what is missing",
        "reason",
        missing.zip(outcomes.unknown_rules),
    )?;
    page.counters(
        "covey_gateway_prediction_requests",
        "Predictions by token ids: exact, too high (over), too low (under)",
        "outcome",
        OUTCOMES.into_iter().zip(outcomes.requests),
    )?;
    page.counters(
        "covey_gateway_prediction_tokens",
        "Tokens predicted and reported, only predicted, only reported",
        "outcome",
        OUTCOMES.into_iter().zip(outcomes.tokens),
    )?;
    let bounds = ERROR_BUCKETS_TOKENS
        .map(|bound| bound as f64)
        .into_iter()
        .chain([f64::INFINITY]);
    let buckets: Vec<(f64, u64)> = bounds.zip(outcomes.errors).collect();
    let [_, over, under] = outcomes.tokens;
    let count = outcomes.errors.iter().sum();
    page.histogram(
        "covey_gateway_prediction_error_tokens",
        "Tokens between prediction and report",
        (over + under) as f64,
        count,
        &buckets,
    )?;
    let of = |worker: &Arc<covey_router::fleet::Worker>| {
        let diagnosis = worker.detector().diagnose();
        (diagnosis.requests > 0).then(|| (worker.id().to_string(), diagnosis.mismatch))
    };
    let judged: Vec<(String, Option<Mismatch>)> =
        router.roster().workers().filter_map(of).collect();
    let gauges = judged.iter().flat_map(|(worker, found)| {
        Mismatch::ALL.map(|mismatch| {
            (
                worker.as_str(),
                mismatch.name(),
                flag(*found == Some(mismatch)),
            )
        })
    });
    page.gauges_by_two(
        "covey_worker_prediction_mismatch",
        "1 for the probable cause of wrong predictions",
        ["worker", "reason"],
        gauges,
    )
}

/// Writes what the gateway has learned about each pool.
fn write_pools(page: &mut Page<'_>, roster: &Roster) -> Result<(), Error> {
    let named = |pool: &Arc<Pool>| (ModelCard::base(pool.name()).id(), Arc::clone(pool));
    let pools: Vec<_> = roster.models().pools().map(named).collect();
    let sizes = pools
        .iter()
        .map(|(model, pool)| (model.as_str(), pool.bytes_per_token()));
    page.gauges(
        "covey_model_token_size_bytes",
        "Mean size of a token in the texts of the pool, learned from reports",
        "model",
        sizes,
    )?;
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
        "1 if KV events overrule placements for this kind of request; else 0, \
         with the likely cause",
        ["model", "kind", "reason"],
        checks,
    )
}

/// Writes the cache curves that are known.
fn write_curves(page: &mut Page<'_>, router: &Router) -> Result<(), Error> {
    let (roster, now_us) = (router.roster(), router.clock().now_us());
    let named = |pool: &Arc<Pool>| Some((ModelCard::base(pool.name()).id(), pool.curve(now_us)?));
    let curves: Vec<_> = roster.models().pools().filter_map(named).collect();
    let sizes = CURVE_SIZES.map(|size| size.to_string());
    let points = curves.iter().flat_map(|(model, curve)| {
        let points = sizes.iter().zip(curve.hit_ratios);
        points.map(move |(size, ratio)| (model.as_str(), size.as_str(), ratio))
    });
    page.gauges_by_two(
        "covey_pool_cache_curve_hit_ratio",
        "Hit ratio of the recent prompts with one pooled LRU cache; the size is a \
         multiple of the pool's capacity",
        ["model", "size"],
        points,
    )
}
