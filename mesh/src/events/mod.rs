//! Engine events: which gateway reads the feed of which worker, publishing its ops, and handing over subscriber state.
//!
//! The first two gateways in the rendezvous order of a worker read its events. The first one publishes. The second one
//! publishes ops that are still missing after 300 ms, so no gateway has to detect a failure. An op is the same on every
//! gateway (P3).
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
//! Whole states are transferred in [`transfer`].

pub mod feed;
mod transfer;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use covey_crdt::codec::encode_stored;
use covey_crdt::id::{GatewayName, ReplicaId, WorkerId};
use covey_crdt::keyspace::Keyspace;
use covey_crdt::lattice::Merged;
use covey_crdt::limits::WORKERS_MAX;
use covey_crdt::mutant;
use covey_crdt::op::{Op, WatermarkRaise};
use covey_crdt::stored::{Added, FeedGap, FeedState, StoredKey, StoredOp};
use covey_crdt::table::Table;
use covey_crdt::timestamp::{Hlc, Rank, Timestamp};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use self::feed::{FeedReport, Role};
pub(crate) use self::transfer::can_hand_off;
use self::transfer::{Exports, Fetches};
use crate::context::Context;
use crate::input::MonoTime;
use crate::limits::{
    CONFLICT_DOUBLINGS, CONFLICT_MS, EXCHANGE_MS, FEED_STARTS, FEED_STUCK_MS, LINGER_MS, REPORT_MS,
    SEQ_MAX, SETTLE_MS, TAKEOVER_MS, UNPUBLISHED_MAX,
};
use crate::load::Loads;
use crate::log::Logs;
use crate::members::Members;
use crate::node_config::NodeConfig;
use crate::observe::mesh_event::MeshEvent;
use crate::observe::summary::FeedSeen;
use crate::output::{FeedCommand, Output};
use crate::phase::Phase;

/// Roles are assigned again at least this often, in milliseconds. They follow changes of the worker lists within this
/// time.
const ASSIGN_MS: u64 = 1_000;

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
    /// It has repeated the replicated generation, and none of these ops was retained. It may have read another engine
    /// process.
    Unknown,
    /// Its ops are dropped until it starts a new generation or receives the state of another subscriber.
    Differs,
}

impl Feed {
    /// Counts the blocks that a batch removes. Returns whether it removed all that were there before it: the engine has
    /// cleared its cache.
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
    pub(crate) has_changes: bool,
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
            self.has_changes = true;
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

    /// Publishes ops that the publisher should have published. If ops before them were lost with their gateways, the
    /// subscriber starts a new generation.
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

    /// Opens a generation for each published feed that stays behind its subscriber. The ops in between were lost with a
    /// replica. The next op would show the gap, but an idle engine causes none (I10).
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

    /// Requests a new generation from the local subscriber if this gateway publishes the feed or the subscriber
    /// differs. A generation can contain a million blocks, so the delay between two requests doubles. Returns whether
    /// this is a new conflict.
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

/// Cleared caches: the only KV event that removes placements.
///
/// The gateway that publishes the event raises the watermark of the worker's placements in every keyspace, because text
/// and tokens describe the same cache. These watermarks are ops in the log of the gateway, not of the feed (P3).
///
/// Evictions remove no placements. The gateway's tokens can differ from the engine's, and then only placements find a
/// conversation (I13).
impl Events {
    /// Removes the placements that workers had when their engines cleared their caches. It is called only while the
    /// gateway may publish ops, which can be much later.
    pub(crate) fn remove_cleared(&mut self, ctx: &mut Context, logs: &mut Logs) {
        while !self.cleared.is_empty()
            && logs.can_publish(ctx)
            && let Some((worker, at)) = self.cleared.pop_first()
        {
            let through = match ctx.now.since_ms(at) {
                0 => logs.timestamp(ctx),
                // Later placements are valid. The wall clock may have been wrong then, so the time is derived from the
                // age.
                age_ms => Timestamp {
                    hlc: Hlc::new(ctx.wall.0.saturating_sub(age_ms - 1), 0),
                    replica_id: ReplicaId(0),
                },
            };
            remove_placements(ctx, logs, &worker, through);
        }
    }
}

/// A gateway that can own feeds: the hash of its name, its name and its replica ID.
type Fit<'a> = (u64, &'a GatewayName, ReplicaId);

/// Assigning roles: which feeds this gateway publishes, which it reads as standby, and when it stops reading.
///
/// A gateway can own feeds after it has been reachable and ready for a while, so an unstable gateway owns none. During
/// a partition, each side assigns all workers to its own gateways.
///
/// The owners of a feed are the first two gateways in rendezvous order that list its worker and can
/// read its events, as their load registers show. The first one publishes the feed, the second is
/// the standby.
///
/// The first of all live gateways expires the idle placements of a worker. If gateways disagree
/// about an owner, no harm is done: both publish watermark raises and feed ops that do not depend on
/// the publisher.
impl Events {
    /// Records whether this gateway can read a worker's events.
    pub(crate) fn set_readable(
        &mut self,
        ctx: &mut Context,
        logs: &mut Logs,
        worker: WorkerId,
        can: bool,
    ) {
        if can && self.readable.len() < WORKERS_MAX {
            self.readable.insert(worker);
            self.assign_at = ctx.now;
        } else if !can && self.readable.remove(&worker) {
            self.set_role(ctx, logs, &worker, Role::Off);
            self.feeds.remove(&worker);
        }
    }

    /// Runs maintenance of all feeds.
    pub(crate) fn maintain(
        &mut self,
        ctx: &mut Context,
        logs: &mut Logs,
        members: &mut Members,
        loads: &Loads,
        config: &NodeConfig,
        is_ready: bool,
    ) {
        if self.readable.is_empty() && members.peers.is_empty() {
            return;
        }
        self.update_fitness(ctx.now, members, is_ready);
        self.assign(ctx, logs, members, loads, config);
        self.take_over(ctx, logs);
        self.republish_lost(ctx, logs);
        self.maintain_transfers(ctx, logs, members);
    }

    fn update_fitness(&mut self, now: MonoTime, members: &mut Members, is_ready: bool) {
        for peer in members.peers.values_mut() {
            let reads = peer.last.is_some_and(|last| {
                last.reads_events && !last.leaves && last.phase != Phase::Joining
            });
            peer.fit_since = (peer.is_live() && reads).then(|| peer.fit_since.unwrap_or(now));
        }
        let is_fit = is_ready && !self.readable.is_empty();
        self.fit_since = is_fit.then(|| self.fit_since.unwrap_or(now));
    }

    /// Returns the gateways that can own feeds, this one first.
    fn fit_gateways(
        &self,
        ctx: &Context,
        members: &Members,
        config: &NodeConfig,
    ) -> Vec<(GatewayName, ReplicaId)> {
        // This gateway waits a little longer than its peers do, so that it does not own every feed for a moment.
        let own = self
            .fit_since
            .map(|since| (&config.name, ctx.replica_id, since.plus_ms(2 * EXCHANGE_MS)));
        let peers = members.peers.iter().filter_map(|(replica_id, peer)| {
            Some((peer.name.as_ref()?, *replica_id, peer.fit_since?))
        });
        let is_settled =
            |since: MonoTime| ctx.now.since_ms(since) >= SETTLE_MS || !config.expect_peers;
        let settled = own
            .into_iter()
            .chain(peers)
            .filter(|(_, _, since)| is_settled(*since));
        settled
            .map(|(name, replica_id, _)| (name.clone(), replica_id))
            .collect()
    }

    fn assign(
        &mut self,
        ctx: &mut Context,
        logs: &mut Logs,
        members: &Members,
        loads: &Loads,
        config: &NodeConfig,
    ) {
        if self.readable.is_empty() {
            return;
        }
        let fit = self.fit_gateways(ctx, members, config);
        if fit == self.fit && ctx.now < self.assign_at {
            return;
        }
        self.assign_at = ctx.now.plus_ms(ASSIGN_MS);
        // A subscriber without a state requests a replay from its engine, so only a few start at a time.
        let mut starts = self.fetches.subscriber_states();
        let mut roles = Vec::new();
        let ranked: Vec<_> = fit
            .iter()
            .map(|(name, id)| (name_hash(name), name, *id))
            .collect();
        for worker in &self.readable {
            let next = self.next_role(ctx, logs, loads, worker, &ranked);
            if next == self.role(worker) {
                continue;
            }
            if self.role(worker) == Role::Off {
                starts += 1;
                if starts > FEED_STARTS {
                    self.assign_at = ctx.now;
                    continue;
                }
            }
            roles.push((worker.clone(), next));
        }
        self.fit = fit;
        for (worker, role) in roles {
            self.set_role(ctx, logs, &worker, role);
        }
    }

    fn next_role(
        &self,
        ctx: &Context,
        logs: &Logs,
        loads: &Loads,
        worker: &WorkerId,
        fit: &[Fit<'_>],
    ) -> Role {
        let can_own = |gateway| {
            if gateway == ctx.replica_id {
                loads.own.can_own_feed(worker)
            } else {
                loads.can_own_feed(worker, gateway)
            }
        };
        let wanted = wanted_role(worker, ctx.replica_id, fit, can_own);
        let (role, since) = self
            .feeds
            .get(worker)
            .map_or((Role::Off, ctx.now), |feed| (feed.role, feed.role_since));
        if (role, wanted) == (Role::Off, Role::Off) {
            return Role::Off;
        }
        let is_removed = logs
            .replica
            .record(worker)
            .is_some_and(|record| record.incarnation.is_removed());
        match (role, wanted) {
            _ if is_removed || self.fit_since.is_none() => Role::Off,
            (Role::Standby | Role::Publisher, Role::Off) => Role::Leaving,
            (Role::Leaving, Role::Off) if ctx.now.since_ms(since) < LINGER_MS => Role::Leaving,
            _ => wanted,
        }
    }

    fn set_role(&mut self, ctx: &mut Context, logs: &mut Logs, worker: &WorkerId, role: Role) {
        if !self.feeds.contains_key(worker)
            && (role == Role::Off || self.feeds.len() >= WORKERS_MAX)
        {
            return;
        }
        let feed = self.feeds.entry(worker.clone()).or_default();
        if feed.role == role {
            return;
        }
        self.version += 1;
        (feed.role, feed.role_since, feed.version) = (role, ctx.now, self.version);
        if role == Role::Off {
            feed.unpublished.clear();
            feed.report = FeedReport::default();
        }
        self.has_changes = true;
        logs.vector.set_own_feed(worker, role.ingests());
        ctx.output(Output::Feed(FeedCommand::Role {
            worker: worker.clone(),
            role,
        }));
        if role == Role::Publisher {
            let _has_ops = self.publish(ctx, logs, worker);
        }
    }

    /// Keeps roles and subscribers in a new replica ID. They are assigned again once the gateway is reachable.
    pub(crate) fn adopt_replica_id(&mut self, now: MonoTime) {
        self.fetches = Fetches::default();
        self.exports = Exports::default();
        (self.fit_since, self.assign_at) = (None, now);
        self.feeds.retain(|_, feed: &mut Feed| feed.role.ingests());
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

/// Removes the placements in a worker's cache that are older than `through`.
fn remove_placements(ctx: &mut Context, logs: &mut Logs, worker: &WorkerId, through: Timestamp) {
    // A holder without such placements is raised too: they can be in transit.
    let keyspaces = logs
        .replica
        .holders_in(worker)
        .map(|(keyspace, _)| keyspace);
    let keyspaces: Vec<_> = keyspaces.filter(|it| it.is_kv_cache()).cloned().collect();
    for keyspace in keyspaces {
        raise_watermark(ctx, logs, worker, keyspace, through);
    }
}

/// Publishes a watermark raise that removes placements up to `through`.
pub(crate) fn raise_watermark(
    ctx: &mut Context,
    logs: &mut Logs,
    worker: &WorkerId,
    keyspace: Arc<Keyspace>,
    through: Timestamp,
) {
    let Some(incarnation) = logs
        .replica
        .record(worker)
        .map(|record| record.incarnation.clone())
    else {
        return;
    };
    let timestamp = logs.timestamp(ctx);
    let watermark = Rank::whole(through.min(timestamp));
    logs.publish(
        ctx,
        &Op::Watermark(WatermarkRaise {
            worker: worker.clone(),
            keyspace,
            incarnation,
            watermark,
            timestamp,
        }),
    );
}

fn worker_hash(worker: &WorkerId) -> u64 {
    xxh3_64_with_seed(worker.name().as_bytes(), u64::from(worker.rank()))
}

fn name_hash(name: &GatewayName) -> u64 {
    xxh3_64(name.as_str().as_bytes())
}

/// Returns the rank of a gateway for a worker. The highest rank is the first owner.
fn rank(worker_hash: u64, name_hash: u64) -> u64 {
    xxh3_64_with_seed(&name_hash.to_le_bytes(), worker_hash)
}

/// Returns the first owner of a worker.
fn owner<'a>(
    worker: &WorkerId,
    names: impl Iterator<Item = &'a GatewayName>,
) -> Option<&'a GatewayName> {
    let seed = worker_hash(worker);
    names.max_by_key(|name| (rank(seed, name_hash(name)), *name))
}

/// Returns whether this gateway is the first owner of a worker.
pub(crate) fn is_owner(config: &NodeConfig, members: &Members, worker: &WorkerId) -> bool {
    owner(worker, members.live_names().chain([&config.name])) == Some(&config.name)
}

/// Returns the role of the gateway `own` for a worker's feed, by its rank among the gateways that can own it. `fit`
/// starts with `own` if it contains it. Of two replica IDs with one name, the newer one counts.
fn wanted_role(
    worker: &WorkerId,
    own: ReplicaId,
    fit: &[Fit<'_>],
    can_own: impl Fn(ReplicaId) -> bool,
) -> Role {
    let Some((&(own_hash, own_name, _), peers)) =
        fit.split_first().filter(|(first, _)| first.2 == own)
    else {
        return Role::Off;
    };
    let seed = worker_hash(worker);
    let (own_rank, mut above) = ((rank(seed, own_hash), own_name, own), None);
    // The search ends at the second name with a higher rank, so it visits about 8 of 64 gateways.
    for &(hash, name, peer) in peers {
        if (rank(seed, hash), name, peer) < own_rank || !can_own(peer) {
            continue;
        }
        if name == own_name || above.is_some_and(|above| above != name) {
            return Role::Off;
        }
        above = Some(name);
    }
    match above {
        _ if !can_own(own) => Role::Off,
        None => Role::Publisher,
        Some(_) => Role::Standby,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn losing_a_gateway_moves_only_its_own_workers() {
        let names: Vec<_> = ["a", "b", "c"]
            .iter()
            .map(|name| GatewayName::new(name).expect("a name"))
            .collect();
        let mut owned = [0; 3];
        for nth in 0..300 {
            let worker = WorkerId::new(&format!("w{nth}"), 0).expect("a name");
            let first = owner(&worker, names.iter()).expect("an owner");
            owned[names
                .iter()
                .position(|name| name == first)
                .expect("one of them")] += 1;
            let without =
                owner(&worker, names.iter().filter(|name| *name != &names[0])).expect("an owner");
            assert!(first == &names[0] || without == first);
        }
        assert!(owned.iter().all(|count| *count > 60), "{owned:?}");
    }
}
