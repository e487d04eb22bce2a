//! Exchange of summaries: sending the own one to all peers once a second, and storing those of the peers.
//!
//! A summary is also sent shortly after links or the phase have changed. It describes 32 workers,
//! in round robin. Workers and routing statistics are omitted while they do not change, so that the summary of an
//! idle gateway shares one datagram with its exchange. A full one takes about 2 kB.
//!
//! A lost or wrong summary changes what operators see and nothing else.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use covey_crdt::id::{ReplicaId, WorkerId};
use covey_crdt::limits::WORKERS_MAX;

use crate::class::Class;
use crate::context::Context;
use crate::input::{MonoTime, RoutingStats};
use crate::limits::{
    FEED_SEEN_MS, MAINTENANCE_MS, STORED_BATCHES_MAX, SUMMARY_BATCHES_MAX, SUMMARY_FEEDS,
    SUMMARY_MS, SUMMARY_WORKERS,
};
use crate::log::Logs;
use crate::observe::directory::Directory;
use crate::observe::rows::Rows;
use crate::observe::summary::{FeedSeen, Summary, WorkerSeen};
use crate::wire::Message;

/// The last summary of a peer, and the workers and feeds of earlier ones.
#[derive(Clone, Debug)]
pub(crate) struct Received {
    pub(crate) at: MonoTime,
    pub(crate) summary: Arc<Summary>,
    pub(crate) workers: Rows<WorkerSeen>,
    pub(crate) feeds: Rows<FeedSeen>,
}

/// Summaries of a node and its peers.
#[derive(Clone, Debug, Default)]
pub(crate) struct Observer {
    pub(crate) directory: Directory,
    pub(crate) received: BTreeMap<ReplicaId, Received>,
    /// Last routing statistics of the host.
    pub(crate) routing: Option<RoutingStats>,
    /// Time of the next summary without changes.
    summary_at: MonoTime,
    /// Whether links, the phase or feeds changed since the last summary, so that the next one is sent earlier.
    pub(crate) has_changes: bool,
    last_at: MonoTime,
    /// The last worker of the previous summary.
    last_worker: Option<WorkerId>,
    /// Time of the last summaries that covered all feeds.
    all_feeds_at: MonoTime,
    /// Routing statistics of the last summary.
    sent_routing: Option<RoutingStats>,
    /// Digest of the last summary.
    sent_digest: Option<String>,
    /// Time of the last summary with another digest or other recipients.
    changed_at: MonoTime,
}

impl Observer {
    /// Returns whether a summary is due. Changes in a mesh and their recipients both grow with its size, so large
    /// meshes send more of them together.
    pub(crate) fn is_due(&self, now: MonoTime, groups: u64) -> bool {
        self.summary_at <= now
            || (self.has_changes && now >= self.last_at.plus_ms(MAINTENANCE_MS * groups * groups))
    }

    /// Sends the summary, in several frames if there are many feeds.
    pub(crate) fn send(
        &mut self,
        ctx: &mut Context,
        logs: &Logs,
        mut summary: Summary,
        to: &[ReplicaId],
        heartbeat: Option<MonoTime>,
    ) {
        self.summary_at = heartbeat.unwrap_or_else(|| ctx.jittered(SUMMARY_MS));
        self.omit_unchanged(ctx.now, &mut summary);
        (self.last_at, self.has_changes) = (ctx.now, false);
        if to.is_empty() {
            return;
        }
        // After this time, peers have all rows, and those of removed workers have expired.
        if ctx.now.since_ms(self.changed_at) <= 3 * round_ms(&summary) {
            summary.workers = self.next_workers(logs);
        }
        for feeds in self.pages(ctx.now, std::mem::take(&mut summary.feeds)) {
            summary.feeds = feeds;
            let bytes = Message::Summary(Box::new(summary.clone())).encode();
            to.iter()
                .for_each(|peer| ctx.send_frame(*peer, Class::Control, bytes.clone()));
            summary.workers.clear();
            summary.has_same_routing |= summary.routing.take().is_some();
        }
    }

    /// Compares a summary with the previous one. A new peer sets `has_changes`, and so receives everything.
    fn omit_unchanged(&mut self, now: MonoTime, summary: &mut Summary) {
        if self.has_changes || summary.digest.is_none() || summary.digest != self.sent_digest {
            self.sent_digest.clone_from(&summary.digest);
            self.changed_at = now;
        }
        if self.has_changes || summary.routing != self.sent_routing {
            let sent = std::mem::replace(&mut self.sent_routing, summary.routing.clone());
            let sent_seq = sent.and_then(|it| Some(it.batches.last()?.seq));
            if let Some(RoutingStats { batches, .. }) = &mut summary.routing {
                batches.retain(|it| Some(it.seq) > sent_seq);
                keep_last(batches, SUMMARY_BATCHES_MAX);
            }
        } else {
            (summary.routing, summary.has_same_routing) = (None, true);
        }
    }

    /// Splits feeds into pages. All pages are sent once a second; summaries in between contain the latest changes. A
    /// page that is not full shows that there are no other feeds.
    fn pages(&mut self, now: MonoTime, feeds: Vec<FeedSeen>) -> Vec<Vec<FeedSeen>> {
        if feeds.len() < SUMMARY_FEEDS {
            return vec![feeds];
        }
        let sends_all = now.since_ms(self.all_feeds_at) >= SUMMARY_MS / 2;
        let pages = if sends_all {
            feeds.len().div_ceil(SUMMARY_FEEDS)
        } else {
            1
        };
        if sends_all {
            self.all_feeds_at = now;
        }
        let page = |nth: usize| {
            feeds
                .iter()
                .cycle()
                .skip(nth * SUMMARY_FEEDS)
                .take(SUMMARY_FEEDS)
                .cloned()
                .collect()
        };
        (0..pages).map(page).collect()
    }

    /// Returns the next workers in turn.
    fn next_workers(&mut self, logs: &Logs) -> Vec<WorkerSeen> {
        let after = self.last_worker.take();
        let ids = |after| logs.replica.workers_after(after).map(|(id, ..)| id);
        let mut next: Vec<WorkerId> = ids(after.as_ref()).take(SUMMARY_WORKERS).cloned().collect();
        if let Some(after) = &after {
            let missing = SUMMARY_WORKERS - next.len();
            next.extend(
                ids(None)
                    .take_while(|id| *id <= after)
                    .take(missing)
                    .cloned(),
            );
        }
        self.last_worker = next.last().cloned();
        next.iter()
            .filter_map(|worker| worker_seen(logs, worker))
            .collect()
    }

    /// Stores the summary of a peer. Returns `false` if it is invalid.
    pub(crate) fn on_summary(
        &mut self,
        now: MonoTime,
        from: ReplicaId,
        mut summary: Summary,
    ) -> bool {
        if !summary.is_valid() {
            return false;
        }
        summary
            .peers
            .iter()
            .for_each(|seen| self.directory.on_report(now, seen));
        let before = self.received.remove(&from);
        let last_at = before.as_ref().map_or(now, |before| before.at);
        let (previous, mut workers, mut feeds) = before
            .map(|before| (before.summary, before.workers, before.feeds))
            .unwrap_or_default();
        if summary.workers.is_empty() && summary.replica.workers > 0 {
            // The rows have not changed since the previous summary, so they have not become older.
            workers.postpone(now.since_ms(last_at));
        }
        if std::mem::take(&mut summary.has_same_routing) {
            summary.routing = Arc::unwrap_or_clone(previous).routing;
        } else if let Some((new, old)) = summary.routing.as_mut().zip(previous.routing.as_ref()) {
            new.batches.splice(..0, old.batches.iter().cloned());
            keep_last(&mut new.batches, STORED_BATCHES_MAX);
        }
        // Summaries cover all workers in turn. The peer no longer has a worker that two rounds do not mention.
        workers.expire(last_at, 2 * round_ms(&summary));
        if summary.feeds.len() < SUMMARY_FEEDS {
            feeds.clear();
        } else {
            feeds.expire(now, FEED_SEEN_MS);
        }
        let page = std::mem::take(&mut summary.feeds);
        feeds.push(now, page, WORKERS_MAX + SUMMARY_FEEDS);
        // The rows of one round replace all earlier ones.
        let round = (summary.replica.workers as usize).min(WORKERS_MAX) + SUMMARY_WORKERS;
        workers.push(now, std::mem::take(&mut summary.workers), round);
        self.received.insert(
            from,
            Received {
                at: now,
                summary: Arc::new(summary),
                workers,
                feeds,
            },
        );
        true
    }

    /// Discards gateways that are gone, and the summaries of earlier replica IDs. Those of `accepted` peers stay, because
    /// their next summaries omit what has not changed.
    pub(crate) fn trim(&mut self, now: MonoTime, accepted: Vec<ReplicaId>) {
        self.directory.trim(now);
        let current: BTreeSet<_> = self
            .directory
            .iter()
            .filter_map(|(_, it)| it.replica_id)
            .chain(accepted)
            .collect();
        self.received
            .retain(|replica_id, _| current.contains(replica_id));
    }

    /// Returns the peers with a suitable subscriber of a worker.
    pub(crate) fn subscribers(
        &self,
        worker: &WorkerId,
        fits: impl Fn(&FeedSeen) -> bool,
    ) -> Vec<ReplicaId> {
        let reads = |received: &Received| received.feeds.last_of(worker).is_some_and(&fits);
        self.received
            .iter()
            .filter(|(_, received)| reads(received))
            .map(|(replica_id, _)| *replica_id)
            .collect()
    }
}

fn keep_last<T>(items: &mut Vec<T>, count: usize) {
    items.drain(..items.len().saturating_sub(count));
}

/// Returns the time in which the summaries of a gateway cover all its workers.
const fn round_ms(summary: &Summary) -> u64 {
    SUMMARY_MS * (summary.replica.workers / SUMMARY_WORKERS as u64 + 2)
}

/// Returns the coverage of a worker in this replica.
pub(crate) fn worker_seen(logs: &Logs, worker: &WorkerId) -> Option<WorkerSeen> {
    let (record, totals) = (logs.replica.record(worker)?, logs.replica.totals(worker)?);
    let feed = logs.replica.feed(worker);
    Some(WorkerSeen {
        worker: worker.name().into(),
        rank: worker.rank(),
        incarnation: record.incarnation.counter,
        blocks: totals.blocks,
        stored: feed.map(|_| totals.stored),
        is_complete: feed.is_some_and(|state| state.is_complete),
        digest: (totals.digest.0 & u128::from(u64::MAX)) as u64,
        watermark_ms: totals.watermark.map(|timestamp| timestamp.hlc.ms()),
        newest_ms: totals.newest.map(|timestamp| timestamp.hlc.ms()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observe::summary::ReplicaCounts;

    /// Hazard: after many deployments, the rows of replaced workers fill the memory and leave no space for new ones.
    #[test]
    fn workers_that_a_peer_no_longer_has_are_forgotten() {
        let mut observer = Observer::default();
        let mut count = |second: u64, name: &str| {
            let seen = WorkerSeen {
                worker: format!("{name}-{}", second % 50).into(),
                ..WorkerSeen::default()
            };
            let replica = ReplicaCounts {
                workers: 50,
                ..ReplicaCounts::default()
            };
            let summary = Summary {
                replica,
                workers: vec![seen],
                ..Summary::default()
            };
            assert!(observer.on_summary(MonoTime::from_ms(second * 1_000), ReplicaId(1), summary));
            observer.received[&ReplicaId(1)]
                .workers
                .share(MonoTime::default())
                .values()
                .len()
        };
        assert_eq!((0..4).map(|second| count(second, "old")).max(), Some(4));
        assert!(
            (4..50)
                .map(|second| count(second, "new"))
                .all(|workers| workers <= 8)
        );
        assert_eq!(
            count(3_600, "new"),
            8,
            "an unreachable peer has not forgotten its workers"
        );
    }
}
