//! [`Subscriber`]: follows the numbered batches of one engine and creates ops. It has no I/O: the runtime and the
//! simulator pass inputs and the time, and execute its outputs.
//!
//! An op depends on the previous state and the batch only (P3), so all gateways that read an engine create equal ops.
//! Each process of an engine numbers its batches from 0, and batches do not identify the process. Repeated batches are
//! therefore compared by a hash of their payload, and no batch is applied to a state that may belong to another
//! process.
//!
//! Missing batches are requested from the engine (`replay`), then the state is requested from another gateway
//! (`hand_off`). If neither has it, a new generation starts without the old blocks (`generations`).
//!
//! Upholds I7: the accuracy is never [`FeedHealth::Exact`] if the state may differ from the engine's cache at its
//! position.

mod buffer;
mod generations;
mod hand_off;
mod interface;
mod replay;
mod timing;

use std::collections::VecDeque;

use covey_crdt::id::Incarnation;
use covey_crdt::mutant;
use covey_crdt::stored::{Generation, StoredKey, StoredOp};
use covey_mesh::feed::Role;
use covey_mesh::input::MonoTime;

use self::buffer::{Buffer, Prints};
use self::hand_off::HandOff;
pub use self::interface::{
    Batch, Counters, FeedHealth, FeedView, Input, Output, ReplayEnd, SubscriberConfig,
    SubscriberEvent, SubscriberState, Why,
};
use self::replay::Replay;
use super::cache::{EngineCache, LaneChange, split};

/// What the ops of a batch start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Start {
    Nothing,
    Layout,
    Generation,
}

/// Subscriber of one engine's events.
#[derive(Debug)]
pub struct Subscriber {
    config: SubscriberConfig,
    /// Incarnation of the worker in the mesh; `None` before the first input.
    incarnation: Option<Incarnation>,
    generation: Generation,
    /// Whether there is a state at `position`.
    has_state: bool,
    /// Whether the state belongs to the process of the engine that is connected.
    is_verified: bool,
    /// Whether another gateway may have a state of this incarnation.
    asks_gateways: bool,
    /// Data-parallel rank of the engine; `None` before the first batch.
    rank: Option<u32>,
    cache: EngineCache,
    /// Number of the next batch.
    position: u64,
    prints: Prints,
    buffer: Buffer,
    replay: Option<Replay>,
    /// Whether the engine has ever replayed a batch.
    has_replayed: bool,
    /// Whether the last batch arrived over the current subscription.
    is_live: bool,
    /// Whether the engine answers replays but keeps no batches.
    keeps_no_batches: bool,
    /// Whether replays failed several times. They are not tried again before the next check.
    has_given_up: bool,
    /// Whether the first batches are missing because replays failed. They are requested again when replays work.
    needs_history: bool,
    hand_off: Option<HandOff>,
    feed: Option<FeedView>,
    role: Role,
    /// Time of the last generation that was started because a higher one was replicated.
    overtaken_at: Option<MonoTime>,
    is_connected: bool,
    lost_at: Option<MonoTime>,
    /// Time of the last message of the engine.
    proven_at: MonoTime,
    /// Time of the next check for lost batches.
    check_at: MonoTime,
    /// Whether new batches must not delay the next check.
    is_check_urgent: bool,
    /// Timestamp of the last batch, and the time of its arrival.
    batch_ts: Option<(f64, MonoTime)>,
    state: SubscriberState,
    counters: Counters,
    outputs: VecDeque<Output>,
}

impl Subscriber {
    /// Creates a subscriber without a state. It starts after [`Input::Incarnation`] and [`Input::Connected`].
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
            asks_gateways: true,
            position: 0,
            prints: Prints::default(),
            buffer: Buffer::default(),
            replay: None,
            has_replayed: false,
            is_live: false,
            keeps_no_batches: false,
            has_given_up: false,
            needs_history: false,
            hand_off: None,
            feed: None,
            role: Role::Off,
            overtaken_at: None,
            is_connected: false,
            lost_at: None,
            proven_at: MonoTime::default(),
            check_at: MonoTime::default(),
            is_check_urgent: false,
            batch_ts: None,
            state: SubscriberState {
                health: FeedHealth::Stale,
                since: MonoTime::default(),
            },
            counters: Counters::default(),
            outputs: VecDeque::new(),
        }
    }

    /// Handles an input.
    pub fn handle(&mut self, now: MonoTime, input: Input) {
        match input {
            Input::Connected => self.on_connected(now),
            Input::Lost => self.on_lost(now),
            Input::Message(batch) => self.on_message(now, *batch),
            Input::Replayed { ask, batch } => self.on_replayed(now, ask, *batch),
            Input::ReplayEnded { ask, how } => self.on_replay_ended(now, ask, how),
            Input::Incarnation(incarnation) => self.on_incarnation(now, incarnation),
            Input::Feed(feed) => {
                self.feed = feed;
                self.check_generation(now);
            }
            Input::Role(role) => {
                self.role = role;
                self.check_generation(now);
            }
            Input::Restart if self.has_state => self.start_generation(Why::Stranded),
            Input::Restart | Input::Elapsed => {}
            Input::ReplicaId(replica_id) => self.config.replica_id = replica_id,
            Input::HandedOff(state) => self.on_handed_off(now, state.as_deref()),
        }
        self.on_time(now);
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

    /// Returns the accuracy.
    #[must_use]
    pub const fn state(&self) -> SubscriberState {
        self.state
    }

    /// Returns the key of the state; `None` if there is no state.
    #[must_use]
    pub fn key(&self) -> Option<StoredKey> {
        self.has_state.then(|| self.key_of(0)).flatten()
    }

    fn key_of(&self, part: u32) -> Option<StoredKey> {
        let incarnation = self.incarnation.clone()?;
        Some(StoredKey {
            incarnation,
            generation: self.generation,
            position: self.position,
            part,
        })
    }

    fn on_connected(&mut self, now: MonoTime) {
        if self.lost_at.is_some() {
            // The engine may have restarted. A probe returns its new boot ID.
            self.counters.reconnects += 1;
            self.outputs.push_back(Output::Probe);
        }
        (self.is_connected, self.lost_at) = (true, None);
        (self.proven_at, self.has_given_up) = (now, false);
        (self.is_verified, self.is_live) = (false, false);
        if self.has_state {
            self.replay = None;
            self.request_replay(now, 0);
        } else {
            self.start(now);
        }
    }

    fn on_lost(&mut self, now: MonoTime) {
        (self.is_connected, self.is_verified) = (false, false);
        self.lost_at = self.lost_at.or(Some(now));
        self.replay = None;
        // The next batches may be of another process. Buffered ones can be requested again.
        self.buffer = Buffer::default();
    }

    fn on_message(&mut self, now: MonoTime, batch: Batch) {
        if !self.is_connected {
            return;
        }
        self.proven_at = now;
        self.batch_ts = Some((batch.ts, now));
        self.delay_check(now);
        if self.has_state && self.is_verified && self.hand_off.is_none() {
            self.is_live |= batch.seq == self.position;
            self.counters.duplicates += u64::from(self.prints.of(batch.seq) == Some(batch.print));
            self.receive(now, batch);
        } else {
            self.keep(now, batch);
            self.start_without_replay(now);
        }
    }

    /// Handles a batch of the process that the state belongs to.
    fn receive(&mut self, now: MonoTime, batch: Batch) {
        if batch.seq > self.position {
            self.keep(now, batch);
            self.fill_gap(now);
        } else if batch.seq == self.position {
            self.apply(batch);
            self.apply_buffered(now);
        } else {
            match self.prints.of(batch.seq) {
                // A replay and the subscription can both deliver a batch.
                Some(print) if print == batch.print => {}
                // The batch is too old to be compared. A replay shows whether the engine restarted.
                None if self.has_replay() => self.hurry_check(now),
                Some(_) | None => self.restart(now, Some(batch)),
            }
        }
    }

    /// Buffers a batch. Two different batches with the same number show that the engine restarted.
    fn keep(&mut self, now: MonoTime, batch: Batch) {
        if let (Some(other), true) = (self.buffer.insert(batch), self.has_state) {
            self.restart(now, Some(other));
        }
    }

    /// Applies the buffered batches that follow the state.
    fn apply_buffered(&mut self, now: MonoTime) {
        while let Some(batch) = self.buffer.take_until(self.position) {
            if batch.seq == self.position {
                self.apply(batch);
            } else if self
                .prints
                .of(batch.seq)
                .is_some_and(|print| print != batch.print)
            {
                return self.restart(now, Some(batch));
            }
        }
        self.fill_gap(now);
    }

    fn apply(&mut self, batch: Batch) {
        self.rank = self.rank.or(batch.rank);
        self.position = batch.seq + 1;
        self.prints.push(batch.seq, batch.print);
        self.counters.batches += 1;
        self.counters.refused_events += batch.refused;
        let (block_tokens, layout) = (self.cache.block_tokens(), self.cache.layout().cloned());
        let mut changes = Vec::new();
        let is_other_rank = batch.rank.is_some() && batch.rank != self.rank;
        if is_other_rank {
            self.counters.refused_ranks += 1;
        } else {
            self.counters.events += batch.events.len() as u64;
            changes = self.cache.apply(&batch.events);
        }
        if is_other_rank || batch.is_damaged {
            // The skipped events can have changed the cache, so the state is not exact (I7).
            self.cache.set_incomplete();
        }
        if block_tokens.is_some() && block_tokens != self.cache.block_tokens() {
            return self.start_generation(Why::BlockSize);
        }
        let has_new_layout = layout.as_ref() != self.cache.layout();
        self.publish(
            &changes,
            if has_new_layout {
                Start::Layout
            } else {
                Start::Nothing
            },
        );
    }

    /// Publishes the ops that lead to the current state.
    fn publish(&mut self, changes: &[LaneChange], start: Start) {
        let parts = split(changes, self.cache.keyspace());
        let last = parts.len() - 1;
        for (nth, lanes) in parts.into_iter().enumerate() {
            let Some(key) = self.key_of(nth as u32) else {
                return;
            };
            self.outputs.push_back(Output::Publish(StoredOp {
                worker: self.config.worker.clone(),
                key,
                begins: start == Start::Generation && nth == 0,
                is_last: nth == last,
                is_complete: self.cache.is_complete(),
                layout: self
                    .cache
                    .layout()
                    .filter(|_| start != Start::Nothing && nth == 0)
                    .cloned(),
                lanes,
            }));
        }
    }

    fn on_incarnation(&mut self, now: MonoTime, incarnation: Incarnation) {
        let Some(old) = &self.incarnation else {
            self.incarnation = Some(incarnation);
            return self.start(now);
        };
        if incarnation <= *old {
            return;
        }
        let is_same_engine = incarnation.boot_id == old.boot_id;
        self.incarnation = Some(incarnation);
        if is_same_engine {
            // An operator has discarded the coverage. The cache is unchanged, so it is published again.
            if self.has_state && !mutant::is_active("raised-continues") {
                self.start_generation(Why::Raised);
            }
            return;
        }
        // The engine has restarted. The connection can still hold batches of the old process.
        self.discard_state();
        (self.generation, self.asks_gateways) = (Generation::default(), false);
        (self.has_replayed, self.keeps_no_batches, self.is_live) = (false, false, false);
        (self.is_connected, self.lost_at) = (false, Some(now));
        self.outputs.push_back(Output::Reconnect);
    }

    fn discard_state(&mut self) {
        self.cache = EngineCache::new(self.config.model.clone(), self.config.key, None);
        self.rank = self.config.rank;
        (
            self.has_state,
            self.is_verified,
            self.has_given_up,
            self.position,
        ) = (false, false, false, 0);
        (self.prints, self.buffer) = (Prints::default(), Buffer::default());
        (self.replay, self.hand_off) = (None, None);
    }
}

#[cfg(test)]
mod tests;
