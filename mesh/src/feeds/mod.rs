//! KV event feeds: deciding which gateways subscribe to each worker, and publishing the resulting ops to the mesh.
//!
//! A *subscriber* in the host converts a worker's KV events into ops. The replicated sequence of these ops is the
//! worker's *feed*. A position in a feed is a *key*, and the feed's *head* is the key of the last replicated op.
//!
//! Rendezvous hashing gives each feed two *owners*, which both subscribe. The *publisher* publishes each op
//! immediately. The *standby* publishes any op that is still missing after 300 ms, so failover needs no failure
//! detection. This is safe because every subscriber derives the same ops from the same events (P3). A gateway that
//! loses ownership stays subscribed for 10 s, so that the new owner can [fetch its state](transfer) instead of
//! replaying all events.
//!
//! When a feed cannot be continued op by op, the subscriber opens a new *generation*, which starts with a snapshot of
//! its complete state. This happens in the following cases:
//!
//! - The subscriber is ahead of the feed, and the ops in between do not turn up within 2 s. A publisher with a complete
//!   state does not wait if another gateway opened a higher generation (P11). A standby that is behind asks for the
//!   publisher's state instead.
//! - Two gateways have different ops or states at the same key, for example because two engine processes share a boot
//!   ID. A subscriber that has *diverged* from the feed publishes nothing until it opens a generation or receives
//!   another subscriber's state.

mod transfer;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use covey_crdt::codec::encode_stored;
use covey_crdt::id::{GatewayName, ReplicaId, WorkerId};
use covey_crdt::keyspace::Keyspace;
use covey_crdt::lattice::Merged;
use covey_crdt::limits::WORKERS_MAX;
use covey_crdt::mutant;
use covey_crdt::op::{Op, WatermarkRaise};
use covey_crdt::stored::{Added, FeedGap, FeedState, StoredKey, StoredOp};
use covey_crdt::table::Table;
use covey_crdt::timestamp::{Hlc, LruRank, Timestamp};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

pub(crate) use self::transfer::can_hand_off;
use self::transfer::{Exports, Fetches};
use crate::context::Context;
use crate::limits::{
    CONFLICT_BACKOFF, CONFLICT_DOUBLINGS, EXCHANGE_PERIOD, FEED_REPORT_TTL, FEED_STARTS_MAX,
    FEED_STUCK_AFTER, LINGER_TIME, SEQ_MAX, SETTLE_TIME, TAKEOVER_DELAY, UNPUBLISHED_MAX,
};
use crate::log::{FeedConflict, Logs};
use crate::members::Members;
use crate::mesh_event::MeshEvent;
use crate::node_config::NodeConfig;
use crate::output::{FeedCommand, Output};
use crate::phase::Phase;
use crate::reports::summary::FeedSummary;
use crate::soft_state::loads::Loads;
use crate::subscriber::{FeedHealth, FeedReport, Role};
use crate::time::MonoTime;

/// The longest interval between role assignments. Bounds how long roles can lag behind a change to the
/// gateways' worker lists.
const ASSIGN_PERIOD: Duration = Duration::from_secs(1);

/// The local state of a feed that this gateway subscribes to, or used to.
#[derive(Clone, Debug, Default)]
struct Feed {
    role: Role,
    role_since: MonoTime,
    /// The subscriber's latest progress report.
    report: FeedReport,
    reported_at: MonoTime,
    /// The value of [`Feeds::version`] when the role or health last changed.
    version: u64,
    /// Ops from the local subscriber that are not in the replica yet, oldest first.
    unpublished: VecDeque<UnpublishedOp>,
    /// When the subscriber was first seen to be ahead of the feed while having no ops to publish.
    ahead_since: Option<MonoTime>,
    /// How many of the blocks from before the current event batch are still cached.
    surviving_blocks: usize,
    last_conflict: Option<HandledConflict>,
    agreement: Agreement,
}

#[derive(Clone, Debug)]
struct UnpublishedOp {
    op: StoredOp,
    created_at: MonoTime,
}

/// The last conflict that was acted on for a feed, which determines the backoff for the next one.
#[derive(Clone, Debug)]
struct HandledConflict {
    key: StoredKey,
    handled_at: MonoTime,
    /// How many earlier conflicts were handled since the engine last restarted.
    repeats: u32,
}

/// Whether the local subscriber's state matches the replicated feed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Agreement {
    /// The subscriber's ops continue the feed.
    #[default]
    Consistent,
    /// The subscriber replayed a generation from its start, but no replicated op was retained to compare with. It may
    /// be reading a different engine process.
    Unverified,
    /// The subscriber's ops are dropped until it opens a generation or receives another subscriber's state.
    Diverged,
}

impl Feed {
    /// Tracks the blocks that an event batch removes, which may span several ops. Returns `true` if `op` ends a batch
    /// that removed every earlier block, meaning that the engine cleared its cache.
    fn detect_cache_clear(&mut self, op: &StoredOp, blocks_before: usize) -> bool {
        let starts_batch = op.key.part == 0;
        if starts_batch {
            self.surviving_blocks = blocks_before;
        }

        let removed = op.removed_blocks().min(self.surviving_blocks);
        self.surviving_blocks -= removed;
        op.is_last && removed > 0 && self.surviving_blocks == 0
    }

    /// Compares an op from the local subscriber with the op that was already replicated at the same key, and updates
    /// [`Self::agreement`].
    fn verify_op(&mut self, ctx: &mut Context, logs: &Logs, op: &StoredOp) {
        if self.has_diverged() {
            return;
        }

        match logs.matches_retained(op, &encode_stored(op)) {
            Some(true) => self.agreement = Agreement::Consistent,
            Some(false) => {
                self.mark_diverged();
                ctx.record_event(MeshEvent::FeedConflict {
                    worker: op.worker.clone(),
                    peer: ctx.replica_id,
                });
            }
            // The replicated op is no longer retained. This only matters if the subscriber is starting over.
            None if op.resets_state => self.agreement = Agreement::Unverified,
            None => {}
        }
    }

    /// Verifies and discards the queued ops up to `head`, which another gateway has already published.
    fn discard_replicated(&mut self, ctx: &mut Context, logs: &Logs, head: &StoredKey) {
        while let Some(queued) = self.unpublished.pop_front() {
            if queued.op.key > *head {
                self.unpublished.push_front(queued);
                break;
            }
            self.verify_op(ctx, logs, &queued.op);
        }
    }

    fn has_diverged(&self) -> bool {
        self.agreement == Agreement::Diverged
    }

    fn mark_diverged(&mut self) {
        self.agreement = Agreement::Diverged;
        self.unpublished.clear();
    }

    /// Returns the subscriber's latest report, with its durations brought up to `now`. A subscriber that stopped
    /// reporting is shown as stale (I12).
    fn current_report(&self, now: MonoTime) -> FeedReport {
        let age_ms = now.since_ms(self.reported_at);
        let mut report = self.report;
        report.since_ms = report.since_ms.saturating_add(age_ms);
        report.silence_ms = report.silence_ms.map(|ms| ms.saturating_add(age_ms));
        if now.since(self.reported_at) > FEED_REPORT_TTL {
            report.health = FeedHealth::Stale;
        }

        // An engine can use any sequence numbers, but peers reject summaries with numbers above `SEQ_MAX`.
        report.position = report.position.min(SEQ_MAX);
        report
    }
}

/// This gateway's part in all feeds.
#[derive(Clone, Debug, Default)]
pub(crate) struct Feeds {
    by_worker: Table<WorkerId, Feed>,
    /// The workers whose KV events this gateway is able to subscribe to.
    readable: BTreeSet<WorkerId>,
    /// When this gateway became eligible to own feeds, or `None` if it is not eligible.
    eligible_since: Option<MonoTime>,
    next_assignment_at: MonoTime,
    /// The gateways that were considered in the last role assignment.
    last_candidates: Vec<(GatewayName, ReplicaId)>,
    /// Incremented whenever a feed's role or health changes, so that summaries can list the latest changes first.
    version: u64,
    /// Whether any feed's role or health changed since the last summary.
    pub(crate) has_changes: bool,
    /// The workers whose engines cleared their caches, and when. Kept until their placements are removed.
    cache_clears: BTreeMap<WorkerId, MonoTime>,
    fetches: Fetches,
    exports: Exports,
}

impl Feeds {
    pub(crate) fn can_read_any(&self) -> bool {
        !self.readable.is_empty()
    }

    pub(crate) fn role(&self, worker: &WorkerId) -> Role {
        self.by_worker
            .get(worker)
            .map_or(Role::Off, |feed| feed.role)
    }

    /// Stores a progress report from the local subscriber.
    pub(crate) fn on_report(&mut self, now: MonoTime, worker: &WorkerId, report: FeedReport) {
        let Some(feed) = self.by_worker.get_mut(worker) else {
            return;
        };

        if feed.report.health != report.health {
            self.version += 1;
            feed.version = self.version;
            self.has_changes = true;
        }
        feed.report = report;
        feed.reported_at = now;
    }

    /// Handles an op from the local subscriber. The publisher publishes it immediately, and other subscribers queue it
    /// in case they have to take over.
    pub(crate) fn on_op(&mut self, ctx: &mut Context, logs: &mut Logs, op: StoredOp) {
        let worker = op.worker.clone();
        let feed = match self.by_worker.get_mut(&worker) {
            Some(feed) if feed.role.is_subscribed() => feed,
            _ => return ctx.record_event(MeshEvent::FeedOpDropped),
        };

        // The first op of a generation replaces the whole state, so any earlier divergence no longer matters.
        if op.resets_state {
            feed.agreement = Agreement::Consistent;
        }

        // If another gateway already published this position, just check that we agree with it.
        if logs.has_reached(&op) {
            return feed.verify_op(ctx, logs, &op);
        }
        if feed.has_diverged() {
            return ctx.record_event(MeshEvent::FeedOpDropped);
        }

        // Dropping any op leaves a gap, so replace a full queue with a snapshot.
        if feed.unpublished.len() >= UNPUBLISHED_MAX {
            feed.unpublished.clear();
            request_generation(ctx, worker);
            return ctx.record_event(MeshEvent::FeedOpDropped);
        }

        feed.unpublished.push_back(UnpublishedOp {
            op: apply_impure_op_mutant(op, ctx.replica_id),
            created_at: ctx.now,
        });
        if feed.role == Role::Publisher {
            self.publish_queued(ctx, logs, &worker);
        }
    }

    /// Publishes a feed's queued ops in order, stopping at a gap. Returns whether any of them was new to the replica.
    fn publish_queued(&mut self, ctx: &mut Context, logs: &mut Logs, worker: &WorkerId) -> bool {
        let Some(feed) = self.by_worker.get_mut(worker) else {
            return false;
        };

        // Never extend a feed with ops that may come from a different engine process.
        if feed.agreement == Agreement::Unverified && !feed.unpublished.is_empty() {
            feed.mark_diverged();
        }

        let mut published_any = false;
        let mut cache_was_cleared = false;
        while let Some(queued) = feed.unpublished.pop_front() {
            let blocks_before = logs.replica.feed(worker).map_or(0, FeedState::blocks);
            match logs.publish_feed_op(ctx, &queued.op) {
                Ok(merged) => published_any |= merged == Merged::Changed,
                Err(FeedGap) => {
                    feed.unpublished.push_front(queued);
                    break;
                }
            }
            cache_was_cleared |= feed.detect_cache_clear(&queued.op, blocks_before);
        }

        if cache_was_cleared {
            self.cache_clears.insert(worker.clone(), ctx.now);
            if self.cache_clears.len() > WORKERS_MAX {
                self.cache_clears.pop_first();
            }
        }
        published_any
    }

    /// Compares each feed's queued ops with the replica. Handles diverged subscribers, and takes over ops that the
    /// publisher has not published in time.
    fn check_unpublished(&mut self, ctx: &mut Context, logs: &mut Logs) {
        // Sort by worker, so that the outputs do not depend on the hash table's order.
        let feeds_to_check: BTreeMap<_, _> = self
            .by_worker
            .iter_mut()
            .filter(|(_, feed)| !feed.unpublished.is_empty() || feed.has_diverged())
            .collect();

        let mut diverged = Vec::new();
        let mut overdue = Vec::new();
        for (worker, feed) in feeds_to_check {
            if let Some(head) = logs.feed_head(worker) {
                feed.discard_replicated(ctx, logs, head);
                if feed.has_diverged() {
                    diverged.push((worker.clone(), head.clone()));
                }
            }

            if let Some(oldest) = feed.unpublished.front() {
                let waited = ctx.now.since(oldest.created_at);
                if feed.role.is_subscribed() && waited >= TAKEOVER_DELAY {
                    overdue.push((worker.clone(), waited));
                }
            }
        }

        for (worker, head) in diverged {
            self.handle_conflict(ctx, &worker, head);
        }
        for (worker, waited) in overdue {
            self.take_over(ctx, logs, worker, waited);
        }
    }

    /// Publishes a feed's overdue ops. If a gap has blocked them for [`FEED_STUCK_AFTER`] and no peer can fill it,
    /// assumes that the missing ops are lost and requests a new generation.
    fn take_over(
        &mut self,
        ctx: &mut Context,
        logs: &mut Logs,
        worker: WorkerId,
        waited: Duration,
    ) {
        if self.publish_queued(ctx, logs, &worker) {
            ctx.record_event(MeshEvent::TakenOver { worker });
        } else if waited >= FEED_STUCK_AFTER
            && !logs.feeds.is_behind(&worker)
            && let Some(feed) = self.by_worker.get_mut(&worker)
        {
            feed.unpublished.clear();
            request_generation(ctx, worker);
        }
    }

    /// Requests a new generation for each feed that we publish and that stays behind the local subscriber, although no
    /// ops are queued.
    ///
    /// This happens when the only replica with the latest ops is lost. The next op would reveal the gap, but an idle
    /// engine produces none, so the feed would never catch up (I10).
    fn recover_lost_ops(&mut self, ctx: &mut Context, logs: &Logs) {
        let published_feeds = self
            .by_worker
            .iter_mut()
            .filter(|(_, feed)| feed.role == Role::Publisher);

        let mut stuck_workers = BTreeSet::new();
        for (worker, feed) in published_feeds {
            let report = feed.current_report(ctx.now);
            let replicated_position = logs.feed_head(worker).map_or(0, |head| head.position);
            let is_ahead = report.health != FeedHealth::Stale
                && report.position > replicated_position
                && feed.unpublished.is_empty()
                && !logs.feeds.is_behind(worker)
                && !self.fetches.contains_feed(worker);

            track_since(&mut feed.ahead_since, is_ahead, ctx.now);
            if let Some(ahead_since) = feed.ahead_since
                && ctx.now.since(ahead_since) >= FEED_STUCK_AFTER
            {
                feed.ahead_since = None;
                stuck_workers.insert(worker.clone());
            }
        }

        for worker in stuck_workers {
            request_generation(ctx, worker);
        }
    }

    /// Handles the feeds for which a peer has a different state at the same key, which indicates a faulty subscriber or
    /// replica.
    pub(crate) fn resolve_conflicts(&mut self, ctx: &mut Context, logs: &mut Logs) {
        while let Some(FeedConflict { worker, key, peer }) = logs.conflicts.pop_front() {
            if self.handle_conflict(ctx, &worker, key) {
                ctx.record_event(MeshEvent::FeedConflict { worker, peer });
            }
        }
    }

    /// Records a conflict at `key`, and requests a new generation if this gateway is the publisher or its subscriber
    /// has diverged. Returns `false` if the conflict was ignored.
    ///
    /// A snapshot can contain a million blocks, so repeated conflicts are subject to exponential backoff.
    fn handle_conflict(&mut self, ctx: &mut Context, worker: &WorkerId, key: StoredKey) -> bool {
        let Some(feed) = self.by_worker.get_mut(worker) else {
            return false;
        };

        // The backoff starts over with each incarnation, that is, whenever the engine restarts.
        let mut repeats = 0;
        if let Some(last) = &feed.last_conflict
            && last.key.incarnation >= key.incarnation
        {
            // Handle each generation only once, unless the local subscriber still needs to recover.
            let is_already_handled =
                last.key.incarnation > key.incarnation || last.key.generation >= key.generation;
            if is_already_handled && !feed.has_diverged() {
                return false;
            }

            let backoff = CONFLICT_BACKOFF * 2_u32.pow(last.repeats.min(CONFLICT_DOUBLINGS));
            if ctx.now.since(last.handled_at) < backoff {
                return false;
            }
            repeats = last.repeats + 1;
        }

        feed.last_conflict = Some(HandledConflict {
            key,
            handled_at: ctx.now,
            repeats,
        });
        if feed.role == Role::Publisher || feed.has_diverged() {
            request_generation(ctx, worker.clone());
        }
        true
    }

    /// Returns a status row for each feed that this gateway subscribes to, most recently changed first.
    pub(crate) fn summaries(&self, now: MonoTime) -> Vec<FeedSummary> {
        let mut subscribed: Vec<_> = self
            .by_worker
            .iter()
            .filter(|(_, feed)| feed.role.is_subscribed())
            .collect();
        subscribed.sort_by_key(|(worker, feed)| (std::cmp::Reverse(feed.version), *worker));

        subscribed
            .into_iter()
            .map(|(worker, feed)| FeedSummary {
                worker: worker.name().into(),
                rank: worker.rank(),
                role: feed.role,
                report: feed.current_report(now),
            })
            .collect()
    }
}

/// Removing placements when an engine clears its cache.
///
/// A *placement* is a gateway's record that it routed a prompt to a worker. Placements are separate from feeds, and are
/// removed by raising a *watermark* timestamp. The gateway that publishes a cache clear does this in every KV cache
/// keyspace, because text and token keyspaces describe the same cache. The watermark ops go into the gateway's log,
/// since feed ops must not depend on their publisher (P3).
///
/// Ordinary evictions do not remove placements. If the gateway tokenizes differently from the engine, placements are
/// the only way to find a conversation, and KV events must never make routing worse (I13).
impl Feeds {
    /// Removes the placements that predate each recorded cache clear. Must only be called while the gateway may publish
    /// ops, which can be long after the clear.
    pub(crate) fn publish_cache_clears(&mut self, ctx: &mut Context, logs: &mut Logs) {
        // `can_publish` may request a new replica ID, so only call it if there is something to publish.
        while !self.cache_clears.is_empty()
            && logs.can_publish(ctx)
            && let Some((worker, cleared_at)) = self.cache_clears.pop_first()
        {
            let age_ms = ctx.now.since_ms(cleared_at);
            let cutoff = if age_ms == 0 {
                logs.next_timestamp(ctx)
            } else {
                // Keep the placements made since the clear. Mesh time may have stepped since then, so count back
                // from the current time to the millisecond after the clear.
                Timestamp {
                    hlc: Hlc::new(ctx.time.0.saturating_sub(age_ms - 1), 0),
                    replica_id: ReplicaId(0),
                }
            };

            remove_placements(ctx, logs, &worker, cutoff);
        }
    }
}

/// A gateway that takes part in rendezvous hashing.
struct Candidate<'a> {
    name: &'a GatewayName,
    name_hash: u64,
    replica_id: ReplicaId,
}

impl Candidate<'_> {
    /// Returns the gateway's priority for a worker. The highest priority wins, and the name and replica ID break ties.
    fn priority(&self, worker_hash: u64) -> (u64, &GatewayName, ReplicaId) {
        let score = rendezvous_score(worker_hash, self.name_hash);
        (score, self.name, self.replica_id)
    }
}

/// Assigning this gateway's role for each feed.
///
/// A gateway is *eligible* while it is live, has joined the mesh and can read KV events. It becomes a *candidate* after
/// being eligible for a while, which keeps flapping gateways from owning feeds. A feed's owners are the two
/// highest-priority candidates that have the worker in their worker list and can read its events.
///
/// Each gateway computes its roles independently, so during a partition both sides cover all workers. Disagreement is
/// harmless, because feed ops do not depend on who publishes them.
impl Feeds {
    /// Records whether this gateway can read a worker's KV events. Gaining access triggers a role assignment, and
    /// losing it ends the subscription.
    pub(crate) fn set_readable(
        &mut self,
        ctx: &mut Context,
        logs: &mut Logs,
        worker: WorkerId,
        is_readable: bool,
    ) {
        if is_readable {
            if self.readable.len() < WORKERS_MAX {
                self.readable.insert(worker);
                self.next_assignment_at = ctx.now;
            }
        } else if self.readable.remove(&worker) {
            self.set_role(ctx, logs, &worker, Role::Off);
            self.by_worker.remove(&worker);
        }
    }

    /// Runs the periodic work for all feeds: role assignment, failover, recovery and transfer timeouts.
    ///
    /// `is_ready` is whether this gateway has joined the mesh and is not shutting down.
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

        self.update_eligibility(ctx.now, members, is_ready);
        self.assign_roles(ctx, logs, members, loads, config);
        self.check_unpublished(ctx, logs);
        self.recover_lost_ops(ctx, logs);
        self.expire_transfers(ctx, logs, members);
    }

    /// Tracks how long this gateway and each peer have been eligible to own feeds.
    fn update_eligibility(&mut self, now: MonoTime, members: &mut Members, is_ready: bool) {
        for peer in members.peers.values_mut() {
            let can_subscribe = peer.last_exchange.is_some_and(|exchange| {
                exchange.reads_events && !exchange.is_leaving && exchange.phase != Phase::Joining
            });
            let is_eligible = peer.is_live() && can_subscribe;
            track_since(&mut peer.eligible_since, is_eligible, now);
        }

        let is_eligible = is_ready && self.can_read_any();
        track_since(&mut self.eligible_since, is_eligible, now);
    }

    /// Returns the gateways that have been eligible for [`SETTLE_TIME`], starting with this one if it qualifies. A
    /// gateway that expects no peers skips the wait.
    fn candidates(
        &self,
        ctx: &Context,
        members: &Members,
        config: &NodeConfig,
    ) -> Vec<(GatewayName, ReplicaId)> {
        let has_settled = |since| ctx.now.since(since) >= SETTLE_TIME || !config.expect_peers;
        let mut candidates = Vec::new();

        // Wait slightly longer for ourselves than for peers. Otherwise, we would briefly be the only candidate and
        // claim every feed.
        if let Some(since) = self.eligible_since
            && has_settled(since + 2 * EXCHANGE_PERIOD)
        {
            candidates.push((config.name.clone(), ctx.replica_id));
        }

        for (replica_id, peer) in &members.peers {
            if let Some(name) = &peer.name
                && peer.eligible_since.is_some_and(has_settled)
            {
                candidates.push((name.clone(), *replica_id));
            }
        }
        candidates
    }

    /// Recomputes this gateway's role for every readable feed, if the candidates changed or an assignment is due.
    fn assign_roles(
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

        let gateways = self.candidates(ctx, members, config);
        if gateways == self.last_candidates && ctx.now < self.next_assignment_at {
            return;
        }
        self.next_assignment_at = ctx.now + ASSIGN_PERIOD;

        // Hash each name once, instead of once per worker.
        let candidates: Vec<_> = gateways
            .iter()
            .map(|(name, replica_id)| Candidate {
                name,
                name_hash: name_hash(name),
                replica_id: *replica_id,
            })
            .collect();

        let mut starting_subscribers = self.fetches.pending_hand_offs();
        let mut changes = Vec::new();
        for worker in &self.readable {
            let current = self.role(worker);
            let next = self.next_role(ctx, logs, loads, worker, &candidates);
            if next == current {
                continue;
            }

            // A new subscriber may need a full replay from its engine, so start only a few at a time. The rest wait for
            // the next maintenance round.
            if current == Role::Off {
                starting_subscribers += 1;
                if starting_subscribers > FEED_STARTS_MAX {
                    self.next_assignment_at = ctx.now;
                    continue;
                }
            }
            changes.push((worker.clone(), next));
        }

        self.last_candidates = gateways;
        for (worker, role) in changes {
            self.set_role(ctx, logs, &worker, role);
        }
    }

    /// Returns the role that this gateway should now have for a feed. This follows rendezvous hashing, except that a
    /// former owner stays subscribed for [`LINGER_TIME`].
    fn next_role(
        &self,
        ctx: &Context,
        logs: &Logs,
        loads: &Loads,
        worker: &WorkerId,
        candidates: &[Candidate<'_>],
    ) -> Role {
        let assigned = rendezvous_role(worker, ctx.replica_id, candidates, loads);
        let (current, role_since) = match self.by_worker.get(worker) {
            Some(feed) => (feed.role, feed.role_since),
            None => (Role::Off, ctx.now),
        };
        if current == Role::Off && assigned == Role::Off {
            return Role::Off;
        }

        let is_worker_removed = logs
            .replica
            .record(worker)
            .is_some_and(|record| record.incarnation.is_removed());
        if is_worker_removed || self.eligible_since.is_none() {
            return Role::Off;
        }

        match (current, assigned) {
            (Role::Standby | Role::Publisher, Role::Off) => Role::Leaving,
            (Role::Leaving, Role::Off) if ctx.now.since(role_since) < LINGER_TIME => Role::Leaving,
            _ => assigned,
        }
    }

    /// Changes this gateway's role for a feed, and notifies the host so that it can start or stop the subscriber.
    fn set_role(&mut self, ctx: &mut Context, logs: &mut Logs, worker: &WorkerId, role: Role) {
        let is_new_feed = !self.by_worker.contains_key(worker);
        if is_new_feed && (role == Role::Off || self.by_worker.len() >= WORKERS_MAX) {
            return;
        }
        let feed = self.by_worker.entry(worker.clone()).or_default();
        if feed.role == role {
            return;
        }

        self.version += 1;
        self.has_changes = true;
        feed.version = self.version;
        feed.role = role;
        feed.role_since = ctx.now;
        if role == Role::Off {
            feed.unpublished.clear();
            feed.report = FeedReport::default();
        }

        logs.vector.set_subscribed(worker, role.is_subscribed());
        ctx.output(Output::Feed(FeedCommand::Role {
            worker: worker.clone(),
            role,
        }));

        // A promoted standby may have ops that the previous publisher never published.
        if role == Role::Publisher {
            self.publish_queued(ctx, logs, worker);
        }
    }

    /// Stops all subscribers before the replica is discarded, because their ops would bring its incarnations back.
    pub(crate) fn stop_subscribers(&mut self, ctx: &mut Context, logs: &mut Logs) {
        for worker in self.readable.clone() {
            self.set_role(ctx, logs, &worker, Role::Off);
        }
    }

    /// Cancels all transfers when the node switches to a new replica ID. Subscribers keep their roles until the next
    /// assignment, and the gateway has to qualify as a candidate again.
    pub(crate) fn adopt_replica_id(&mut self, now: MonoTime) {
        self.fetches = Fetches::default();
        self.exports = Exports::default();
        self.eligible_since = None;
        self.next_assignment_at = now;
        self.by_worker
            .retain(|_, feed: &mut Feed| feed.role.is_subscribed());
    }
}

/// Keeps `since` set to the time at which `condition` last became true, or to `None` while it is false.
fn track_since(since: &mut Option<MonoTime>, condition: bool, now: MonoTime) {
    if condition {
        since.get_or_insert(now);
    } else {
        *since = None;
    }
}

/// Asks the local subscriber to open a new generation.
fn request_generation(ctx: &mut Context, worker: WorkerId) {
    ctx.output(Output::Feed(FeedCommand::OpenGeneration { worker }));
}

/// A deliberate bug for mutation testing, which makes an op depend on the gateway that created it. Does nothing unless
/// the mutant is active.
fn apply_impure_op_mutant(mut op: StoredOp, replica_id: ReplicaId) -> StoredOp {
    if mutant::is_active("feed-op-impure") {
        let extra = covey_crdt::hash::BlockHash((replica_id.0 >> 64) as u64);
        if let Some(lane) = op.lanes.first_mut() {
            lane.added.push(Added::from_suffix(&[extra], 0));
        }
    }
    op
}

/// Removes a worker's KV cache placements up to `cutoff`.
fn remove_placements(ctx: &mut Context, logs: &mut Logs, worker: &WorkerId, cutoff: Timestamp) {
    // Include keyspaces that have no such placements here, because some may still be in transit.
    let keyspaces: Vec<_> = logs
        .replica
        .holders_in(worker)
        .map(|(keyspace, _)| keyspace)
        .filter(|keyspace| keyspace.is_kv_cache())
        .cloned()
        .collect();

    for keyspace in keyspaces {
        raise_watermark(ctx, logs, worker, keyspace, cutoff);
    }
}

/// Publishes an op that removes a worker's placements in one keyspace, up to and including `cutoff`. Does nothing if
/// the worker is unknown.
pub(crate) fn raise_watermark(
    ctx: &mut Context,
    logs: &mut Logs,
    worker: &WorkerId,
    keyspace: Arc<Keyspace>,
    cutoff: Timestamp,
) {
    let Some(record) = logs.replica.record(worker) else {
        return;
    };
    let incarnation = record.incarnation.clone();

    // Cap the watermark at the op's timestamp, so that it cannot remove placements made after the op.
    let timestamp = logs.next_timestamp(ctx);
    let watermark = LruRank::through(cutoff.min(timestamp));

    let raise = WatermarkRaise {
        worker: worker.clone(),
        keyspace,
        incarnation,
        watermark,
        timestamp,
    };
    logs.publish(ctx, &Op::Watermark(raise));
}

fn worker_hash(worker: &WorkerId) -> u64 {
    xxh3_64_with_seed(worker.name().as_bytes(), u64::from(worker.rank()))
}

fn name_hash(name: &GatewayName) -> u64 {
    xxh3_64(name.as_str().as_bytes())
}

/// Returns a gateway's rendezvous hashing (highest random weight) score for a worker.
fn rendezvous_score(worker_hash: u64, name_hash: u64) -> u64 {
    xxh3_64_with_seed(&name_hash.to_le_bytes(), worker_hash)
}

/// Returns the gateway with the highest score for a worker.
fn owner<'a>(
    worker: &WorkerId,
    names: impl Iterator<Item = &'a GatewayName>,
) -> Option<&'a GatewayName> {
    let worker_hash = worker_hash(worker);
    names.max_by_key(|name| (rendezvous_score(worker_hash, name_hash(name)), *name))
}

/// Returns whether this gateway is responsible for a worker's housekeeping, such as expiring idle placements. Unlike
/// feed ownership, this considers all live gateways.
pub(crate) fn is_owner(config: &NodeConfig, members: &Members, worker: &WorkerId) -> bool {
    owner(worker, members.live_names().chain([&config.name])) == Some(&config.name)
}

/// Returns the local gateway's role for a feed by rendezvous hashing: publisher if it has the highest priority, standby
/// if it has the second highest, and otherwise off. The gateways in the worker's zone outrank all others.
///
/// If the local gateway is in `candidates`, it must come first. Candidates with the same name count as one gateway,
/// represented by the newest replica ID.
fn rendezvous_role(
    worker: &WorkerId,
    local_id: ReplicaId,
    candidates: &[Candidate<'_>],
    loads: &Loads,
) -> Role {
    let (local, peers) = match candidates {
        [first, rest @ ..] if first.replica_id == local_id => (first, rest),
        _ => return Role::Off,
    };
    let worker_hash = worker_hash(worker);
    let local_priority = local.priority(worker_hash);
    let local_listing = loads.local.listing(worker);
    if !local_listing.can_own_feed() {
        return Role::Off;
    }

    // Stop as soon as two gateways beat us. On average, this visits only about 8 of 64 candidates.
    let mut higher_gateway = None;
    for peer in peers {
        let has_priority = peer.priority(worker_hash) >= local_priority;
        if !has_priority && !local_listing.is_remote {
            continue;
        }

        let listing = loads.listing(worker, peer.replica_id);
        let outranks_local = if listing.is_remote == local_listing.is_remote {
            has_priority
        } else {
            local_listing.is_remote
        };
        if !outranks_local || !listing.can_own_feed() {
            continue;
        }

        let replaces_local = peer.name == local.name;
        let is_outranked_twice = higher_gateway.is_some_and(|name| name != peer.name);
        if replaces_local || is_outranked_twice {
            return Role::Off;
        }
        higher_gateway = Some(peer.name);
    }

    if higher_gateway.is_some() {
        Role::Standby
    } else {
        Role::Publisher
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
