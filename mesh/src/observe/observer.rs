//! [`Observer`]: sends this gateway's summary to all peers, and stores the summaries that they send.
//!
//! A *summary* holds a gateway's statistics for dashboards. It is sent once a second, and soon after a link, the
//! replica's phase or a KV event feed changes state. A lost or wrong summary never affects the replicated state.
//!
//! Each summary has rows for up to 32 workers, chosen round robin. A *round* is the time it takes to cover them all.
//! Worker rows and routing statistics are omitted while they are unchanged, so that an idle gateway's heartbeat fits in
//! one datagram. A full summary is about 2 kB.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use covey_crdt::id::{ReplicaId, WorkerId};
use covey_crdt::limits::WORKERS_MAX;

use crate::class::Class;
use crate::context::Context;
use crate::input::RoutingStats;
use crate::limits::{
    FEED_ROW_TTL, MAINTENANCE_PERIOD, SEQ_MAX, STORED_BATCHES_MAX, SUMMARY_BATCHES_MAX,
    SUMMARY_FEEDS, SUMMARY_PERIOD, SUMMARY_WORKERS,
};
use crate::log::Logs;
use crate::observe::directory::Directory;
use crate::observe::rows::Rows;
use crate::reports::summary::{FeedSummary, Summary, WorkerSummary};
use crate::soft_state::loads::Loads;
use crate::time::MonoTime;
use crate::wire::Message;

/// A worker row expires after this many rounds without an update, because the peer must have removed the worker.
const ROW_TTL_ROUNDS: u32 = 2;
/// Worker rows are sent for this many rounds after a change. By then, peers have every current row and have expired the
/// others.
const RESEND_ROUNDS: u32 = ROW_TTL_ROUNDS + 1;

/// A peer's latest summary, with the worker and feed rows accumulated from its recent summaries.
#[derive(Clone, Debug)]
pub(crate) struct Received {
    pub(crate) at: MonoTime,
    pub(crate) summary: Arc<Summary>,
    pub(crate) workers: Rows<WorkerSummary>,
    pub(crate) feeds: Rows<FeedSummary>,
}

impl Received {
    fn new(now: MonoTime) -> Self {
        Self {
            at: now,
            summary: Arc::default(),
            workers: Rows::default(),
            feeds: Rows::default(),
        }
    }

    /// Returns the state after the peer's next summary, filling in whatever that summary omits.
    fn updated(mut self, now: MonoTime, mut summary: Summary) -> Self {
        self.take_worker_rows(now, &mut summary);
        self.take_feed_rows(now, &mut summary);

        if std::mem::take(&mut summary.has_same_routing) {
            summary.routing = Arc::unwrap_or_clone(self.summary).routing;
        } else if let Some(new) = &mut summary.routing
            && let Some(old) = &self.summary.routing
        {
            // Each result batch is sent only once, so carry over the most recent ones.
            new.batches.splice(..0, old.batches.iter().cloned());
            keep_last(&mut new.batches, STORED_BATCHES_MAX);
        }

        self.at = now;
        self.summary = Arc::new(summary);
        self
    }

    /// Moves the worker rows out of a new summary, and expires old ones.
    fn take_worker_rows(&mut self, now: MonoTime, summary: &mut Summary) {
        // A peer omits its workers while they are unchanged, so the stored rows have not aged.
        if summary.workers.is_empty() && summary.replica.workers > 0 {
            self.workers.postpone(now.since(self.at));
        }

        // Measure age as of the previous summary, so that rows do not all expire the moment an unreachable peer
        // returns.
        self.workers
            .expire(self.at, ROW_TTL_ROUNDS * round_time(summary));

        // One round of rows supersedes all older ones.
        let rows_per_round = (summary.replica.workers as usize).min(WORKERS_MAX) + SUMMARY_WORKERS;
        let rows = std::mem::take(&mut summary.workers);
        self.workers.push(now, rows, rows_per_round);
    }

    /// Moves the feed rows out of a new summary, and expires old ones.
    fn take_feed_rows(&mut self, now: MonoTime, summary: &mut Summary) {
        let rows = std::mem::take(&mut summary.feeds);

        let is_complete_list = rows.len() < SUMMARY_FEEDS;
        if is_complete_list {
            self.feeds.clear();
        } else {
            self.feeds.expire(now, FEED_ROW_TTL);
        }
        self.feeds.push(now, rows, WORKERS_MAX + SUMMARY_FEEDS);
    }
}

/// The state for sending and receiving summaries.
#[derive(Clone, Debug, Default)]
pub(crate) struct Observer {
    pub(crate) directory: Directory,
    pub(crate) received: BTreeMap<ReplicaId, Received>,
    /// The host's latest routing statistics.
    pub(crate) routing: Option<RoutingStats>,
    /// When the next regular summary is due.
    next_summary_at: MonoTime,
    /// Whether a link, the phase or a feed changed since the last summary. If so, the next one is sent early and in
    /// full.
    pub(crate) has_changes: bool,
    last_sent_at: MonoTime,
    /// The last worker in the previous summary, after which the round robin continues.
    last_worker: Option<WorkerId>,
    /// When all pages of feed rows were last sent.
    all_feeds_sent_at: MonoTime,
    /// The routing statistics that peers already have.
    sent_routing: Option<RoutingStats>,
    /// The replica digest in the previous summary.
    sent_digest: Option<String>,
    /// When the worker rows may last have changed or gained a new recipient.
    workers_changed_at: MonoTime,
}

impl Observer {
    /// Returns whether a summary is due. `size_factor` is proportional to the number of peers.
    pub(crate) fn is_due(&self, now: MonoTime, size_factor: u32) -> bool {
        // A larger mesh has both more changes and more recipients, so the batching delay grows quadratically.
        let batching_delay = MAINTENANCE_PERIOD * size_factor * size_factor;
        self.next_summary_at <= now
            || (self.has_changes && now >= self.last_sent_at + batching_delay)
    }

    /// Sends a summary to `peers`, in several frames if there are many feeds, and schedules the next one.
    ///
    /// A node whose state is not changing passes its next `heartbeat`, which is used instead of the regular period.
    pub(crate) fn send(
        &mut self,
        ctx: &mut Context,
        logs: &Logs,
        loads: &Loads,
        mut summary: Summary,
        peers: &[ReplicaId],
        heartbeat: Option<MonoTime>,
    ) {
        self.next_summary_at = heartbeat.unwrap_or_else(|| ctx.jittered_deadline(SUMMARY_PERIOD));
        self.detect_worker_changes(ctx.now, &summary);
        self.omit_sent_routing(&mut summary);
        self.last_sent_at = ctx.now;
        self.has_changes = false;
        if peers.is_empty() {
            return;
        }

        if ctx.now.since(self.workers_changed_at) <= RESEND_ROUNDS * round_time(&summary) {
            summary.workers = self.next_worker_rows(logs, loads);
        }

        let feeds = std::mem::take(&mut summary.feeds);
        for page in self.paginate_feeds(ctx.now, feeds) {
            summary.feeds = page;
            let frame = Message::Summary(Box::new(summary.clone())).encode();
            for peer in peers {
                ctx.send_frame(*peer, Class::Control, frame.clone());
            }

            // Only the first frame carries the worker rows and routing statistics.
            summary.workers.clear();
            if summary.routing.take().is_some() {
                summary.has_same_routing = true;
            }
        }
    }

    /// Records whether peers may need new worker rows. Without a digest to compare, assumes that they do.
    fn detect_worker_changes(&mut self, now: MonoTime, summary: &Summary) {
        if self.has_changes || summary.digest.is_none() || summary.digest != self.sent_digest {
            self.sent_digest.clone_from(&summary.digest);
            self.workers_changed_at = now;
        }
    }

    /// Removes the routing statistics that peers already have from an outgoing summary.
    fn omit_sent_routing(&mut self, summary: &mut Summary) {
        // A new peer sets `has_changes`, so it always receives the statistics.
        if !self.has_changes && summary.routing == self.sent_routing {
            summary.routing = None;
            summary.has_same_routing = true;
            return;
        }

        // Send each result batch only once.
        let previous = std::mem::replace(&mut self.sent_routing, summary.routing.clone());
        let last_sent_seq = previous.and_then(|stats| Some(stats.batches.last()?.seq));
        if let Some(RoutingStats { batches, .. }) = &mut summary.routing {
            batches.retain(|batch| last_sent_seq.is_none_or(|sent| batch.seq > sent));
            keep_last(batches, SUMMARY_BATCHES_MAX);
        }
    }

    /// Splits feed rows, given with the most recently changed first, into the pages to send now.
    ///
    /// Regular summaries include all pages. A summary that follows soon after another includes only the first page.
    fn paginate_feeds(&mut self, now: MonoTime, feeds: Vec<FeedSummary>) -> Vec<Vec<FeedSummary>> {
        if feeds.len() < SUMMARY_FEEDS {
            return vec![feeds];
        }

        let mut page_count = 1;
        if now.since(self.all_feeds_sent_at) >= SUMMARY_PERIOD / 2 {
            page_count = feeds.len().div_ceil(SUMMARY_FEEDS);
            self.all_feeds_sent_at = now;
        }

        // Receivers take a partial page to be the complete list, so fill the last page by wrapping around.
        let mut rows = feeds.iter().cycle();
        (0..page_count)
            .map(|_| rows.by_ref().take(SUMMARY_FEEDS).cloned().collect())
            .collect()
    }

    /// Returns rows for the next [`SUMMARY_WORKERS`] workers in round-robin order. Workers that nobody lists are not
    /// displayed, and would only delay the others' rows.
    fn next_worker_rows(&mut self, logs: &Logs, loads: &Loads) -> Vec<WorkerSummary> {
        let cursor = self.last_worker.take();
        let workers_after = |after| {
            let workers = logs.replica.workers_after(after).map(|(worker, ..)| worker);
            workers.filter(|worker| loads.is_listed(worker))
        };
        let mut workers: Vec<WorkerId> = workers_after(cursor.as_ref())
            .take(SUMMARY_WORKERS)
            .cloned()
            .collect();

        // Wrap around to the start, without repeating a worker.
        if let Some(cursor) = &cursor {
            let wrapped = workers_after(None).take_while(|worker| *worker <= cursor);
            workers.extend(wrapped.take(SUMMARY_WORKERS - workers.len()).cloned());
        }

        self.last_worker = workers.last().cloned();
        workers
            .iter()
            .filter_map(|worker| summarize_worker(logs, worker))
            .collect()
    }

    /// Stores a peer's summary, and adds the gateways that it mentions to the directory. Returns `false` if the summary
    /// is invalid.
    pub(crate) fn on_summary(&mut self, now: MonoTime, from: ReplicaId, summary: Summary) -> bool {
        if !summary.is_valid() {
            return false;
        }

        for report in &summary.peers {
            self.directory.on_report(now, report);
        }

        let previous = self
            .received
            .remove(&from)
            .unwrap_or_else(|| Received::new(now));
        self.received.insert(from, previous.updated(now, summary));
        true
    }

    /// Discards the summaries of gateways that are long gone or have restarted.
    ///
    /// Summaries from `connected_peers` are always kept, because their next summaries omit whatever is unchanged.
    pub(crate) fn trim(&mut self, now: MonoTime, connected_peers: Vec<ReplicaId>) {
        self.directory.trim(now);

        let current: BTreeSet<_> = self
            .directory
            .replica_ids()
            .chain(connected_peers)
            .collect();
        self.received
            .retain(|replica_id, _| current.contains(replica_id));
    }

    /// Returns the peers that subscribe to a worker's KV events and whose latest row for that feed matches `predicate`.
    pub(crate) fn subscribers(
        &self,
        worker: &WorkerId,
        predicate: impl Fn(&FeedSummary) -> bool,
    ) -> Vec<ReplicaId> {
        self.received
            .iter()
            .filter(|(_, received)| received.feeds.newest(worker).is_some_and(&predicate))
            .map(|(replica_id, _)| *replica_id)
            .collect()
    }
}

fn keep_last<T>(items: &mut Vec<T>, count: usize) {
    items.drain(..items.len().saturating_sub(count));
}

/// Returns how long a gateway's summaries take to cover all its workers, rounded up with a small margin.
fn round_time(summary: &Summary) -> Duration {
    let summaries = summary.replica.workers / SUMMARY_WORKERS as u64 + 2;
    SUMMARY_PERIOD * u32::try_from(summaries).unwrap_or(u32::MAX)
}

/// Builds a worker's summary row from the local replica. Returns `None` if the worker is unknown.
pub(crate) fn summarize_worker(logs: &Logs, worker: &WorkerId) -> Option<WorkerSummary> {
    let record = logs.replica.record(worker)?;
    let totals = logs.replica.totals(worker)?;
    let feed = logs.replica.feed(worker);

    Some(WorkerSummary {
        worker: worker.name().into(),
        rank: worker.rank(),
        // An op can carry any counter, but peers reject summaries with numbers above `SEQ_MAX`.
        incarnation: record.incarnation.counter.min(SEQ_MAX),
        blocks: totals.blocks,
        // Only a worker with a KV event feed reports which blocks it has stored.
        stored: feed.is_some().then_some(totals.stored),
        is_complete: feed.is_some_and(|state| state.is_complete),
        digest: totals.digest.0 as u64,
        watermark_ms: totals.watermark.map(|timestamp| timestamp.hlc.ms()),
        newest_ms: totals.newest.map(|timestamp| timestamp.hlc.ms()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reports::summary::ReplicaCounts;

    /// Hazard: after many deployments, the rows of replaced workers fill the memory and leave no space for new ones.
    #[test]
    fn workers_that_a_peer_no_longer_has_are_forgotten() {
        let mut observer = Observer::default();
        let mut count = |second: u64, name: &str| {
            let seen = WorkerSummary {
                worker: format!("{name}-{}", second % 50).into(),
                ..WorkerSummary::default()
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
                .snapshot(MonoTime::default())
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
