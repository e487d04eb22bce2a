//! How the *generations* of a worker's feed are tagged and ordered.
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
use covey_crdt::stored::Generation;
use xxhash_rust::xxh3::Xxh3;

use super::super::cache::LaneChange;

/// Returns whether the feed's generation makes a subscriber's state obsolete. A state that still awaits the engine's
/// first batch can continue into any first generation.
pub(super) fn overtakes(feed: Generation, state: Generation) -> bool {
    let can_continue = state == Generation::default() && feed.is_first();
    feed > state && !can_continue
}

/// Returns the tag for a new generation: the high half of this gateway's replica ID, followed by a hash of the low
/// half, the position and `contents`.
///
/// The replica ID alone is not enough, because clones of a running machine share it and may have different
/// contents.
pub(super) fn generation_id(
    replica_id: ReplicaId,
    position: u64,
    contents: &[LaneChange],
) -> ReplicaId {
    let ReplicaId(replica_id) = replica_id;

    let mut hasher = Xxh3::with_seed(replica_id as u64);
    hasher.update(&position.to_le_bytes());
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
