//! Engine events: which gateway reads the feed of which worker, publishing its ops, and handing over subscriber state.
//!
//! The first two gateways in the rendezvous order of a worker read its events. The first one publishes. The second one publishes
//! ops that are still missing after 300 ms, so no gateway has to detect a failure. An op is the same on every gateway (P3).
//!
//! A gateway that loses a feed keeps its subscriber for 10 s, so that its successor can fetch the
//! subscriber's state and needs only the missing events from the engine.
//!
//! If the ops of a subscriber do not follow the replicated state for 2 s, the ops in between were
//! lost with their writer, and the subscriber opens a generation. A publisher with a complete state
//! does this at once if another gateway opened a higher one (P15). A standby that is behind opens
//! none: it asks for the state of the publisher until it receives it.
//!
//! Two engine processes with one boot ID have different ops at the same positions. A gateway whose
//! subscriber differs from the replicated feed therefore publishes none of its ops until the
//! subscriber opens a generation or receives the state of another one. The same applies if the subscriber has read the
//! events from their start, and no replicated op was retained for a comparison.
//!
//! Here: state and publishing. In submodules: assigning roles (`roles`), cleared caches (`cleared`),
//! transfers of whole states (`transfer`). Not here: reading events (the gateway), logs of feeds (`log::feeds`).

mod cleared;
pub mod feed;
pub(crate) mod roles;
mod transfer;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use covey_crdt::codec::encode_stored;
use covey_crdt::id::{ReplicaId, WorkerId};
use covey_crdt::lattice::Merged;
use covey_crdt::limits::WORKERS_MAX;
use covey_crdt::mutant;
use covey_crdt::stored::{Added, FeedGap, FeedState, StoredKey, StoredOp};
use covey_crdt::table::Table;

pub(crate) use self::cleared::raise_watermark;
use self::feed::{FeedReport, Role};
pub(crate) use self::transfer::can_hand_off;
use self::transfer::{Exports, Fetches};
use crate::context::Context;
use crate::input::MonoTime;
use crate::limits::{
    CONFLICT_DOUBLINGS, CONFLICT_MS, FEED_STUCK_MS, REPORT_MS, SEQ_MAX, TAKEOVER_MS,
    UNPUBLISHED_MAX,
};
use crate::log::Logs;
use crate::observe::mesh_event::MeshEvent;
use crate::observe::summary::FeedSeen;
use crate::output::{FeedCommand, Output};

/// A feed that this gateway reads or has read.
#[derive(Clone, Debug, Default)]
struct Feed {
    role: Role,
    role_since: MonoTime,
    report: FeedReport,
    reported_at: MonoTime,
    /// Version of the last change of role or health.
    version: u64,
    /// Ops of the local subscriber that are not replicated yet, with the time of their creation.
    unpublished: VecDeque<(StoredOp, MonoTime)>,
    /// Time since which the local subscriber is ahead of the replicated state, although no ops wait.
    ahead_since: Option<MonoTime>,
    /// Number of blocks that were there before the current batch and are still there.
    retained: usize,
    /// Last position at which a new generation was requested, its time, and the number of requests in this incarnation.
    conflict: Option<(StoredKey, MonoTime, u32)>,
    agreement: Agreement,
}

/// Whether the local subscriber has the state that the replicated ops describe.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Agreement {
    /// Its ops follow the replicated state.
    #[default]
    Same,
    /// It has repeated the replicated generation, and none of these ops was retained. It may have read another engine process.
    Unknown,
    /// Its ops are dropped until it starts a new generation or receives the state of another subscriber.
    Differs,
}

impl Feed {
    /// Counts the blocks that a batch removes. Returns whether it removed all that were there before it: the engine has cleared
    /// its cache.
    fn is_cleared_by(&mut self, op: &StoredOp, blocks_before: usize) -> bool {
        if op.key.part == 0 {
            self.retained = blocks_before;
        }
        let removed = op.removed_blocks().min(self.retained);
        self.retained -= removed;
        op.is_last && removed > 0 && self.retained == 0
    }

    /// Compares an op of the local subscriber with the replicated one at its position.
    fn compare(&mut self, ctx: &mut Context, logs: &Logs, op: &StoredOp) {
        if self.differs() {
            return;
        }
        match logs.is_replicated(op, &encode_stored(op)) {
            Some(true) => self.agreement = Agreement::Same,
            Some(false) => {
                self.drop_ops();
                ctx.record_event(MeshEvent::FeedConflict {
                    worker: op.worker.clone(),
                    peer: ctx.replica_id,
                });
            }
            None if op.begins => self.agreement = Agreement::Unknown,
            None => {}
        }
    }

    fn differs(&self) -> bool {
        self.agreement == Agreement::Differs
    }

    /// Drops the ops of the local subscriber, because they do not follow the replicated state.
    fn drop_ops(&mut self) {
        self.agreement = Agreement::Differs;
        self.unpublished.clear();
    }
}

/// Feeds of all workers with events that this gateway can read.
#[derive(Clone, Debug, Default)]
pub(crate) struct Events {
    feeds: Table<WorkerId, Feed>,
    readable: BTreeSet<WorkerId>,
    /// Time since which this gateway could own feeds.
    fit_since: Option<MonoTime>,
    /// Time of the next assignment of roles.
    assign_at: MonoTime,
    /// Gateways that could own feeds at the last assignment.
    fit: Vec<(covey_crdt::id::GatewayName, ReplicaId)>,
    version: u64,
    /// Whether a role or the health of a feed changed since the last summary.
    pub(crate) has_news: bool,
    /// Time at which the engine of a worker cleared its cache, until its placements are removed.
    cleared: BTreeMap<WorkerId, MonoTime>,
    fetches: Fetches,
    exports: Exports,
}

impl Events {
    pub(crate) fn can_read_any(&self) -> bool {
        !self.readable.is_empty()
    }

    pub(crate) fn role(&self, worker: &WorkerId) -> Role {
        self.feeds.get(worker).map_or(Role::Off, |feed| feed.role)
    }

    /// Records the progress of the local subscriber.
    pub(crate) fn on_report(&mut self, now: MonoTime, worker: &WorkerId, report: FeedReport) {
        let Some(feed) = self.feeds.get_mut(worker) else {
            return;
        };
        if feed.report.health != report.health {
            self.version += 1;
            feed.version = self.version;
            self.has_news = true;
        }
        (feed.report, feed.reported_at) = (report, now);
    }

    /// Handles an op of the local subscriber.
    pub(crate) fn on_op(&mut self, ctx: &mut Context, logs: &mut Logs, op: StoredOp) {
        let worker = op.worker.clone();
        let Some(feed) = self
            .feeds
            .get_mut(&worker)
            .filter(|feed| feed.role.ingests())
        else {
            return ctx.record_event(MeshEvent::FeedOpDropped);
        };
        if op.begins {
            feed.agreement = Agreement::Same;
        }
        if logs
            .replica
            .feed(&worker)
            .is_some_and(|state| op.key <= state.key)
        {
            return feed.compare(ctx, logs, &op);
        }
        if feed.differs() {
            return ctx.record_event(MeshEvent::FeedOpDropped);
        }
        if feed.unpublished.len() >= UNPUBLISHED_MAX {
            feed.unpublished.clear();
            ctx.output(Output::Feed(FeedCommand::OpenGeneration { worker }));
            return ctx.record_event(MeshEvent::FeedOpDropped);
        }
        feed.unpublished
            .push_back((mutant_impurity(op, ctx.replica_id), ctx.now));
        if feed.role == Role::Publisher {
            self.publish(ctx, logs, &worker);
        }
    }

    /// Publishes the local subscriber's ops that follow the replicated state. Returns whether there were any.
    fn publish(&mut self, ctx: &mut Context, logs: &mut Logs, worker: &WorkerId) -> bool {
        let Some(feed) = self.feeds.get_mut(worker) else {
            return false;
        };
        if feed.agreement == Agreement::Unknown && !feed.unpublished.is_empty() {
            feed.drop_ops();
        }
        let (mut has_published, mut is_cleared) = (false, false);
        while let Some((op, at)) = feed.unpublished.pop_front() {
            let blocks_before = logs.replica.feed(worker).map_or(0, FeedState::blocks);
            match logs.publish_feed_op(ctx, &op) {
                Ok(merged) => has_published |= merged == Merged::Changed,
                Err(FeedGap) => {
                    feed.unpublished.push_front((op, at));
                    break;
                }
            }
            is_cleared |= feed.is_cleared_by(&op, blocks_before);
        }
        if is_cleared {
            self.cleared.insert(worker.clone(), ctx.now);
            if self.cleared.len() > WORKERS_MAX {
                self.cleared.pop_first();
            }
        }
        has_published
    }

    /// Publishes ops that the publisher should have published. If ops before them were lost with their gateways, the subscriber
    /// starts a new generation.
    fn take_over(&mut self, ctx: &mut Context, logs: &mut Logs) {
        let (mut late, mut differing) = (Vec::new(), Vec::new());
        let waiting = self
            .feeds
            .iter_mut()
            .filter(|(_, feed)| !feed.unpublished.is_empty() || feed.differs());
        for (worker, feed) in waiting.collect::<BTreeMap<_, _>>() {
            let replicated = logs.replica.feed(worker).map(|state| &state.key);
            while let Some((op, at)) = feed.unpublished.pop_front() {
                if replicated.is_none_or(|key| op.key > *key) {
                    feed.unpublished.push_front((op, at));
                    break;
                }
                feed.compare(ctx, logs, &op);
            }
            differing.extend(
                replicated
                    .filter(|_| feed.differs())
                    .map(|key| (worker.clone(), key.clone())),
            );
            let since = feed
                .unpublished
                .front()
                .map(|(_, at)| ctx.now.since_ms(*at));
            if feed.role.ingests() && since.is_some_and(|ms| ms >= TAKEOVER_MS) {
                late.push((worker.clone(), since >= Some(FEED_STUCK_MS)));
            }
        }
        for (worker, key) in differing {
            self.open_generation(ctx, &worker, key);
        }
        for (worker, is_stuck) in late {
            if self.publish(ctx, logs, &worker) {
                ctx.record_event(MeshEvent::TakenOver { worker });
            } else if is_stuck && let Some(feed) = self.feeds.get_mut(&worker) {
                feed.unpublished.clear();
                ctx.output(Output::Feed(FeedCommand::OpenGeneration { worker }));
            }
        }
    }

    /// Opens a generation for each published feed that stays behind its subscriber. The ops in between were lost with a replica.
    /// The next op would show the gap, but an idle engine causes none (I10).
    fn republish_lost(&mut self, ctx: &mut Context, logs: &Logs) {
        let published = self
            .feeds
            .iter_mut()
            .filter(|(_, feed)| feed.role == Role::Publisher);
        let mut stuck = BTreeSet::new();
        for (worker, feed) in published {
            let report = aged(feed, ctx.now);
            let replicated = logs
                .replica
                .feed(worker)
                .map_or(0, |state| state.key.position);
            let is_ahead = report.health != feed::FeedHealth::Stale
                && report.position > replicated
                && feed.unpublished.is_empty()
                && !self.fetches.has_feed(worker);
            feed.ahead_since = is_ahead.then(|| feed.ahead_since.unwrap_or(ctx.now));
            if feed
                .ahead_since
                .take_if(|since| ctx.now.since_ms(*since) >= FEED_STUCK_MS)
                .is_some()
            {
                stuck.insert(worker.clone());
            }
        }
        for worker in stuck {
            ctx.output(Output::Feed(FeedCommand::OpenGeneration { worker }));
        }
    }

    /// Handles feeds with a state that differs from a peer's at the same position: a subscriber or a replica is faulty.
    pub(crate) fn on_conflicts(&mut self, ctx: &mut Context, logs: &mut Logs) {
        while let Some((worker, key, peer)) = logs.conflicts.pop_front() {
            if self.open_generation(ctx, &worker, key) {
                ctx.record_event(MeshEvent::FeedConflict { worker, peer });
            }
        }
    }

    /// Requests a new generation from the local subscriber if this gateway publishes the feed or the subscriber differs. A generation
    /// can contain a million blocks, so the delay between two requests doubles. Returns whether this is a new conflict.
    fn open_generation(&mut self, ctx: &mut Context, worker: &WorkerId, key: StoredKey) -> bool {
        let Some(feed) = self.feeds.get_mut(worker) else {
            return false;
        };
        let mut times = 0;
        if let Some((known, at, before)) = &feed.conflict
            && known.incarnation >= key.incarnation
        {
            let wait_ms = CONFLICT_MS << (*before).min(CONFLICT_DOUBLINGS);
            let is_known =
                known.incarnation > key.incarnation || known.generation >= key.generation;
            if (is_known && !feed.differs()) || ctx.now.since_ms(*at) < wait_ms {
                return false;
            }
            times = before + 1;
        }
        feed.conflict = Some((key, ctx.now, times));
        if feed.role == Role::Publisher || feed.differs() {
            ctx.output(Output::Feed(FeedCommand::OpenGeneration {
                worker: worker.clone(),
            }));
        }
        true
    }

    /// Returns the feeds that this gateway reads, most recent change first.
    pub(crate) fn seen(&self, now: MonoTime) -> Vec<FeedSeen> {
        let mut read: Vec<_> = self
            .feeds
            .iter()
            .filter(|(_, feed)| feed.role.ingests())
            .collect();
        read.sort_by_key(|(worker, feed)| (std::cmp::Reverse(feed.version), *worker));
        let seen = |(worker, feed): (&WorkerId, &Feed)| FeedSeen {
            worker: worker.name().into(),
            rank: worker.rank(),
            role: feed.role,
            report: aged(feed, now),
        };
        read.into_iter().map(seen).collect()
    }
}

/// Returns the last report with its age added. A subscriber without reports is stale (I12).
fn aged(feed: &Feed, now: MonoTime) -> FeedReport {
    let age_ms = now.since_ms(feed.reported_at);
    let mut report = feed.report;
    report.since_ms = report.since_ms.saturating_add(age_ms);
    report.proven_ms = report.proven_ms.map(|ms| ms.saturating_add(age_ms));
    // Engines choose their numbers freely; numbers in summaries are bounded.
    report.position = report.position.min(SEQ_MAX);
    if age_ms > REPORT_MS {
        report.health = feed::FeedHealth::Stale;
    }
    report
}

/// The mutant `feed-op-impure`: the op depends on the gateway that created it.
fn mutant_impurity(mut op: StoredOp, replica_id: ReplicaId) -> StoredOp {
    if mutant::is_active("feed-op-impure") {
        let extra = covey_crdt::hash::BlockHash((replica_id.0 >> 64) as u64);
        if let Some(lane) = op.lanes.first_mut() {
            lane.added.push(Added::of(&[extra], 0));
        }
    }
    op
}
