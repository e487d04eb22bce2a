//! Metrics of token ids: the cost of tokenization, and the accuracy of predictions.
//!
//! Not here: sums over all measured requests (`gateway`).

use std::fmt::Error;
use std::sync::Arc;

use covey::Router;
use covey::fleet::{CURVE_SIZES, Mismatch, ModelCard, Pool, Roster};
use covey::index::UnknownRule;
use covey::router::ERROR_BUCKETS_TOKENS;
use strum::VariantArray as _;

use super::page::{Page, flag};
use crate::app::Gateway;
use crate::telemetry::metrics::names;

/// Upper bounds of the histogram of tokenization, microseconds.
const TOKENIZE_BUCKETS_US: [u64; 10] = [
    50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000, 50_000, 250_000,
];
const OUTCOMES: [&str; 3] = ["exact", "over", "under"];

pub(super) fn write(page: &mut Page<'_>, gateway: &Gateway) -> Result<(), Error> {
    page.latency(
        names::TOKENIZE,
        &gateway.counters().tokenize,
        TOKENIZE_BUCKETS_US,
    )?;
    page.gauge(
        names::TOKENIZER_CACHE,
        gateway.router().config().tokens.cached_bytes() as f64,
    )?;
    page.counters(names::UNTOKENIZED, "reason", gateway.router().untokenized())?;
    let pending = gateway.router().pending_prompts();
    page.gauge(names::PENDING, pending.current as f64)?;
    page.counter(names::PENDING_DROPPED, pending.dropped)?;
    write_curves(page, gateway.router())?;
    write_pools(page, &gateway.router().roster())?;
    let outcomes = gateway.router().predictions();
    let missing = UnknownRule::VARIANTS.iter().map(|unknown| unknown.name());
    page.counters(
        names::UNKNOWN_LANES,
        "why",
        missing.zip(outcomes.unknown_rules),
    )?;
    page.counters(
        names::PREDICTIONS,
        "outcome",
        OUTCOMES.into_iter().zip(outcomes.requests),
    )?;
    page.counters(
        names::PREDICTION_TOKENS,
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
        names::PREDICTION_ERROR,
        (over + under) as f64,
        count,
        &buckets,
    )?;
    let of = |worker: &Arc<covey::Worker>| {
        let diagnosis = worker.detector().diagnose();
        (diagnosis.requests > 0).then(|| (worker.id().to_string(), diagnosis.mismatch))
    };
    let judged: Vec<(String, Option<Mismatch>)> =
        gateway.router().roster().workers().filter_map(of).collect();
    let gauges = judged.iter().flat_map(|(worker, found)| {
        Mismatch::ALL.map(|mismatch| {
            (
                worker.as_str(),
                mismatch.name(),
                flag(*found == Some(mismatch)),
            )
        })
    });
    page.gauges_by_two(names::WORKER_MISMATCH, ["worker", "why"], gauges)
}

/// Writes what the gateway has learned about each pool.
fn write_pools(page: &mut Page<'_>, roster: &Roster) -> Result<(), Error> {
    let named = |pool: &Arc<Pool>| (ModelCard::base(pool.name()).id(), Arc::clone(pool));
    let pools: Vec<_> = roster.models().pools().map(named).collect();
    let sizes = pools
        .iter()
        .map(|(model, pool)| (model.as_str(), pool.bytes_per_token()));
    page.gauges(names::MODEL_TOKEN_SIZE, "model", sizes)?;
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
    page.gauges_by(names::MODEL_SELF_CHECK, ["model", "kind", "why"], checks)
}

/// Writes the cache curves that are known.
fn write_curves(page: &mut Page<'_>, router: &Router) -> Result<(), Error> {
    let (roster, now_us) = (router.roster(), router.clock().now_us());
    let named = |pool: &Arc<Pool>| Some((ModelCard::base(pool.name()).id(), pool.curve(now_us)?));
    let curves: Vec<_> = roster.models().pools().filter_map(named).collect();
    let actual = curves
        .iter()
        .map(|(model, curve)| (model.as_str(), curve.actual));
    page.gauges(names::POOL_HIT_RATIO, "model", actual)?;
    let sizes = CURVE_SIZES.map(|size| size.to_string());
    let points = curves.iter().flat_map(|(model, curve)| {
        let points = sizes.iter().zip(curve.hit_ratios);
        points.map(move |(size, ratio)| (model.as_str(), size.as_str(), ratio))
    });
    page.gauges_by_two(names::POOL_CACHE_CURVE, ["model", "size"], points)
}
