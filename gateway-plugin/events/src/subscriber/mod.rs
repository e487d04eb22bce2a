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
mod generations;
mod hand_off;
mod interface;
mod replay;
mod timing;

use std::cmp::Ordering;
use std::collections::VecDeque;

use covey_crdt::id::Incarnation;
use covey_crdt::mutant;
use covey_crdt::stored::{Generation, StoredKey, StoredOp};
use covey_crdt::subscriber::Role;
use covey_crdt::time::MonoTime;

use self::buffer::{Fingerprints, ReorderBuffer};
use self::hand_off::HandOff;
pub use self::interface::{
    Batch, Counters, FeedHealth, FeedView, GenerationReason, Input, Output, ReplayEnd,
    SubscriberConfig, SubscriberEvent, SubscriberState,
};
use self::replay::Replay;
use super::cache::{EngineCache, LaneChange, split_into_ops};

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
    is_connected: bool,
    disconnected_at: Option<MonoTime>,
    /// When the engine last showed a sign of life.
    last_seen_at: MonoTime,
    /// When to request the next periodic replay, which checks for lost batches.
    check_at: MonoTime,
    /// Whether new batches must not delay the next check.
    is_check_urgent: bool,
    /// The latest live batch's creation time in Unix seconds, and its local arrival time.
    last_batch_times: Option<(f64, MonoTime)>,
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
            is_connected: false,
            disconnected_at: None,
            last_seen_at: MonoTime::default(),
            check_at: MonoTime::default(),
            is_check_urgent: false,
            last_batch_times: None,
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
        let is_reconnect = self.disconnected_at.is_some();
        if is_reconnect {
            self.counters.reconnects += 1;
            // If the engine did restart, the probe finds its new boot ID.
            self.outputs.push_back(Output::Probe);
        }

        self.is_connected = true;
        self.disconnected_at = None;
        self.last_seen_at = now;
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
        self.is_connected = false;
        self.is_verified = false;
        self.disconnected_at.get_or_insert(now);
        self.replay = None;

        // The next connection may reach a different process, whose batches must not mix with the buffered ones. If the
        // process is the same, it can replay them.
        self.buffer = ReorderBuffer::default();
    }

    /// Handles a batch from the live subscription. The batch is buffered while the state is missing, unverified or
    /// about to be replaced by a hand-off.
    fn on_message(&mut self, now: MonoTime, batch: Batch) {
        if !self.is_connected {
            return;
        }

        self.last_seen_at = now;
        self.last_batch_times = Some((batch.ts, now));
        self.postpone_check(now);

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
                None if self.supports_replay() => self.expedite_check(now),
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
        self.is_connected = false;
        self.disconnected_at = Some(now);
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

#[cfg(test)]
mod tests;
