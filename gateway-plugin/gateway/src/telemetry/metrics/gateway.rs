//! Metrics of the gateway: requests, cached tokens, workers, the process.
//!
//! Not here: the mesh. Only configured workers have series, so that peers cannot create series.

use std::fmt::Error;
use std::sync::Arc;

use covey::Worker;
use covey::router::Outcome;
use covey_mesh::summary::WorkerSeen;
use strum::VariantArray as _;

use super::page::{Page, flag};
use super::process;
use crate::app::{Gateway, Readiness};
use crate::http::Fault;
use crate::telemetry::metrics::names;

/// Upper bounds of the lookup histogram, microseconds.
const LOOKUP_BUCKETS_US: [u64; 12] = [2, 5, 10, 15, 20, 30, 50, 75, 100, 250, 1_000, 10_000];
/// Upper bounds of the histogram of waiting times, microseconds.
const WAITED_BUCKETS_US: [u64; 12] = [
    1_000, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000, 2_500_000,
    10_000_000, 60_000_000,
];

pub(super) fn write(page: &mut Page<'_>, gateway: &Gateway) -> Result<(), Error> {
    requests(page, gateway)?;
    cache(page, gateway)?;
    workers(page, gateway)?;
    #[cfg(feature = "otel")]
    if gateway.config().traces.is_some() {
        let spans = crate::telemetry::otel::span_counts();
        let outcomes = [
            ("exported", spans.exported),
            ("dropped", spans.dropped),
            ("failed", spans.failed),
        ];
        page.counters(names::TRACE_SPANS, "outcome", outcomes)?;
    }
    process(page)
}

fn requests(page: &mut Page<'_>, gateway: &Gateway) -> Result<(), Error> {
    let counters = gateway.counters();
    page.gauges(
        names::BUILD_INFO,
        "version",
        [(env!("CARGO_PKG_VERSION"), 1.0)],
    )?;
    page.gauge(names::UPTIME, gateway.uptime().as_secs_f64())?;
    page.gauge(names::READY, flag(gateway.readiness() == Readiness::Ready))?;
    let outcomes = Outcome::VARIANTS
        .iter()
        .map(|outcome| (outcome.name(), counters.outcome_count(*outcome)));
    page.counters(names::DECISIONS, "outcome", outcomes)?;
    page.counters(
        names::ERRORS,
        "reason",
        Fault::VARIANTS
            .iter()
            .map(|fault| (fault.name(), counters.fault_count(*fault))),
    )?;
    let keys = gateway.keys();
    let of_key = |at: usize| {
        keys.iter()
            .map(move |key| (key.name.as_str(), key.counts()[at]))
    };
    page.counters(names::KEY_REQUESTS, "key", of_key(0))?;
    page.counters(names::KEY_REJECTED, "key", of_key(1))?;
    page.gauges(
        names::KEY_IN_FLIGHT,
        "key",
        of_key(2).map(|(key, count)| (key, count as f64)),
    )?;
    let [same, other, selected, mesh] = counters.shadow_counts();
    page.counters(
        names::SHADOW_REQUESTS,
        "outcome",
        [("same", same), ("other", other)],
    )?;
    page.counters(
        names::SHADOW_TOKENS,
        "role",
        [("selected", selected), ("mesh", mesh)],
    )?;
    page.counter(names::RETRIES, counters.retry_count())?;
    page.counter(names::CLIENT_ABORTS, counters.client_gone_count())?;
    page.counter(names::RESPONSES_UNREAD, counters.unmeasured_count())?;
    page.gauge(names::IN_FLIGHT, counters.in_flight() as f64)?;
    page.gauge(names::BODY_MEMORY, gateway.budgets.memory.used() as f64)?;
    let classes = ["1xx", "2xx", "3xx", "4xx", "5xx"];
    page.counters(
        names::STATUSES,
        "class",
        classes.into_iter().zip(counters.status_counts()),
    )?;
    page.latency(names::LOOKUP, &counters.lookup, LOOKUP_BUCKETS_US)?;
    page.latency(names::WAITED, &counters.waited, WAITED_BUCKETS_US)
}

fn cache(page: &mut Page<'_>, gateway: &Gateway) -> Result<(), Error> {
    let sums = gateway.counters().token_sums();
    page.counter(names::MEASURED, sums.requests)?;
    page.counter(names::PROMPT_TOKENS, sums.prompt)?;
    page.counter(names::PREDICTED_TOKENS, sums.predicted)?;
    page.counter(names::CACHED_TOKENS, sums.cached)?;
    let link = gateway.router().link();
    page.counter(names::PLACEMENTS, link.placements())?;
    page.counter(names::OPS_DROPPED, link.dropped())
}

fn workers(page: &mut Page<'_>, gateway: &Gateway) -> Result<(), Error> {
    let (router, roster) = (gateway.router(), gateway.router().roster());
    let ids: Vec<String> = roster
        .workers()
        .map(|worker| worker.id().to_string())
        .collect();
    let named: Vec<_> = ids
        .iter()
        .map(String::as_str)
        .zip(roster.workers())
        .collect();
    let mut gauges = |name, value: &dyn Fn(&Worker) -> Option<f64>| {
        page.gauges(
            name,
            "worker",
            named
                .iter()
                .filter_map(|(id, worker)| Some((*id, value(worker)?))),
        )
    };
    gauges(names::WORKER_UP, &|worker| {
        // Not its eligibility: a drained worker is up.
        let health = worker.health();
        Some(flag(
            health.is_up()? && !health.is_asleep() && !health.is_stalled(),
        ))
    })?;
    let configured = router.config().worker_capacity_tokens;
    gauges(names::WORKER_CAPACITY, &|worker| {
        Some(configured.or_else(|| worker.last_report()?.capacity_tokens)? as f64)
    })?;
    gauges(names::WORKER_INCARNATION, &|worker| {
        // A worker without a record has no incarnation.
        let counter = router.link().incarnation(worker.id()).counter;
        (counter > 0).then_some(counter as f64)
    })?;
    gauges(names::WORKER_REQUESTS, &|worker| {
        Some(worker.own_load().requests.into())
    })?;
    gauges(names::WORKER_EXTERNAL_LOAD, &|worker| {
        Some(router.external_load(worker).requests.into())
    })?;
    gauges(names::WORKER_QUEUED, &|worker| {
        Some(worker.own_load().queued_tokens as f64)
    })?;
    let reasons = named.iter().filter_map(|(id, worker)| {
        Some((*id, <&str>::from(router.eligibility(worker).err()?), 1.0))
    });
    page.gauges_by_two(names::WORKER_INELIGIBLE, ["worker", "reason"], reasons)?;
    let failures = named.iter().flat_map(|(id, worker)| {
        let failed = worker
            .probe_failures()
            .into_iter()
            .filter(|(_, it)| it.count > 0);
        failed.map(|(probe, it)| (*id, <&str>::from(probe), it.count))
    });
    page.counters_by_two(names::WORKER_PROBE_FAILURES, ["worker", "probe"], failures)?;
    coverage(page, gateway, &named)
}

/// Writes the coverage of each worker in this replica. It is up to one second old.
fn coverage(
    page: &mut Page<'_>,
    gateway: &Gateway,
    named: &[(&str, &Arc<Worker>)],
) -> Result<(), Error> {
    let view = gateway.mesh().view();
    let mine = view.gateways.first().map(|own| &own.workers);
    let summary = |worker: &Worker| Some(mine?.get(worker.id())?.value);
    let each = |value: fn(&WorkerSeen) -> Option<u64>| {
        named
            .iter()
            .filter_map(move |(id, worker)| Some((*id, value(summary(worker)?)? as f64)))
    };
    page.gauges(
        names::WORKER_BLOCKS,
        "worker",
        each(|summary| Some(summary.blocks)),
    )?;
    let seconds = |(id, ms)| (id, ms / 1e3);
    page.gauges(
        names::WORKER_WATERMARK,
        "worker",
        each(|summary| summary.watermark_ms).map(seconds),
    )?;
    page.gauges(
        names::WORKER_NEWEST,
        "worker",
        each(|summary| summary.newest_ms).map(seconds),
    )
}

fn process(page: &mut Page<'_>) -> Result<(), Error> {
    page.counter(names::PROCESS_CPU, process::cpu_seconds())?;
    for (named, value) in [
        (names::PROCESS_RESIDENT, process::resident_bytes()),
        (names::PROCESS_FDS, process::open_fds()),
        (names::PROCESS_START, process::start_unix_seconds()),
    ] {
        if let Some(value) = value {
            page.gauge(named, value)?;
        }
    }
    Ok(())
}
