//! A snapshot's rows for zones. A mesh without `zone` settings has none.
//!
//! A request *spills over* if a worker in another zone than its gateway's serves it.
//!
//! - [`fleet`] completes the viewer's workers with those that only other zones list.
//! - [`demand`] estimates how many workers each zone's traffic needs.

pub(crate) mod demand;
pub(crate) mod fleet;

use std::collections::BTreeMap;

use covey_crdt::id::WorkerId;
use serde::{Deserialize, Serialize};

use crate::GatewayView;
use crate::findings::links::Links;
use crate::results::counts::{Counts, fraction};
use crate::results::view::rounded;
use crate::results::{MINUTE_MS, Results};
use crate::worker::WorkerView;

/// Maximum number of zones in a snapshot, which also bounds the values of the `zone` label in metrics.
pub const ZONES_MAX: usize = 64;

/// A zone's gateways, workers and traffic.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub struct ZoneView {
    /// The zone's name.
    pub name: String,
    /// The number of gateways that should be running.
    pub gateways: u64,
    /// How many of them can be reached.
    pub reachable_gateways: u64,
    /// The number of workers, as far as the reachable gateways list them.
    pub workers: u64,
    /// How many of them can take requests.
    pub eligible_workers: u64,
    /// The rate of valid requests at the zone's gateways in the last minute. `None` if no gateway can be reached.
    pub requests_per_s: Option<f64>,
    /// The fraction of these requests that spilled over. `None` if there were none.
    pub spillover_ratio: Option<f64>,
}

/// Returns one row per zone, sorted by name. `local` holds the viewer's workers.
pub(crate) fn rows(
    gateways: &[GatewayView],
    links: &Links<'_>,
    local: &BTreeMap<WorkerId, WorkerView>,
    results: &Results,
) -> Vec<ZoneView> {
    let mut zones: BTreeMap<&str, ZoneView> = BTreeMap::new();
    for (index, gateway) in gateways.iter().enumerate() {
        if !gateway.left
            && let Some(name) = gateway.zone.as_deref()
        {
            let zone = zones.entry(name).or_default();
            zone.gateways += 1;
            zone.reachable_gateways += u64::from(links.reachable().contains(&index));
        }
    }

    for (name, is_eligible) in zoned_workers(local, results) {
        let zone = zones.entry(name).or_default();
        zone.workers += 1;
        zone.eligible_workers += u64::from(is_eligible);
    }

    let mut rows = Vec::new();
    for (name, mut zone) in zones.into_iter().take(ZONES_MAX) {
        zone.name = name.to_owned();
        if zone.reachable_gateways > 0 {
            let counts = results.minute_in_zone(name, None);
            let seconds = results.observed_seconds(MINUTE_MS);
            zone.requests_per_s = Some(rounded(counts.offered() as f64 / seconds));
            zone.spillover_ratio = spillover_ratio(&counts);
        }
        rows.push(zone);
    }
    rows
}

/// Returns the fraction of the valid requests that spilled over, or `None` if there were none.
pub(crate) fn spillover_ratio(counts: &Counts) -> Option<f64> {
    fraction(counts.remote, counts.offered()).map(rounded)
}

/// Returns the zone of each worker that has one, and whether the worker is eligible.
fn zoned_workers<'a>(
    local: &'a BTreeMap<WorkerId, WorkerView>,
    results: &'a Results,
) -> Vec<(&'a str, bool)> {
    let listed = results.worker_lists.by_id();

    let mut workers = Vec::new();
    for listing in listed.values() {
        if let Some(zone) = &listing.entry.zone {
            workers.push((zone.as_str(), listing.entry.is_eligible));
        }
    }

    // The lists lag by a few seconds, so they may lack the viewer's newest workers.
    for worker in local.values() {
        if let Some(zone) = &worker.zone
            && !listed.contains_key(worker.id.as_str())
        {
            workers.push((zone.as_str(), worker.ineligible.is_none()));
        }
    }
    workers
}
