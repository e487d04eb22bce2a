//! [`Subscriber`]: a sans-I/O state machine that turns one engine's KV events into replicated ops. The runtime or the
//! simulator supplies its inputs and the current time, and carries out its outputs.
//!
//! The engine publishes events in numbered batches. The subscriber's *state* is a model of the engine's cache at a
//! *position*, which is the next batch's sequence number. Each batch produces one or more ops, and together these form
//! the worker's *feed*. An op depends only on the previous state and the batch, so all gateways that subscribe to an
//! engine produce identical ops (P3).
//!
//! # Lost batches
//!
//! The subscriber buffers batches that arrive after a gap, and tries three remedies in order:
//!
//! 1. Ask the engine to *replay* the missing batches (`replay`).
//! 2. Ask another gateway to *hand off* its state (`hand_off`).
//! 3. Start a new *generation* of the feed, which drops the blocks that are now in doubt (`generations`).
//!
//! # Engine restarts
//!
//! Every engine process numbers its batches from 0, and a batch does not say which process sent it. The subscriber
//! therefore remembers a *fingerprint* (payload hash) for each recent batch. A known sequence number with a different
//! fingerprint reveals a restart. After reconnecting, the subscriber applies nothing until it has *verified* that the
//! same process is still running. The mesh also detects restarts by probing, and then raises the worker's
//! *incarnation*.
//!
//! The subscriber never reports [`FeedHealth::Exact`] if its state may differ from the engine's cache at that position
//! (I7).

mod buffer;
mod check_timer;
mod connection;
mod generations;
mod hand_off;
mod interface;
mod replay;

use std::cmp::Ordering;
use std::collections::VecDeque;

use covey_crdt::id::Incarnation;
use covey_crdt::mutant;
use covey_crdt::stored::{Generation, StoredKey, StoredOp};
use covey_crdt::subscriber::Role;
use covey_crdt::time::MonoTime;

use self::buffer::{Fingerprints, ReorderBuffer};
use self::check_timer::CheckTimer;
use self::connection::{Connection, NEVER};
use self::generations::{generation_id, overtakes};
use self::hand_off::HandOff;
pub use self::interface::{
    Batch, Counters, FeedHealth, FeedView, GenerationReason, Input, Output, ReplayEnd,
    SubscriberConfig, SubscriberEvent, SubscriberState,
};
use self::replay::Replay;
use super::cache::{EngineCache, LaneChange, split_into_ops};

/// The minimum time between two attempts by a publisher to override another gateway's generation.
const OVERRIDE_COOLDOWN_MS: u64 = 5_000;

/// How a group of published ops relates to the feed's earlier ops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OpKind {
    /// The ops only add and remove blocks.
    Incremental,
    /// The ops also announce a new *layout*, which describes the engine's attention groups and memory tiers.
    NewLayout,
    /// The ops replace the feed's entire state, including its layout.
    NewGeneration,
}

/// Tracks one engine's KV events, and produces the ops that replicate its cache contents.
#[derive(Debug)]
pub struct Subscriber {
    config: SubscriberConfig,
    /// The worker's incarnation in the mesh, or `None` before the first [`Input::Incarnation`].
    incarnation: Option<Incarnation>,
    generation: Generation,
    /// Whether `cache` and `position` have been initialized.
    has_state: bool,
    /// Whether the state is known to describe the connected engine process, and not an earlier one.
    is_verified: bool,
    /// Whether to ask other gateways for the initial state, because they may have followed this incarnation for longer.
    bootstraps_from_peers: bool,
    /// The engine's data-parallel rank, as configured or first reported.
    rank: Option<u32>,
    cache: EngineCache,
    /// The next batch's sequence number.
    position: u64,
    fingerprints: Fingerprints,
    buffer: ReorderBuffer,
    /// The outstanding replay request, if any.
    replay: Option<Replay>,
    /// Whether the engine has ever replayed a batch.
    has_replayed: bool,
    /// Whether the current subscription has delivered a batch in sequence.
    has_live_batch: bool,
    /// Whether the engine responds to replay requests, but retains no batches to replay.
    retains_no_batches: bool,
    /// Whether replays have failed repeatedly, and are suspended until the next periodic check.
    is_replay_suspended: bool,
    /// Whether batches may be missing only because replays failed. Once replays work again, an incomplete state is
    /// rebuilt from the engine's history.
    needs_history: bool,
    /// The outstanding request for another gateway's state, if any.
    hand_off: Option<HandOff>,
    /// The feed as currently replicated, which may come from another gateway.
    feed: Option<FeedView>,
    role: Role,
    /// When this subscriber last overrode another gateway's generation.
    last_override_at: Option<MonoTime>,
    connection: Connection,
    /// When to request the next periodic replay, which checks for lost batches.
    check: CheckTimer,
    state: SubscriberState,
    counters: Counters,
    outputs: VecDeque<Output>,
}

impl Subscriber {
    /// Creates a subscriber without a state. It starts working once it has received both [`Input::Incarnation`] and
    /// [`Input::Connected`].
    #[must_use]
    pub fn new(config: SubscriberConfig) -> Self {
        Self {
            cache: EngineCache::new(config.model.clone(), config.key, None),
            rank: config.rank,
            config,
            incarnation: None,
            generation: Generation::default(),
            has_state: false,
            is_verified: false,
            bootstraps_from_peers: true,
            position: 0,
            fingerprints: Fingerprints::default(),
            buffer: ReorderBuffer::default(),
            replay: None,
            has_replayed: false,
            has_live_batch: false,
            retains_no_batches: false,
            is_replay_suspended: false,
            needs_history: false,
            hand_off: None,
            feed: None,
            role: Role::Off,
            last_override_at: None,
            connection: Connection::default(),
            check: CheckTimer::default(),
            state: SubscriberState {
                health: FeedHealth::Stale,
                since: MonoTime::default(),
            },
            counters: Counters::default(),
            outputs: VecDeque::new(),
        }
    }

    /// Handles one input, and runs any timers that are due. Afterwards, the caller should drain [`Self::poll_output`]
    /// and check [`Self::next_deadline`].
    pub fn handle(&mut self, now: MonoTime, input: Input) {
        match input {
            Input::Connected => self.on_connected(now),
            Input::Disconnected => self.on_disconnected(now),
            Input::Message(batch) => self.on_message(now, *batch),
            Input::Replayed { request_id, batch } => self.on_replayed(now, request_id, *batch),
            Input::ReplayEnded {
                request_id,
                outcome,
            } => self.on_replay_ended(now, request_id, outcome),
            Input::Incarnation(incarnation) => self.on_incarnation(now, incarnation),
            Input::Feed(feed) => {
                self.feed = feed;
                self.check_generation(now);
            }
            Input::Role(role) => {
                self.role = role;
                self.check_generation(now);
            }
            Input::StartGeneration if self.has_state => {
                self.start_generation(GenerationReason::Stranded)
            }
            Input::StartGeneration | Input::Elapsed => {}
            Input::ReplicaId(replica_id) => self.config.replica_id = replica_id,
            Input::HandedOff(state) => self.on_handed_off(now, state.as_deref()),
        }

        self.run_timers(now);
        self.update_health(now);
    }

    /// Returns the next output.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// Returns when the caller must next send [`Input::Elapsed`], or `None` if no timer is
    /// running.
    #[must_use]
    pub fn next_deadline(&self) -> Option<MonoTime> {
        let replay = self.replay.as_ref().map(|replay| replay.deadline);
        let hand_off = self.hand_off.map(|hand_off| hand_off.next_deadline());

        let stale_at = self.connection.stale_at(self.supports_replay());
        let can_become_stale = self.state.health != FeedHealth::Stale && stale_at != NEVER;
        let staleness = can_become_stale.then_some(stale_at);

        [replay, hand_off, self.next_check(), staleness]
            .into_iter()
            .flatten()
            .min()
    }

    /// Returns the counters.
    #[must_use]
    pub const fn counters(&self) -> &Counters {
        &self.counters
    }

    /// Returns the contents of the engine's cache.
    #[must_use]
    pub const fn cache(&self) -> &EngineCache {
        &self.cache
    }

    /// Returns the subscriber's current health.
    #[must_use]
    pub const fn state(&self) -> SubscriberState {
        self.state
    }

    /// Returns the milliseconds since the engine last showed a sign of life.
    #[must_use]
    pub const fn silence_ms(&self, now: MonoTime) -> u64 {
        self.connection.silence_ms(now)
    }

    /// Returns the milliseconds between the latest live batch's creation and its arrival. `wall_ms` is the gateway's
    /// current Unix time.
    ///
    /// Returns `None` if no batch has arrived, or if clock skew makes the result implausible.
    #[must_use]
    pub fn lag_ms(&self, now: MonoTime, wall_ms: u64) -> Option<u64> {
        self.connection.lag_ms(now, wall_ms)
    }

    /// Returns the state's incarnation, generation and position, or `None` if there is no state yet.
    #[must_use]
    pub fn key(&self) -> Option<StoredKey> {
        if !self.has_state {
            return None;
        }
        self.op_key(0)
    }

    /// Returns the key for the op with index `part` at the current position, or `None` if the incarnation is unknown.
    fn op_key(&self, part: u32) -> Option<StoredKey> {
        let incarnation = self.incarnation.clone()?;
        Some(StoredKey {
            incarnation,
            generation: self.generation,
            position: self.position,
            part,
        })
    }

    /// Handles a new connection. The engine may have restarted in the meantime, so an existing state must be verified
    /// by a replay before it is used again.
    fn on_connected(&mut self, now: MonoTime) {
        let is_reconnect = self.connection.on_connected(now);
        if is_reconnect {
            self.counters.reconnects += 1;
            // If the engine did restart, the probe finds its new boot ID.
            self.outputs.push_back(Output::Probe);
        }

        self.is_replay_suspended = false;
        self.is_verified = false;
        self.has_live_batch = false;

        if self.has_state {
            // Replace any replay that was requested before this connection.
            self.replay = None;
            self.request_replay(now);
        } else {
            self.bootstrap(now);
        }
    }

    fn on_disconnected(&mut self, now: MonoTime) {
        self.connection.on_disconnected(now);
        self.is_verified = false;
        self.replay = None;

        // The next connection may reach a different process, whose batches must not mix with the buffered ones. If the
        // process is the same, it can replay them.
        self.buffer = ReorderBuffer::default();
    }

    /// Handles a batch from the live subscription. The batch is buffered while the state is missing, unverified or
    /// about to be replaced by a hand-off.
    fn on_message(&mut self, now: MonoTime, batch: Batch) {
        if !self.connection.is_up() {
            return;
        }

        self.connection.on_batch(now, batch.ts);
        self.check
            .postpone(now, &self.config, self.counters.replays);

        if !self.has_state || !self.is_verified || self.hand_off.is_some() {
            self.buffer_batch(now, batch);
            self.start_without_replay(now);
            return;
        }

        if batch.seq == self.position {
            self.has_live_batch = true;
        }
        if self.fingerprints.get(batch.seq) == Some(batch.fingerprint) {
            self.counters.duplicates += 1;
        }
        self.receive(now, batch);
    }

    /// Handles a live or replayed batch once the state is verified. The next batch in sequence is applied, a later one
    /// is buffered, and an earlier one is either a duplicate or evidence of a restart.
    fn receive(&mut self, now: MonoTime, batch: Batch) {
        match batch.seq.cmp(&self.position) {
            Ordering::Equal => {
                self.apply(now, batch);
                self.apply_buffered(now);
            }
            Ordering::Greater => {
                self.buffer_batch(now, batch);
                self.fill_gap(now);
            }
            Ordering::Less => match self.fingerprints.get(batch.seq) {
                // Duplicates are normal, because a replay can overlap with the subscription.
                Some(applied) if applied == batch.fingerprint => {}
                // The batch is too old to compare. A replay will show whether the engine restarted.
                None if self.supports_replay() => self.check.expedite(now),
                Some(_) | None => self.on_engine_restart(now, Some(batch)),
            },
        }
    }

    /// Buffers a batch for later. A conflict with an already buffered batch means that the engine has restarted.
    fn buffer_batch(&mut self, now: MonoTime, batch: Batch) {
        let conflicting = self.buffer.insert(batch);
        if conflicting.is_some() && self.has_state {
            self.on_engine_restart(now, conflicting);
        }
    }

    /// Applies buffered batches for as long as they are in sequence, then requests a replay if a gap remains.
    fn apply_buffered(&mut self, now: MonoTime) {
        while let Some(batch) = self.buffer.take_until(self.position) {
            if batch.seq == self.position {
                self.apply(now, batch);
            } else if self.fingerprints.conflicts_with(&batch) {
                self.on_engine_restart(now, Some(batch));
                return;
            }
        }
        self.fill_gap(now);
    }

    /// Applies the next batch to the cache model, and publishes its net effect.
    fn apply(&mut self, now: MonoTime, batch: Batch) {
        debug_assert_eq!(batch.seq, self.position);
        let is_first_batch = self.awaits_first_batch();
        if is_first_batch {
            self.tag_first_generation(batch.fingerprint);
        }

        self.position = batch.seq + 1;
        self.fingerprints.push(batch.seq, batch.fingerprint);
        self.rank = self.rank.or(batch.rank);
        self.counters.batches += 1;
        self.counters.refused_events += batch.refused;

        let old_block_tokens = self.cache.block_tokens();
        let old_layout = self.cache.layout().cloned();

        // Each data-parallel rank has its own cache, so events from a different rank do not apply to this worker.
        let is_other_rank = batch.rank.is_some() && batch.rank != self.rank;
        let changes = if is_other_rank {
            self.counters.refused_ranks += 1;
            Vec::new()
        } else {
            self.counters.events += batch.events.len() as u64;
            self.cache.apply(&batch.events)
        };
        if is_other_rank || batch.is_damaged {
            // The skipped events may have changed the cache, so the state can no longer be called exact (I7).
            self.cache.set_incomplete();
        }

        if old_block_tokens.is_some() && old_block_tokens != self.cache.block_tokens() {
            // A new block size invalidates every block hash that has been published so far.
            self.start_generation(GenerationReason::BlockSize);
        } else if old_layout.as_ref() != self.cache.layout() {
            self.publish(&changes, OpKind::NewLayout);
        } else {
            self.publish(&changes, OpKind::Incremental);
        }

        // The tag shows whether the replicated feed comes from a different engine process.
        if is_first_batch {
            self.check_generation(now);
        }
    }

    /// Publishes `changes` at the current position, split into as many ops as their size requires.
    fn publish(&mut self, changes: &[LaneChange], kind: OpKind) {
        let parts = split_into_ops(changes, self.cache.keyspace());
        let last_index = parts.len() - 1;

        for (index, lanes) in parts.into_iter().enumerate() {
            let Some(key) = self.op_key(index as u32) else {
                return;
            };

            // Only the first op announces a new layout or generation. The others build on it.
            let kind = if index == 0 {
                kind
            } else {
                OpKind::Incremental
            };
            let layout = match kind {
                OpKind::Incremental => None,
                OpKind::NewLayout | OpKind::NewGeneration => self.cache.layout().cloned(),
            };

            self.outputs.push_back(Output::Publish(StoredOp {
                worker: self.config.worker.clone(),
                key,
                resets_state: kind == OpKind::NewGeneration,
                is_last: index == last_index,
                is_complete: self.cache.is_complete(),
                layout,
                lanes,
            }));
        }
    }

    /// Queues an event for the gateway's log.
    fn report(&mut self, event: SubscriberEvent) {
        self.outputs.push_back(Output::SubscriberEvent(event));
    }

    /// Handles the worker's initial or changed incarnation. A higher incarnation has erased the feed on all replicas,
    /// either because the engine restarted or because an operator requested it.
    fn on_incarnation(&mut self, now: MonoTime, incarnation: Incarnation) {
        let Some(current) = &self.incarnation else {
            self.incarnation = Some(incarnation);
            self.bootstrap(now);
            return;
        };

        // Once the mesh has dropped a removed worker's tombstone, the worker's incarnations count from 1 again (R5).
        let has_returned = current.is_removed() && !incarnation.is_removed();
        if incarnation <= *current && !has_returned {
            return;
        }

        let is_same_process = incarnation.boot_id == current.boot_id;
        self.incarnation = Some(incarnation);
        if is_same_process {
            // An operator no longer trusts the known blocks, so neither this state nor a replay may restore them (R11).
            self.cache.remove_copies();
            self.needs_history = false;
            if self.has_state && !mutant::is_active("raised-continues") {
                self.start_generation(GenerationReason::Raised);
            }
            return;
        }

        // The engine has restarted, so forget everything about the old process.
        self.discard_state();
        self.generation = Generation::default();
        self.bootstraps_from_peers = false;
        self.has_replayed = false;
        self.retains_no_batches = false;
        self.has_live_batch = false;

        // Reconnect, because batches from the old process may still be queued in the current connection.
        self.connection.abandon(now);
        self.outputs.push_back(Output::Reconnect);
    }

    /// Drops the cache model, along with all buffered batches and outstanding requests.
    fn discard_state(&mut self) {
        self.has_state = false;
        self.is_verified = false;
        self.cache = EngineCache::new(self.config.model.clone(), self.config.key, None);
        self.position = 0;
        self.rank = self.config.rank;
        self.fingerprints = Fingerprints::default();

        self.buffer = ReorderBuffer::default();
        self.replay = None;
        self.is_replay_suspended = false;
        self.hand_off = None;
    }
}

/// Starting generations of the feed.
impl Subscriber {
    /// Returns the replicated feed's generation and position, unless the feed belongs to a different incarnation.
    fn current_feed(&self) -> Option<&StoredKey> {
        let key = self.feed.as_ref().map(|feed| &feed.key);
        key.filter(|key| Some(&key.incarnation) == self.incarnation.as_ref())
    }

    fn feed_position(&self) -> Option<u64> {
        self.current_feed().map(|key| key.position)
    }

    /// Returns the higher of the local generation and the replicated one.
    fn highest_generation(&self) -> Generation {
        self.current_feed()
            .map_or(self.generation, |key| key.generation.max(self.generation))
    }

    /// Starts tracking the cache at the batch with sequence number `position`.
    ///
    /// At position 0, the engine's cache is known to be empty, so the state is complete. At any later position, the
    /// blocks from earlier batches are missing.
    fn start_at(&mut self, position: u64) {
        self.position = position;
        self.fingerprints = Fingerprints::default();
        self.has_state = true;
        self.is_verified = true;

        if position > 0 {
            self.cache.set_incomplete();
            self.start_generation(GenerationReason::Late);
            return;
        }

        self.cache = EngineCache::new(self.config.model.clone(), self.config.key, None);
        if self.highest_generation().is_first() {
            self.publish(&[], OpKind::NewGeneration);
        } else {
            // Replicas have moved past the first generation, and would ignore its ops.
            self.start_generation(GenerationReason::Recovered);
        }
    }

    /// Returns whether the subscriber is in the first generation, but has no batch to tag it with yet.
    const fn awaits_first_batch(&self) -> bool {
        self.generation.is_first() && self.position == 0
    }

    /// Ties the first generation to the engine process whose first batch has this `fingerprint`.
    ///
    /// Until a probe detects a restart, gateways can read different processes within one incarnation. If they shared a
    /// generation, replicas would apply the ops of one process to the blocks of the other (I7).
    fn tag_first_generation(&mut self, fingerprint: u64) {
        self.generation = Generation::first(fingerprint);
        self.publish(&[], OpKind::NewGeneration);
    }

    /// Starts a generation that is higher than all known ones, and publishes the current cache contents as its first
    /// ops.
    fn start_generation(&mut self, reason: GenerationReason) {
        let contents = self.cache.contents();
        let tag = generation_id(self.config.replica_id, self.position, &contents);
        self.generation = self.highest_generation().next(tag);

        self.counters.generations += 1;
        self.report(SubscriberEvent::Generation {
            reason,
            position: self.position,
        });
        self.publish(&contents, OpKind::NewGeneration);
    }

    /// Jumps to the sequence number `position`, and starts a new generation there.
    fn start_generation_at(&mut self, position: u64, reason: GenerationReason) {
        self.position = position;
        self.fingerprints = Fingerprints::default();
        self.start_generation(reason);
    }

    /// Starts over with an empty cache after the event stream has revealed an engine restart. `batch` is the batch from
    /// the new process that revealed it, if any.
    fn on_engine_restart(&mut self, now: MonoTime, batch: Option<Batch>) {
        self.counters.restarts += 1;
        self.outputs.extend([Output::Reset, Output::Probe]);

        // The new process started with an empty cache at sequence number 0, so that state needs no verification.
        self.discard_state();
        self.has_state = true;
        self.is_verified = true;
        self.start_generation_at(0, GenerationReason::Restart);

        self.request_replay(now);
        if let Some(batch) = batch {
            self.receive(now, batch);
        }
    }

    /// Reacts if another gateway has started a higher generation, because replicas then ignore this subscriber's ops.
    ///
    /// A publisher whose state is complete and up to date takes the feed back by starting an even higher generation
    /// (P11). In all other cases, the subscriber requests the other gateway's state.
    fn check_generation(&mut self, now: MonoTime) {
        let is_overtaken = self.has_state && overtakes(self.highest_generation(), self.generation);
        if !is_overtaken || mutant::is_active("overtaken-feed-continues") {
            return;
        }

        // A different first generation comes from a different engine process, so its position says nothing.
        let is_behind = self
            .current_feed()
            .is_some_and(|feed| !feed.generation.is_first() && feed.position > self.position);
        let is_up_to_date = self.cache.is_complete() && !self.has_gap() && !is_behind;

        // Two gateways can briefly both act as the publisher. The cooldown makes one of them yield, so that they do not
        // keep overriding each other.
        let has_cooled_down = self
            .last_override_at
            .is_none_or(|last| now.since_ms(last) >= OVERRIDE_COOLDOWN_MS);

        if self.role == Role::Publisher && is_up_to_date && has_cooled_down {
            self.last_override_at = Some(now);
            self.start_generation(GenerationReason::Outrun);
            // The other gateway may have received a batch that never arrived here.
            self.check.expedite(now);
        } else {
            self.request_hand_off(now, Some(GenerationReason::Outrun));
        }
    }
}

/// Timers and health.
impl Subscriber {
    /// Returns when the next check is due, or `None` while a request is outstanding or the engine cannot replay.
    fn next_check(&self) -> Option<MonoTime> {
        let is_idle = self.replay.is_none() && self.hand_off.is_none();
        (is_idle && self.has_engine() && self.supports_replay()).then_some(self.check.due_at())
    }

    /// Runs all timers that are due.
    fn run_timers(&mut self, now: MonoTime) {
        self.on_hand_off_deadline(now);
        self.on_replay_deadline(now);

        if self.next_check().is_some_and(|check_at| check_at <= now) {
            self.is_replay_suspended = false;
            self.request_replay(now);
        }
    }

    /// Returns whether batches are missing, or the state may describe an engine process that has since restarted.
    fn has_gap(&self) -> bool {
        !self.is_verified
            || self.hand_off.is_some()
            || self.buffer.first_seq().is_some()
            || self.buffer.has_overflowed
    }

    /// Recomputes how far the state can be trusted, and emits an output if the result has changed.
    ///
    /// The state is exact only if the engine is responsive, no batch is missing, and the whole cache is known. If only
    /// the last condition fails, or there is no state yet, the subscriber is still bootstrapping.
    fn update_health(&mut self, now: MonoTime) {
        let health = if self.connection.stale_at(self.supports_replay()) <= now {
            FeedHealth::Stale
        } else if self.has_state && self.has_gap() {
            FeedHealth::Gap
        } else if self.has_state && self.cache.is_complete() {
            FeedHealth::Exact
        } else {
            FeedHealth::Bootstrapping
        };

        if health != self.state.health {
            self.state = SubscriberState { health, since: now };
            self.outputs.push_back(Output::State(self.state));
        }
    }
}

#[cfg(test)]
mod tests;
