//! Feeds an engine's metrics into its concurrency limit, its reservations and its pool's KV budget (I17).
//!
//! The gateway that scrapes a worker calls [`measure`] and shares the result. Every gateway then calls [`apply`] with
//! the same numbers, and so arrives at the same limits (I16).

use std::sync::atomic::Ordering;
use std::time::Duration;

use covey_crdt::change::AppliedPlacement;
use covey_crdt::mutant;
use tracing::debug;

use super::reserve::Reserve;
use super::shared::Schedulers;
use crate::accuracy::LastHolders;
use crate::clock::micros;
use crate::engine::Report;
use crate::load::{Decoding, PlacedPrompt, Scrape};
use crate::scoring::History;
use crate::workers::probing::Measurement;
use crate::workers::{FleetSnapshot, Worker};

/// The time allowed for a request to appear in an engine's gauges, and for a scrape to reach the other gateways.
const SCRAPE_MARGIN: Duration = Duration::from_millis(150);

/// Tells a worker's KV controller which cache hit a prompt from any gateway should have had.
pub(crate) fn count_placement(
    fleet: &FleetSnapshot,
    worker: &Worker,
    placement: &AppliedPlacement,
    history: History,
    holders: &LastHolders,
) {
    // A stream is placed again with its output, but then without prompt blocks.
    if placement.prompt_blocks == 0 {
        return;
    }
    let Some(pool) = fleet.pool_of(worker) else {
        return;
    };

    let block_tokens = pool.state.density.block_tokens(&placement.keyspace);
    let tokens = |blocks: u32| f64::from(blocks.min(placement.prompt_blocks)) * block_tokens;
    let held_tokens = tokens(placement.held_blocks.max(history.shared_blocks));
    let mut lost_tokens = (tokens(history.known_blocks) - held_tokens).max(0.0);

    // If the conversation comes from another worker, its miss says nothing about this cache.
    if lost_tokens > 0.0
        && let Some(holder) = holders.previous(placement)
        && holder.worker() != worker.no()
    {
        if let Some(previous) = fleet.worker(holder.worker()) {
            previous
                .learned
                .kv_controller
                .lock()
                .on_move(lost_tokens, history.pause);
        }
        lost_tokens = 0.0;
    }

    worker
        .learned
        .kv_controller
        .lock()
        .on_placement(PlacedPrompt {
            tokens: tokens(placement.prompt_blocks),
            shared_tokens: tokens(history.shared_blocks.min(placement.held_blocks)),
            repeated_tokens: held_tokens + lost_tokens - tokens(history.shared_blocks),
            pause: history.pause,
        });
}

/// Combines a report that this gateway has just read with the gateways' load at that moment.
pub(crate) fn measure(
    schedulers: &Schedulers,
    worker: &Worker,
    report: &Report,
    scrape_time: Duration,
) -> Measurement {
    let environment = schedulers.environment();
    let now = environment.clock.now();
    let sent = environment.link.mesh_load(worker).requests;

    let fleet = environment.fleet.peek();
    if let Some(pool) = fleet.pool_of(worker) {
        schedulers
            .get(pool)
            .handle(|scheduler, context| scheduler.on_scrape(context, worker, report, sent));
    }

    // An idle worker's measurement must not change, or it would cause gossip.
    let is_busy = sent > 0
        || report.requests.is_some_and(|requests| requests.all() > 0)
        || mutant::is_active("idle-scrapes-gossiped");
    let mut measurement = Measurement {
        report: report.clone(),
        sent,
        tolerated: 0,
        sees_all_gateways: is_busy
            && !environment.link.is_stale()
            && !environment.link.view().is_partitioned(),
        heavy_limit: None,
        kv_control: worker.learned.kv_control(),
        scrape_us: if is_busy { micros(scrape_time) } else { 0 },
        busy_us: is_busy.then_some(now.as_micros()),
    };

    if sent > 0
        && let Some(pool) = fleet.pool_of(worker)
    {
        let estimates = schedulers.get(pool).lock().admission.horizon.estimates();
        let service_time = estimates
            .service_time()
            .unwrap_or(pool.state.service_time());
        let competing = report.requests.map_or(sent, |requests| {
            worker.load.capacity.lock().competing(requests, sent)
        });

        let decoding = *worker.learned.decoding.lock();
        measurement.tolerated = tolerated_queue(
            competing,
            service_time,
            decoding,
            pool.tuning.engine_wait_ms,
        );

        let reserve = Reserve {
            pool,
            accounts: &environment.accounts,
        };
        measurement.heavy_limit = reserve.limit(worker, &fleet, now);
    }
    measurement
}

/// Returns how many of a worker's `requests` may wait inside the engine: those that start within `target_ms`, or within
/// one step if that takes longer. Any request has to wait for the current step to end, so that is no sign of congestion.
fn tolerated_queue(
    requests: u32,
    service_time: Duration,
    decoding: Decoding,
    target_ms: f64,
) -> u32 {
    // By Little's law, this many requests start within a given time.
    let starts_within = |ms: f64| f64::from(requests) * ms * 1e3 / micros(service_time) as f64;

    let mut tolerated = starts_within(target_ms);
    let step_ms = 1e3 * decoding.token_s().unwrap_or(0.0);
    if step_ms > target_ms {
        // The step of a stalled engine seems endless, but one step replaces at most the running requests.
        let next_step = starts_within(step_ms).min(decoding.running).ceil();
        tolerated = tolerated.max(next_step);
    }
    tolerated as u32
}

/// Applies a measurement from any gateway.
pub(crate) fn apply(schedulers: &Schedulers, worker: &Worker, measurement: &Measurement) {
    let environment = schedulers.environment();
    let now = environment.clock.now();
    let config = environment.config.load();
    let report = &measurement.report;

    let fleet = environment.fleet.peek();
    let pool = fleet.pool_of(worker);
    let has_backlog = pool.is_some_and(|pool| {
        schedulers
            .get(pool)
            .lock()
            .queue
            .all()
            .needing_only_a_slot()
            > 0
    });

    let scale_before = worker.learned.kv_control().scale;
    worker
        .learned
        .kv_controller
        .lock()
        .adopt(measurement.kv_control);
    let scale = worker.learned.kv_control().scale;
    if scale != scale_before {
        debug!(worker = %worker.id(), from = scale_before, to = scale, "KV budget scale adopted from another gateway");
    }

    let device_tokens = config.worker_capacity_tokens.or(report.capacity_tokens);
    worker
        .device_tokens
        .store(device_tokens.unwrap_or(u64::MAX), Ordering::Relaxed);
    worker
        .learned
        .decoding
        .lock()
        .record(report, measurement.heavy_limit, now);

    let usage = report
        .kv_usage_ppm
        .zip(device_tokens.max(report.capacity_tokens));
    let scrape = Scrape {
        report,
        as_of: now - Duration::from_micros(measurement.scrape_us) - SCRAPE_MARGIN,
        cache_tokens: usage.map(|(_, size)| size),
        used_tokens: usage.map(|(ppm, size)| (f64::from(ppm) / 1e6 * size as f64) as u64),
        sent: measurement.sent,
        target_queue: measurement.tolerated,
        websockets: environment.link.websockets(worker),
        peers: environment.link.index_snapshot().peer_load(worker.no()),
        gateways: environment.link.view().gateways(),
        has_backlog,
        sees_all_gateways: measurement.sees_all_gateways,
    };

    if let Some(requests) = report.requests {
        let progress = &worker.load.progress;
        progress.on_scrape(requests.waiting, scrape.as_of, &worker.prefill_rate(), now);
    }

    let mut capacity = worker.load.capacity.lock();
    let limits_before = capacity.current_limits(now);
    let load_before = capacity.reservations.total();
    capacity.heavy_limit = measurement.heavy_limit.map(|limit| limit.ceil() as u32);
    capacity.on_scrape(&scrape, now);
    if let Some(pool) = pool
        && worker.role().generates()
    {
        capacity.limit.largest_batch = pool.state.share_batch(capacity.limit.largest_batch);
    }
    let was_corrected = capacity.reservations.total() != load_before;
    let limits = capacity.current_limits(now);
    drop(capacity);

    if limits != limits_before {
        debug!(
            worker = %worker.id(),
            from = ?limits_before,
            to = ?limits,
            running = report.requests.map(|requests| requests.running),
            waiting = report.requests.map(|requests| requests.waiting),
            sent = measurement.sent,
            "concurrency limit changed after a scrape"
        );
    }
    if was_corrected {
        environment.link.load_changed();
    }
}
