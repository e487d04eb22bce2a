//! Starts new *generations* of a worker's feed.
//!
//! The *feed* is the replicated sequence of ops that mirrors an engine's KV events. A generation is one gapless stretch
//! of that sequence: it opens with the full known cache contents, and continues with incremental changes. When the
//! subscriber cannot continue a generation, it starts a higher one, which replaces the old state on all replicas.
//!
//! All gateways that have seen every batch since the engine started have the same state, so they share the first
//! generation without coordination. It is tagged with the fingerprint of the engine's first batch. Every later
//! generation is tagged with the gateway that started it, and leaves out any blocks that may have been evicted unnoticed.
//!
//! Generations belong to one *incarnation*, or lifetime, of the worker's cache. Of the gateways that subscribe to an
//! engine, one is the *publisher*, and the others are on standby.

use covey_crdt::id::ReplicaId;
use covey_crdt::mutant;
use covey_crdt::stored::{Generation, StoredKey};
use covey_crdt::subscriber::Role;
use covey_crdt::time::MonoTime;
use xxhash_rust::xxh3::Xxh3;

use super::super::cache::{EngineCache, LaneChange};
use super::buffer::Fingerprints;
use super::{Batch, GenerationReason, OpKind, Output, Subscriber, SubscriberEvent};

/// The minimum time between two attempts by a publisher to override another gateway's generation.
const OVERRIDE_COOLDOWN_MS: u64 = 5_000;

/// Returns whether the feed's generation makes a subscriber's state obsolete. A state that still awaits the engine's
/// first batch can continue into any first generation.
pub(super) fn overtakes(feed: Generation, state: Generation) -> bool {
    let can_continue = state == Generation::default() && feed.is_first();
    feed > state && !can_continue
}

impl Subscriber {
    /// Returns the replicated feed's generation and position, unless the feed belongs to a different incarnation.
    pub(super) fn current_feed(&self) -> Option<&StoredKey> {
        let key = self.feed.as_ref().map(|feed| &feed.key);
        key.filter(|key| Some(&key.incarnation) == self.incarnation.as_ref())
    }

    pub(super) fn feed_position(&self) -> Option<u64> {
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
    pub(super) fn start_at(&mut self, position: u64) {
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
    pub(super) const fn awaits_first_batch(&self) -> bool {
        self.generation.is_first() && self.position == 0
    }

    /// Ties the first generation to the engine process whose first batch has this `fingerprint`.
    ///
    /// Until a probe detects a restart, gateways can read different processes within one incarnation. If they shared a
    /// generation, replicas would apply the ops of one process to the blocks of the other (I7).
    pub(super) fn tag_first_generation(&mut self, fingerprint: u64) {
        self.generation = Generation::first(fingerprint);
        self.publish(&[], OpKind::NewGeneration);
    }

    /// Starts a generation that is higher than all known ones, and publishes the current cache contents as its first
    /// ops.
    pub(super) fn start_generation(&mut self, reason: GenerationReason) {
        let contents = self.cache.contents();
        self.generation = self
            .highest_generation()
            .next(self.generation_id(&contents));

        self.counters.generations += 1;
        self.report(SubscriberEvent::Generation {
            reason,
            position: self.position,
        });
        self.publish(&contents, OpKind::NewGeneration);
    }

    /// Returns the tag for a new generation: the high half of this gateway's replica ID, followed by a hash of the low
    /// half, the position and `contents`.
    ///
    /// The replica ID alone is not enough, because clones of a running machine share it and may have different
    /// contents.
    fn generation_id(&self, contents: &[LaneChange]) -> ReplicaId {
        let ReplicaId(replica_id) = self.config.replica_id;

        let mut hasher = Xxh3::with_seed(replica_id as u64);
        hasher.update(&self.position.to_le_bytes());
        for added in contents.iter().flat_map(|lane| &lane.added) {
            hasher.update(&added.after.hash.0.to_le_bytes());
            hasher.update(&added.skipped.to_le_bytes());
            for block in &added.hashes {
                hasher.update(&block.0.to_le_bytes());
            }
        }

        let high_half = replica_id & !u128::from(u64::MAX);
        ReplicaId(high_half | u128::from(hasher.digest()))
    }

    /// Jumps to the sequence number `position`, and starts a new generation there.
    pub(super) fn start_generation_at(&mut self, position: u64, reason: GenerationReason) {
        self.position = position;
        self.fingerprints = Fingerprints::default();
        self.start_generation(reason);
    }

    /// Starts over with an empty cache after the event stream has revealed an engine restart. `batch` is the batch from
    /// the new process that revealed it, if any.
    pub(super) fn on_engine_restart(&mut self, now: MonoTime, batch: Option<Batch>) {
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
    pub(super) fn check_generation(&mut self, now: MonoTime) {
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
            self.expedite_check(now);
        } else {
            self.request_hand_off(now, Some(GenerationReason::Outrun));
        }
    }
}
