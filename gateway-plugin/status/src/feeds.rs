//! Derives the state of a worker's *feed* (its stream of KV events) from the gateways' reports.
//!
//! Among the gateways that subscribe to a worker, the *publisher* replicates the events to the mesh, and a *standby*
//! fills in if the publisher does not.
//!
//! A feed without a fresh report is shown as `stale`. This upholds I12: a displayed value is either current or shown
//! as unknown.

use std::cmp::Reverse;

use covey_mesh::subscriber::{FeedHealth, Role};
use covey_mesh::summary::FeedSummary;

use super::gateways::natural_sort_key;
use super::worker_reports::WorkerReports;
use super::{FeedView, GatewayView};

/// Maximum age of a usable feed report. Gateways send one every second.
pub(super) const FEED_MS_MAX: u64 = 2_000;

/// A gateway that subscribes to the feed, with its latest report.
struct Subscriber<'a> {
    gateway: &'a str,
    feed: &'a FeedSummary,
    age_ms: u64,
}

impl Subscriber<'_> {
    fn is_fresh(&self) -> bool {
        self.age_ms <= FEED_MS_MAX
    }
}

/// What a worker has cached according to its KV events.
#[derive(Clone, Copy)]
struct StoredBlocks {
    count: u64,
    /// Whether the events cover the whole cache.
    is_complete: bool,
}

/// Returns a worker's feed, or `None` if no gateway subscribes to it or holds blocks from it. The report ages were
/// measured `silent_ms` ago.
pub(super) fn feed(
    worker: &WorkerReports<'_>,
    gateways: &[GatewayView],
    silent_ms: u64,
) -> Option<FeedView> {
    let stored = stored_blocks(worker, gateways);
    let mut subscribers = subscribers(worker, gateways, silent_ms);
    if subscribers.is_empty() && stored.is_none() {
        return None;
    }

    // List silent subscribers only if there are no others.
    if subscribers.iter().any(Subscriber::is_fresh) {
        subscribers.retain(Subscriber::is_fresh);
    }

    // Prefer a publisher's report to a standby's, and then the newest.
    let best = subscribers.iter().min_by_key(|subscriber| {
        (
            Reverse(subscriber.feed.role),
            subscriber.age_ms,
            natural_sort_key(subscriber.gateway),
        )
    });
    let fresh_report = best
        .filter(|subscriber| subscriber.is_fresh())
        .map(|subscriber| &subscriber.feed.report);

    Some(FeedView {
        publishers: names_with_role(&subscribers, Role::Publisher),
        standbys: names_with_role(&subscribers, Role::Standby),
        state: fresh_report.map_or(FeedHealth::Stale, |report| report.health),
        for_ms: fresh_report.map(|report| report.since_ms),
        lag_ms: fresh_report.and_then(|report| report.lag_ms),
        position: fresh_report.map(|report| report.position),
        stored_blocks: stored.map(|blocks| blocks.count),
        is_complete: stored.map(|blocks| blocks.is_complete),
        age_ms: best.map(|subscriber| subscriber.age_ms),
    })
}

/// Returns a worker's publishers and standbys, except for gateways that have left the mesh.
fn subscribers<'a>(
    worker: &WorkerReports<'a>,
    gateways: &'a [GatewayView],
    silent_ms: u64,
) -> Vec<Subscriber<'a>> {
    let mut subscribers = Vec::new();
    for (index, feed) in &worker.feeds {
        let gateway = &gateways[*index];
        if !gateway.left && matches!(feed.value.role, Role::Publisher | Role::Standby) {
            subscribers.push(Subscriber {
                gateway: &gateway.name,
                feed: feed.value,
                age_ms: feed.age_ms.saturating_add(silent_ms),
            });
        }
    }
    subscribers
}

fn names_with_role(subscribers: &[Subscriber<'_>], role: Role) -> Vec<String> {
    let mut names: Vec<String> = subscribers
        .iter()
        .filter(|subscriber| subscriber.feed.role == role)
        .map(|subscriber| subscriber.gateway.to_owned())
        .collect();
    names.sort_by_cached_key(|name| natural_sort_key(name));
    names
}

/// Returns a worker's block count from the local replica if that has one, or else from the newest peer report.
fn stored_blocks(worker: &WorkerReports<'_>, gateways: &[GatewayView]) -> Option<StoredBlocks> {
    let (_, best) = gateways
        .iter()
        .zip(&worker.coverage)
        .filter_map(|(gateway, report)| Some((gateway, report.as_ref()?)))
        .filter(|(gateway, report)| !gateway.left && report.value.stored.is_some())
        .min_by_key(|(gateway, report)| (!gateway.me, report.age_ms))?;

    Some(StoredBlocks {
        count: best.value.stored?,
        is_complete: best.value.is_complete,
    })
}

#[cfg(test)]
mod tests;
