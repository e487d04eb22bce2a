//! State of the feeds of workers, from the reports of the gateways that read them.
//!
//! Upholds I12: old reports are `stale`, and missing values are `None`.

use covey_mesh::feed::{FeedHealth, Role};
use covey_mesh::summary::{Aged, FeedSeen};

use super::gateways::natural;
use super::worker_reports::WorkerReports;
use super::{FeedView, GatewayView};

/// Largest age of a usable report in milliseconds. Gateways send one each second.
pub(super) const FEED_MS_MAX: u64 = 2_000;

/// Report of a gateway that reads the feed.
struct Subscriber<'a> {
    gateway: &'a str,
    feed: &'a FeedSeen,
    age_ms: u64,
}

impl Subscriber<'_> {
    fn is_recent(&self) -> bool {
        self.age_ms <= FEED_MS_MAX
    }
}

/// Returns the feed of a worker; `None` if there are no events of it. The reports are older by `silent_ms` than their
/// ages.
pub(super) fn feed(
    worker: &WorkerReports<'_>,
    gateways: &[GatewayView],
    silent_ms: u64,
) -> Option<FeedView> {
    let stored = stored(worker, gateways);
    let mut subscribers: Vec<Subscriber<'_>> = worker
        .feeds
        .iter()
        .filter_map(|(nth, feed)| subscriber(&gateways[*nth], *feed, silent_ms))
        .collect();
    if subscribers.is_empty() && stored.is_none() {
        return None;
    }
    // A silent gateway is only listed if no other one reads the feed.
    if subscribers.iter().any(Subscriber::is_recent) {
        subscribers.retain(Subscriber::is_recent);
    }
    // The most recent report of a publisher is used, or that of a standby.
    subscribers.sort_by_key(|subscriber| {
        (
            std::cmp::Reverse(subscriber.feed.role),
            subscriber.age_ms,
            natural(subscriber.gateway),
        )
    });
    let of = |role: Role| {
        let mut names: Vec<String> = subscribers
            .iter()
            .filter(|subscriber| subscriber.feed.role == role)
            .map(|subscriber| subscriber.gateway.to_owned())
            .collect();
        names.sort_by_cached_key(|name| natural(name));
        names
    };
    let best = subscribers.first();
    let known = best
        .filter(|subscriber| subscriber.is_recent())
        .map(|subscriber| &subscriber.feed.report);
    Some(FeedView {
        publishers: of(Role::Publisher),
        standbys: of(Role::Standby),
        state: known.map_or(FeedHealth::Stale, |report| report.health),
        for_ms: known.map(|report| report.since_ms),
        lag_ms: known.and_then(|report| report.lag_ms),
        position: known.map(|report| report.position),
        stored_blocks: stored.map(|(blocks, _)| blocks),
        is_complete: stored.map(|(_, is_complete)| is_complete),
        age_ms: best.map(|subscriber| subscriber.age_ms),
    })
}

fn subscriber<'a>(
    gateway: &'a GatewayView,
    feed: Aged<&'a FeedSeen>,
    silent_ms: u64,
) -> Option<Subscriber<'a>> {
    let is_reading = !gateway.left && matches!(feed.value.role, Role::Publisher | Role::Standby);
    is_reading.then_some(Subscriber {
        gateway: &gateway.name,
        feed: feed.value,
        age_ms: feed.age_ms.saturating_add(silent_ms),
    })
}

/// Returns the number of blocks by the worker's events, and whether these are all blocks. Prefers the replica of this
/// gateway, then the most recent report.
fn stored(worker: &WorkerReports<'_>, gateways: &[GatewayView]) -> Option<(u64, bool)> {
    let known = worker
        .coverage
        .iter()
        .zip(gateways)
        .filter_map(|(row, gateway)| {
            let worker = row.filter(|_| !gateway.left)?;
            Some((
                (!gateway.me, worker.age_ms),
                (worker.value.stored?, worker.value.is_complete),
            ))
        });
    known
        .min_by_key(|(order, _)| *order)
        .map(|(_, stored)| stored)
}

#[cfg(test)]
mod tests;
