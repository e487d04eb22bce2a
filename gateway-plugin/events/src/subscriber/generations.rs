//! Starts and restarts the count of batches.
//!
//! A state that contains all batches of an engine is equal on all gateways, so the first generation needs no owner. All
//! other generations belong to the replica ID of the gateway that starts them. They contain no blocks that may have
//! been removed.

use covey_crdt::id::ReplicaId;
use covey_crdt::mutant;
use covey_crdt::stored::{Generation, StoredKey};
use covey_mesh::feed::Role;
use covey_mesh::input::MonoTime;
use xxhash_rust::xxh3::Xxh3;

use super::super::cache::{EngineCache, LaneChange};
use super::buffer::Prints;
use super::{Batch, Output, Start, Subscriber, SubscriberEvent, Why};

/// Minimum time between two generations that a publisher starts because a higher one was replicated, in milliseconds.
const OVERTAKE_MS_MIN: u64 = 5_000;

impl Subscriber {
    /// Returns the key of the replicated feed if it belongs to the current incarnation.
    pub(super) fn current_feed(&self) -> Option<&StoredKey> {
        let key = self.feed.as_ref().map(|feed| &feed.key);
        key.filter(|key| Some(&key.incarnation) == self.incarnation.as_ref())
    }

    pub(super) fn feed_position(&self) -> Option<u64> {
        self.current_feed().map(|key| key.position)
    }

    /// Returns the highest generation of the current incarnation.
    fn highest(&self) -> Generation {
        self.current_feed()
            .map_or(self.generation, |key| key.generation.max(self.generation))
    }

    /// Starts with an empty state before a batch. It is complete if `is_first`: this is the first batch of the engine.
    pub(super) fn start_at(&mut self, position: u64, is_first: bool) {
        (self.position, self.prints) = (position, Prints::default());
        (self.has_state, self.is_verified) = (true, true);
        if !is_first {
            self.cache.set_incomplete();
            return self.start_generation(Why::Late);
        }
        self.cache = EngineCache::new(self.config.model.clone(), self.config.key, None);
        if self.highest() == Generation::default() {
            self.publish(&[], Start::Generation);
        } else {
            self.start_generation(Why::Recovered);
        }
    }

    /// Starts a generation with the current contents and position.
    pub(super) fn start_generation(&mut self, why: Why) {
        let contents = self.cache.contents();
        self.generation = self.highest().next(self.generation_id(&contents));
        self.counters.generations += 1;
        self.outputs
            .push_back(Output::SubscriberEvent(SubscriberEvent::Generation {
                why,
                position: self.position,
            }));
        self.publish(&contents, Start::Generation);
    }

    /// Returns the start of this gateway's replica ID with a hash of position and content. Copies of a machine have the
    /// same replica ID.
    fn generation_id(&self, contents: &[LaneChange]) -> ReplicaId {
        let mut hash = Xxh3::with_seed(self.config.replica_id.0 as u64);
        hash.update(&self.position.to_le_bytes());
        for added in contents.iter().flat_map(|lane| &lane.added) {
            hash.update(&added.after.hash.0.to_le_bytes());
            hash.update(&added.skipped.to_le_bytes());
            added
                .hashes
                .iter()
                .for_each(|block| hash.update(&block.0.to_le_bytes()));
        }
        ReplicaId(self.config.replica_id.0 >> 64 << 64 | u128::from(hash.digest()))
    }

    /// Starts a generation at another position.
    pub(super) fn move_to(&mut self, position: u64, why: Why) {
        (self.position, self.prints) = (position, Prints::default());
        self.start_generation(why);
    }

    /// Discards the state after a restart of the engine. `batch` is a batch of the new process.
    pub(super) fn restart(&mut self, now: MonoTime, batch: Option<Batch>) {
        self.counters.restarts += 1;
        self.outputs.extend([Output::Reset, Output::Probe]);
        self.discard_state();
        (self.has_state, self.is_verified) = (true, true);
        self.move_to(0, Why::Restart);
        self.request_replay(now, 0);
        if let Some(batch) = batch {
            self.receive(now, batch);
        }
    }

    /// Compares the generation with the replicated one. If another gateway started a higher generation, a publisher
    /// with a complete state starts a still higher one (P15). Otherwise, this gateway adopts the state of the other
    /// one.
    pub(super) fn check_generation(&mut self, now: MonoTime) {
        if !self.has_state
            || self.highest() <= self.generation
            || mutant::is_active("overtaken-feed-continues")
        {
            return;
        }
        let is_behind = self
            .feed_position()
            .is_some_and(|feed| feed > self.position);
        let is_complete = self.cache.is_complete() && !self.has_gap() && !is_behind;
        // Two gateways can both be the publisher for a moment. The second time, one of them gives way.
        let is_first = self
            .overtaken_at
            .is_none_or(|at| now.since_ms(at) >= OVERTAKE_MS_MIN);
        if self.role == Role::Publisher && is_complete && is_first {
            self.overtaken_at = Some(now);
            self.start_generation(Why::Outrun);
            // The other gateway may have a batch that was lost on the way to this one.
            self.hurry_check(now);
        } else {
            self.request_state(now, Some(Why::Outrun));
        }
    }
}
