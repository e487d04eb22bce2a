//! Feeds an engine's metrics into its concurrency limit, its reservations and its pool's KV budget (I17).
//!
//! The gateway that scrapes a worker calls [`measure`] and shares the result. Every gateway then calls [`apply`] with
//! the same numbers, and so arrives at the same limits (I16).

use std::sync::atomic::Ordering;

use crate::Router;
use crate::engine::Report;
use crate::load::Scrape;
use crate::probes::Measurement;
use crate::workers::Worker;

/// The time allowed for a request to appear in an engine's gauges, and for a scrape to reach the other gateways.
const SCRAPE_MARGIN_US: u64 = 150_000;

/// Combines a report that this gateway has just read with the gateways' load at that moment.
pub(crate) fn measure(
    router: &Router,
    worker: &Worker,
    report: &Report,
    scrape_us: u64,
) -> Measurement {
    let now_us = router.clock.now_us();
    let sent = router.link.mesh_load(worker).requests;

    // An idle worker's measurement must not change, or it would cause gossip.
    let is_busy = sent > 0 || report.requests.is_some_and(|requests| requests.all() > 0);
    let mut measurement = Measurement {
        report: report.clone(),
        sent,
        tolerated: 0,
        heavy_limit: None,
        scrape_us: if is_busy { scrape_us } else { 0 },
        busy_us: is_busy.then_some(now_us),
    };

    let fleet = router.fleet.peek();
    if sent > 0
        && let Some(pool) = fleet.pool_of(worker)
    {
        let estimates = router
            .schedulers
            .get(pool)
            .lock()
            .admission
            .working_set
            .estimates();
        let service_us = estimates.service_us.unwrap_or(pool.state.service_us());
        let competing = report.requests.map_or(sent, |requests| {
            worker.load.capacity.lock().competing(requests, sent)
        });

        // By Little's law, this many requests start within the target queueing delay.
        measurement.tolerated =
            (f64::from(competing) * pool.tuning.engine_wait_ms * 1e3 / service_us as f64) as u32;
        measurement.heavy_limit = router.reserve(pool).limit(worker, &fleet, now_us);
    }
    measurement
}

/// Applies a measurement from any gateway. Call this before the report replaces the worker's previous one.
pub(crate) fn apply(router: &Router, worker: &Worker, measurement: &Measurement) {
    let now_us = router.clock.now_us();
    let config = router.config.load();
    let report = &measurement.report;

    let mut has_backlog = false;
    let mut size_factor = 1.0;
    if let Some(pool) = router.fleet.peek().pool_of(worker) {
        let scheduler = router.schedulers.get(pool);
        if report.hits.loaded_tokens > 0
            && let Some(previous) = worker.last_report()
        {
            scheduler.handle(router, |scheduler, context| {
                scheduler.on_cache_hits(context, worker, report.hits.since(previous.hits))
            });
        }

        let scheduler = scheduler.lock();
        has_backlog = scheduler.queue.all().needing_only_a_slot() > 0;
        // The usage gauge is a fraction, and the cache may have turned out to be larger than stated.
        if let Some(protection) = scheduler.admission.working_set.protection() {
            size_factor = protection.usable.max(1.0);
        }
    }

    let device_tokens = config.worker_capacity_tokens.or(report.capacity_tokens);
    worker
        .device_tokens
        .store(device_tokens.unwrap_or(u64::MAX), Ordering::Relaxed);
    worker
        .load
        .decoding
        .lock()
        .record(report, measurement.heavy_limit, now_us);

    let usage = report
        .kv_usage_ppm
        .zip(device_tokens.max(report.capacity_tokens));
    let scrape = Scrape {
        report,
        as_of_us: now_us
            .saturating_sub(measurement.scrape_us)
            .saturating_sub(SCRAPE_MARGIN_US),
        used_tokens: usage
            .map(|(ppm, size)| (f64::from(ppm) / 1e6 * size as f64 * size_factor) as u64),
        sent: measurement.sent,
        target_queue: measurement.tolerated,
        websockets: router.link.websockets(worker),
        peers: router.link.index_snapshot().peer_load(worker.no()),
        gateways: router.link.view().gateways(),
        has_backlog,
        can_wait: config.queue_timeout > config.stall_timeout(),
    };

    let mut capacity = worker.load.capacity.lock();
    let load_before = capacity.reservations.total();
    capacity.heavy_limit = measurement.heavy_limit.map(|limit| limit.ceil() as u32);
    capacity.on_scrape(&scrape, now_us);
    let was_corrected = capacity.reservations.total() != load_before;
    drop(capacity);

    if was_corrected {
        router.link.load_changed();
    }
}
