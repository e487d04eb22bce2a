//! Metrics of the gateway: its state, workers, the process.
//!
//! Only configured workers have series, so that peers cannot create series.

use std::fmt::Error;
use std::sync::Arc;

use covey::Covey;
use covey_mesh::summary::WorkerSeen;
use covey_router::Router;
use covey_router::fleet::Worker;

use super::process;
use crate::http::budgets::Budgets;
use crate::lifecycle::{Lifecycle, Readiness};
use crate::telemetry::page::{Page, flag};

pub(super) fn write(
    page: &mut Page<'_>,
    lifecycle: &Lifecycle,
    budgets: &Budgets,
    router: &Router,
) -> Result<(), Error> {
    page.gauges(
        "covey_gateway_build_info",
        "Always 1; the label is the version of Covey",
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
        "1 if the gateway accepts clients",
        flag(lifecycle.readiness() == Readiness::Ready),
    )?;
    page.gauge(
        "covey_gateway_body_memory_bytes",
        "Memory for request bodies and unread responses, at most limits.body_memory",
        budgets.memory.used() as f64,
    )?;
    page.counter(
        "covey_router_placements",
        "Placements sent to the mesh thread",
        router.link().placements(),
    )?;
    page.counter(
        "covey_router_ops_dropped",
        "Local ops dropped because the queue to the mesh thread was full",
        router.link().dropped(),
    )?;
    process(page)
}

pub(super) fn workers(page: &mut Page<'_>, covey: &Covey) -> Result<(), Error> {
    let (router, roster) = (covey.router(), covey.router().roster());
    let ids: Vec<String> = roster
        .workers()
        .map(|worker| worker.id().to_string())
        .collect();
    let named: Vec<_> = ids
        .iter()
        .map(String::as_str)
        .zip(roster.workers())
        .collect();
    let mut gauges = |name, help, value: &dyn Fn(&Worker) -> Option<f64>| {
        page.gauges(
            name,
            help,
            "worker",
            named
                .iter()
                .filter_map(|(id, worker)| Some((*id, value(worker)?))),
        )
    };
    gauges(
        "covey_worker_up",
        "1 if the worker can be reached and is neither asleep nor stalled",
        &|worker| {
            // Not its eligibility: a drained worker is up.
            let health = worker.health();
            Some(flag(
                health.is_up()? && !health.is_asleep() && !health.is_stalled(),
            ))
        },
    )?;
    gauges(
        "covey_worker_owned",
        "1 if this gateway probes the worker for all gateways",
        &|worker| Some(flag(worker.is_owned())),
    )?;
    let configured = router.config().worker_capacity_tokens;
    gauges(
        "covey_worker_capacity_tokens",
        "Capacity of the cache of the worker",
        &|worker| Some(configured.or_else(|| worker.last_report()?.capacity_tokens)? as f64),
    )?;
    gauges(
        "covey_worker_incarnation",
        "Counter of the incarnation; it grows when the cache was lost",
        &|worker| {
            // A worker without a record has no incarnation.
            let counter = router.link().incarnation(worker.id()).counter;
            (counter > 0).then_some(counter as f64)
        },
    )?;
    gauges(
        "covey_worker_requests_in_flight",
        "Requests of this gateway in flight on the worker",
        &|worker| Some(worker.own_load().requests.into()),
    )?;
    gauges(
        "covey_worker_external_requests",
        "Requests on the worker that no connected gateway has sent",
        &|worker| Some(router.external_load(worker).requests.into()),
    )?;
    gauges(
        "covey_worker_queued_tokens",
        "Prompt tokens of this gateway that the worker has not computed yet",
        &|worker| Some(worker.own_load().queued_tokens as f64),
    )?;
    problems(page, router, &named)?;
    coverage(page, covey, &named)
}

fn problems(
    page: &mut Page<'_>,
    router: &Router,
    named: &[(&str, &Arc<Worker>)],
) -> Result<(), Error> {
    let reasons = named.iter().filter_map(|(id, worker)| {
        Some((*id, <&str>::from(router.eligibility(worker).err()?), 1.0))
    });
    page.gauges_by_two(
        "covey_worker_ineligible",
        "1 for the reason why the worker gets no requests",
        ["worker", "reason"],
        reasons,
    )?;
    let failures = named.iter().flat_map(|(id, worker)| {
        let failed = worker
            .probe_failures()
            .into_iter()
            .filter(|(_, it)| it.count > 0);
        failed.map(|(probe, it)| (*id, <&str>::from(probe), it.count))
    });
    page.counters_by_two(
        "covey_worker_probe_failures",
        "Failed reads of the models, metrics or server info of a healthy worker",
        ["worker", "probe"],
        failures,
    )
}

/// Writes the coverage of each worker in this replica. It is up to one second old.
fn coverage(
    page: &mut Page<'_>,
    covey: &Covey,
    named: &[(&str, &Arc<Worker>)],
) -> Result<(), Error> {
    let view = covey.mesh().view();
    let mine = view.gateways.first().map(|own| &own.workers);
    let summary = |worker: &Worker| Some(mine?.get(worker.id())?.value);
    let each = |value: fn(&WorkerSeen) -> Option<u64>| {
        named
            .iter()
            .filter_map(move |(id, worker)| Some((*id, value(summary(worker)?)? as f64)))
    };
    page.gauges(
        "covey_worker_blocks",
        "Blocks of the worker in this replica",
        "worker",
        each(|summary| Some(summary.blocks)),
    )?;
    let seconds = |(id, ms)| (id, ms / 1e3);
    page.gauges(
        "covey_worker_watermark_timestamp_seconds",
        "Blocks last used before this time were cut",
        "worker",
        each(|summary| summary.watermark_ms).map(seconds),
    )?;
    page.gauges(
        "covey_worker_newest_timestamp_seconds",
        "Time of the last placement on the worker",
        "worker",
        each(|summary| summary.newest_ms).map(seconds),
    )
}

fn process(page: &mut Page<'_>) -> Result<(), Error> {
    page.counter(
        "process_cpu_seconds",
        "CPU time of the process",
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
            "Start time of the process",
            process::start_unix_seconds(),
        ),
    ] {
        if let Some(value) = value {
            page.gauge(name, help, value)?;
        }
    }
    Ok(())
}
