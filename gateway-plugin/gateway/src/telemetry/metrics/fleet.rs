//! Mesh-wide request statistics, copied from the dashboard snapshot so that Grafana shows the same numbers.
//!
//! Every gateway exports values for the whole mesh, so aggregate them with `max`, not `sum`. The snapshot's row limits
//! bound the cardinality.

use std::fmt::Error;

use covey_status::{MeshSnapshot, ModelView, OUTCOMES, ResultsView};

use crate::telemetry::page::Page;

/// The labels and statistics of one model, tenant or worker.
type Row<'a> = (Vec<(&'a str, &'a str)>, &'a ResultsView);
/// Extracts a gauge's value, if it is known.
type Value = fn(&ResultsView) -> Option<f64>;

/// The gauges exported for every model, tenant and worker, as (name suffix, help text, value).
const RESULTS: [(&str, &str, Value); 9] = [
    (
        "output_tokens_per_second",
        "Output tokens per second",
        |results| Some(results.output_tokens_per_s),
    ),
    (
        "requests_per_second",
        "Finished requests per second (last 10 s for models)",
        |results| Some(results.requests_per_s),
    ),
    (
        "failed_ratio",
        "Fraction of requests that failed or were abandoned (last 10 s for models)",
        |results| results.failed_ratio,
    ),
    (
        "goodput_ratio",
        "Fraction of requests that met the SLO",
        |results| results.goodput_ratio,
    ),
    (
        "cache_hit_ratio",
        "Cache hit rate, as a fraction of prompt tokens",
        |results| results.cache_hit_ratio,
    ),
    (
        "concurrent_requests",
        "Mean number of queued or running requests",
        |results| Some(results.concurrency),
    ),
    (
        "ttft_p50_seconds",
        "Median time to first token (TTFT)",
        |results| Some(results.ttft_p50_ms? / 1e3),
    ),
    (
        "ttft_p99_seconds",
        "99th percentile time to first token (TTFT)",
        |results| Some(results.ttft_p99_ms? / 1e3),
    ),
    (
        "tpot_seconds",
        "Mean time per output token (TPOT)",
        |results| Some(results.tpot_ms? / 1e3),
    ),
];

/// Writes the statistics for all models, tenants and workers in the snapshot.
pub(super) fn write(page: &mut Page<'_>, snapshot: &MeshSnapshot) -> Result<(), Error> {
    let outcomes = OUTCOMES.map(|outcome| {
        let rate = snapshot.results.outcomes_per_s.get(outcome);
        (vec![("outcome", outcome)], rate.copied().unwrap_or(0.0))
    });
    page.labeled_gauges(
        "covey_fleet_requests_per_second",
        "Requests per second by outcome, including those that reach no pool; whole mesh, last 10 s",
        outcomes,
    )?;

    let mut models = Vec::new();
    for model in &snapshot.models {
        models.push((vec![("model", &*model.name)], &model.results));
    }
    write_results(page, "model", &models)?;
    write_breakdowns(page, "model", &models)?;

    let mut tenants = Vec::new();
    for tenant in &snapshot.tenants {
        let labels = vec![("tenant", &*tenant.name), ("model", &*tenant.model)];
        tenants.push((labels, &tenant.results));
    }
    write_results(page, "tenant", &tenants)?;
    write_breakdowns(page, "tenant", &tenants)?;

    let mut workers = Vec::new();
    for worker in &snapshot.workers {
        if let Some(results) = &worker.results {
            workers.push((vec![("worker", &*worker.view.id)], results));
        }
    }
    write_results(page, "worker", &workers)?;

    write_capacity(page, &snapshot.models)
}

/// Writes every gauge in [`RESULTS`]. `subject` is `model`, `tenant` or `worker`.
fn write_results(page: &mut Page<'_>, subject: &str, rows: &[Row<'_>]) -> Result<(), Error> {
    RESULTS.iter().try_for_each(|(name, help, value)| {
        let values = rows
            .iter()
            .filter_map(|(labels, results)| Some((labels.clone(), value(results)?)));
        page.labeled_gauges(
            &format!("covey_fleet_{subject}_{name}"),
            &format!("{help}; whole mesh, last minute"),
            values,
        )
    })
}

/// Writes cache misses by cause and request latency by phase. `subject` is `model` or `tenant`.
fn write_breakdowns(page: &mut Page<'_>, subject: &str, rows: &[Row<'_>]) -> Result<(), Error> {
    let mut causes = Vec::new();
    let mut phases = Vec::new();
    for (labels, results) in rows {
        let with_label = |label| [&labels[..], &[label]].concat();

        if let Some(misses) = results.miss_causes {
            for (cause, ratio) in [
                ("new", misses.new),
                ("evicted", misses.evicted),
                ("elsewhere", misses.elsewhere),
                ("lost", misses.lost),
                ("unexpected", misses.unexpected),
            ] {
                causes.push((with_label(("cause", cause)), ratio));
            }
        }
        if let Some(times) = results.time_ms {
            for (phase, ms) in [
                ("queue", Some(times.queue)),
                ("first_token", times.first_token),
                ("decoding", Some(times.decoding)),
            ] {
                phases.extend(ms.map(|ms| (with_label(("phase", phase)), ms / 1e3)));
            }
        }
    }

    page.labeled_gauges(
        &format!("covey_fleet_{subject}_cache_miss_cause_ratio"),
        "Cache misses by cause, as a fraction of uncached prompt tokens; whole mesh, last minute",
        causes,
    )?;
    page.labeled_gauges(
        &format!("covey_fleet_{subject}_phase_seconds"),
        "Mean request latency by phase; whole mesh, last minute",
        phases,
    )
}

/// Writes the autoscaling signals for each model's worker pool: queue depth, utilization and required size.
fn write_capacity(page: &mut Page<'_>, pools: &[ModelView]) -> Result<(), Error> {
    let mut waiting = Vec::new();
    let mut utilization = Vec::new();
    let mut needed = Vec::new();
    let mut cheapest = Vec::new();

    for pool in pools {
        let model = ("model", pool.name.as_str());
        let queue = pool.queue;
        waiting.push((
            vec![model, ("place", "gateways")],
            queue.queued_at_gateways.into(),
        ));
        waiting.push((
            vec![model, ("place", "engines")],
            queue.queued_at_engines.into(),
        ));

        let Some(headroom) = &pool.headroom else {
            continue;
        };
        utilization.push((
            vec![model, ("resource", "compute")],
            headroom.compute_utilization,
        ));
        if let Some(ratio) = headroom.cache_utilization {
            utilization.push((vec![model, ("resource", "cache")], ratio));
        }
        needed.push((vec![model], headroom.needed_workers));
        if let Some(id) = headroom.cheapest_worker.as_deref() {
            cheapest.push((vec![model, ("worker", id)], 1.0));
        }
    }

    page.labeled_gauges(
        "covey_fleet_model_waiting_requests",
        "Requests queued in the gateways and in the engines, for autoscaling; whole mesh",
        waiting,
    )?;
    page.labeled_gauges(
        "covey_fleet_model_utilization_ratio",
        "The pool's compute and KV cache utilization; last minute",
        utilization,
    )?;
    page.labeled_gauges(
        "covey_fleet_model_needed_workers",
        "Minimum number of workers needed to serve the last minute's traffic within the SLO",
        needed,
    )?;
    page.labeled_gauges(
        "covey_fleet_model_cheapest_worker",
        "1 for the worker whose cache saved the fewest tokens in the last minute",
        cheapest,
    )
}
