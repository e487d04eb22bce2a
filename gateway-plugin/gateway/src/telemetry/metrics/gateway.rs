//! Metrics about the gateway process and its workers.
//!
//! Only workers in this gateway's fleet have series, so peers cannot inflate the cardinality. The gateway's *replica*
//! is its copy of the shared coverage. An *op* is one update to the coverage.

use std::fmt::Error;
use std::sync::Arc;

use covey::Covey;
use covey_router::Router;
use covey_router::workers::Worker;

use super::process;
use crate::http::budgets::Budgets;
use crate::lifecycle::{Lifecycle, Readiness};
use crate::telemetry::page::{Page, flag};

/// Writes the gateway's version, readiness and resource usage, and the ops that it dropped.
pub(super) fn write(
    page: &mut Page<'_>,
    lifecycle: &Lifecycle,
    budgets: &Budgets,
    router: &Router,
) -> Result<(), Error> {
    page.gauges(
        "covey_gateway_build_info",
        "Always 1; the label holds the Covey version",
        "version",
        [(env!("CARGO_PKG_VERSION"), 1.0)],
    )?;
    page.gauge(
        "covey_gateway_uptime_seconds",
        "Seconds since the process started",
        lifecycle.uptime().as_secs_f64(),
    )?;
    page.gauge(
        "covey_gateway_ready",
        "1 if the gateway is ready to accept requests",
        flag(lifecycle.readiness() == Readiness::Ready),
    )?;
    page.gauge(
        "covey_gateway_body_memory_bytes",
        "Memory used to buffer requests and responses, up to limits.body_memory",
        budgets.memory.used() as f64,
    )?;

    page.counter(
        "covey_router_ops_dropped",
        "Local ops dropped because the queue to the mesh thread was full",
        router.link().dropped(),
    )?;

    process(page)
}

/// Writes each worker's health, cache capacity and load.
pub(super) fn workers(page: &mut Page<'_>, covey: &Covey) -> Result<(), Error> {
    let router = covey.router();
    let fleet = router.fleet_snapshot();
    let ids: Vec<String> = fleet
        .workers()
        .map(|worker| worker.id().to_string())
        .collect();
    let workers: Vec<_> = ids
        .iter()
        .map(String::as_str)
        .zip(fleet.workers())
        .collect();

    let mut gauges = |name, help, value: &dyn Fn(&Worker) -> Option<f64>| {
        worker_gauge(page, &workers, name, help, value)
    };
    gauges(
        "covey_worker_up",
        "1 if the worker can be reached and is neither asleep nor stalled",
        &|worker| {
            // Health differs from eligibility: a drained worker receives no requests, but is still up.
            let health = worker.health();
            Some(flag(
                health.is_up()? && !health.is_asleep() && !health.is_stalled(),
            ))
        },
    )?;
    gauges(
        "covey_worker_owned",
        "1 if this gateway probes the worker on behalf of all gateways",
        &|worker| Some(flag(worker.is_probe_owner())),
    )?;

    let configured_capacity = router.config().worker_capacity_tokens;
    gauges(
        "covey_worker_capacity_tokens",
        "The worker's KV cache capacity",
        &|worker| {
            Some(configured_capacity.or_else(|| worker.last_report()?.capacity_tokens)? as f64)
        },
    )?;
    gauges(
        "covey_worker_incarnation",
        "The worker's incarnation number, which increases whenever its cache is lost",
        &|worker| {
            // The counter is 0 until some gateway has reached the worker.
            let counter = router.link().incarnation(worker.id()).counter;
            (counter > 0).then_some(counter as f64)
        },
    )?;

    gauges(
        "covey_worker_external_requests",
        "Requests on the worker that did not come from a connected gateway",
        &|worker| Some(router.external_load(worker).requests.into()),
    )?;
    gauges(
        "covey_worker_queued_tokens",
        "Prompt tokens from this gateway that are waiting for prefill on the worker",
        &|worker| Some(worker.local_load().queued_tokens as f64),
    )?;

    controllers(page, router, &workers)?;
    problems(page, router, &workers)?;
    coverage(page, covey, &workers)
}

/// Writes the limits that admission control has set for each worker, and the KV cache usage that it reacts to.
fn controllers(
    page: &mut Page<'_>,
    router: &Router,
    workers: &[(&str, &Arc<Worker>)],
) -> Result<(), Error> {
    worker_gauge(
        page,
        workers,
        "covey_worker_concurrency_limit",
        "The most requests that all gateways together may send the worker; absent if there is no limit",
        &|worker| router.concurrency_limit(worker).map(f64::from),
    )?;
    worker_gauge(
        page,
        workers,
        "covey_worker_kv_budget_ratio",
        "The cache size that admission control assumes, as a multiple of the stated size",
        &Worker::kv_budget_ratio,
    )?;
    worker_gauge(
        page,
        workers,
        "covey_worker_kv_usage_ratio",
        "Fraction of the KV cache that running requests occupy, according to the engine",
        &Worker::kv_usage_ratio,
    )
}

/// Writes a gauge with one series per worker, skipping workers whose value is unknown.
fn worker_gauge(
    page: &mut Page<'_>,
    workers: &[(&str, &Arc<Worker>)],
    name: &'static str,
    help: &str,
    value: &dyn Fn(&Worker) -> Option<f64>,
) -> Result<(), Error> {
    let values = workers
        .iter()
        .filter_map(|(id, worker)| Some((*id, value(worker)?)));
    page.gauges(name, help, "worker", values)
}

/// Writes why workers are excluded from routing, and how often their probes failed.
fn problems(
    page: &mut Page<'_>,
    router: &Router,
    workers: &[(&str, &Arc<Worker>)],
) -> Result<(), Error> {
    let reasons = workers.iter().filter_map(|(id, worker)| {
        Some((*id, <&str>::from(router.eligibility(worker).err()?), 1.0))
    });
    page.gauges_by_two(
        "covey_worker_ineligible",
        "1 if the worker is excluded from routing, labeled with the reason",
        ["worker", "reason"],
        reasons,
    )?;

    let failures = workers.iter().flat_map(|(id, worker)| {
        let failed = worker
            .probe_failures()
            .into_iter()
            .filter(|(_, failure)| failure.count > 0);
        failed.map(|(probe, failure)| (*id, <&str>::from(probe), failure.count))
    });
    page.counters_by_two(
        "covey_worker_probe_failures",
        "Failed attempts to fetch a healthy worker's model list, metrics or server info",
        ["worker", "probe"],
        failures,
    )
}

/// Writes how many blocks the local replica holds for each worker, and its eviction watermark. The values may be up to
/// one second out of date.
fn coverage(
    page: &mut Page<'_>,
    covey: &Covey,
    workers: &[(&str, &Arc<Worker>)],
) -> Result<(), Error> {
    let view = covey.mesh().view();
    // The first gateway in the view is this one.
    let summaries = view.gateways.first().map(|local| &local.workers);
    let summary = |worker: &Worker| Some(summaries?.get(worker.id())?.value);

    worker_gauge(
        page,
        workers,
        "covey_worker_blocks",
        "Blocks that this gateway's index holds for the worker",
        &|worker| Some(summary(worker)?.blocks as f64),
    )?;
    worker_gauge(
        page,
        workers,
        "covey_worker_watermark_timestamp_seconds",
        "Blocks last used before this time are considered evicted",
        &|worker| Some(view.unix_ms(summary(worker)?.watermark_ms?) as f64 / 1e3),
    )
}

/// Writes the standard Prometheus process metrics that are available on this platform.
fn process(page: &mut Page<'_>) -> Result<(), Error> {
    page.counter(
        "process_cpu_seconds",
        "Total user and system CPU time",
        process::cpu_seconds(),
    )?;

    for (name, help, value) in [
        (
            "process_resident_memory_bytes",
            "Resident memory",
            process::resident_bytes(),
        ),
        (
            "process_open_fds",
            "Open file descriptors",
            process::open_fds(),
        ),
        (
            "process_start_time_seconds",
            "Process start time since the Unix epoch",
            process::start_unix_seconds(),
        ),
    ] {
        if let Some(value) = value {
            page.gauge(name, help, value)?;
        }
    }
    Ok(())
}
