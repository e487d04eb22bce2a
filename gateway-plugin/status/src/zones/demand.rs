//! Estimates the autoscaling signal of each zone: how many workers the requests that *arrive* there need, wherever they
//! are served.
//!
//! Each worker is divided among the zones, in proportion to the time that their requests spent on it in the last minute.
//! An idle worker belongs to its own zone. A zone's requests and its shares of the workers then form a pool of their
//! own, to which [`crate::headroom`] applies. This has three consequences:
//!
//! - Every request counts in one zone only, so the signals can be added up.
//! - A zone that spills over asks for the workers that it borrows, even if it has none itself.
//! - A zone does not grow because of another zone's requests or queue, so autoscalers cannot drive each other up.

use std::collections::BTreeMap;

use super::ZONES_MAX;
use super::fleet::{Fleet, FleetWorker};
use crate::headroom::{Estimator, Headroom, Minute, Sample};
use crate::models::{ModelView, ZoneDemand};
use crate::results::counts::fraction;
use crate::results::view::rounded;
use crate::results::{MINUTE_MS, Results};
use crate::scaling_hold::ScalingHold;

/// What is remembered about one pool's demand in each zone.
#[derive(Debug, Default)]
pub(crate) struct ZoneEstimators(BTreeMap<String, ZoneHistory>);

#[derive(Debug, Default)]
struct ZoneHistory {
    estimator: Estimator,
    hold: ScalingHold,
}

impl ZoneEstimators {
    /// Returns the pool's demand in each zone that has a reporting gateway, sorted by zone.
    pub(crate) fn update(
        &mut self,
        pool: &ModelView,
        fleet: &Fleet,
        results: &Results,
    ) -> Vec<ZoneDemand> {
        let mut previous = std::mem::take(&mut self.0);

        let mut demands = Vec::new();
        for zone in results.reporting_zones().into_iter().take(ZONES_MAX) {
            let mut history = previous.remove(zone).unwrap_or_default();
            history.hold.duration = pool.usage.hold.unwrap_or_default();
            demands.push(estimate(&mut history.estimator, zone, pool, fleet, results));
            self.0.insert(zone.to_owned(), history);
        }
        demands
    }

    /// Keeps the zones' signals from falling while the pool's requests fail.
    pub(crate) fn hold(&mut self, pool: &mut ModelView, is_failing: bool, results: &Results) {
        for demand in &mut pool.zones {
            if let Some(history) = self.0.get_mut(&demand.zone) {
                let minute = results.minute_in_zone(&demand.zone, Some(&pool.name));
                history
                    .hold
                    .apply(&mut demand.headroom, is_failing, &minute, results.now_ms);
            }
        }
    }
}

/// Feeds a zone's share of the pool to its estimator.
fn estimate(
    estimator: &mut Estimator,
    zone: &str,
    pool: &ModelView,
    fleet: &Fleet,
    results: &Results,
) -> ZoneDemand {
    let counts = results.minute_in_zone(zone, Some(&pool.name));
    let waiting_requests = results.queued_in_zone(zone, &pool.name);
    let mut sample = Sample {
        at_ms: results.now_ms,
        waiting: waiting_requests.into(),
        conversations: counts.conversations as f64,
        ..Sample::default()
    };

    let mut eligible_workers = 0;
    for worker in fleet.workers_of(&pool.name) {
        if worker.entry.is_eligible {
            eligible_workers += u64::from(worker.entry.zone.as_deref() == Some(zone));
            add_worker(&mut sample, worker, share_of(worker, zone, results));
        }
    }

    let seconds = results.observed_seconds(MINUTE_MS);
    let minute = Minute {
        counts: &counts,
        seconds,
        usage: pool.usage,
        slo: &pool.slo,
    };
    let mut headroom = estimator.update(sample, minute);

    // There is no estimate without workers, but a zone without requests certainly needs none.
    if counts.offered() == 0 && waiting_requests == 0 {
        headroom.get_or_insert_with(Headroom::idle);
    }

    ZoneDemand {
        zone: zone.to_owned(),
        eligible_workers,
        requests_per_s: rounded(counts.offered() as f64 / seconds),
        waiting_requests,
        headroom,
    }
}

/// Returns the fraction of a worker that a zone's requests use.
fn share_of(worker: &FleetWorker, zone: &str, results: &Results) -> f64 {
    let mut zone_us: u64 = 0;
    let mut total_us: u64 = 0;
    for (origin, counts) in results.origins_of(&worker.entry.id) {
        // A request without token counts has no duration, but still shows who uses the worker.
        let us = counts.duration_us().max(counts.requests);
        total_us = total_us.saturating_add(us);
        if origin == Some(zone) {
            zone_us = us;
        }
    }

    let share_if_idle = f64::from(worker.home.as_deref() == Some(zone));
    fraction(zone_us, total_us).unwrap_or(share_if_idle)
}

/// Adds a fraction of a worker, and of its load, to a sample.
fn add_worker(sample: &mut Sample, worker: &FleetWorker, share: f64) {
    let queued = f64::from(worker.queued_requests());
    sample.workers += share;
    sample.waiting += share * queued;
    sample.full_caches += share * worker.entry.cache_utilization().unwrap_or(0.0);
    if worker.requests > 0 {
        sample.busy_workers += share;
    }

    // A request that is at a prefill worker also counts at its decode worker.
    if worker.entry.role != "prefill" {
        sample.running += share * (worker.requests as f64 - queued);
    }
}
