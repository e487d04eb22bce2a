//! The keys and ops for stored coverage: the contents of a worker's caches, as reported by its KV events.
//!
//! The engine is the only writer. A subscribing gateway converts each batch of events into ops that carry the batch's
//! net effect, and these ops form the worker's *feed*. A large batch is split into several ops, and the state matches
//! the engine's cache only after the last one.
//!
//! A feed's state is one block set per *holder*, which is one of the worker's caches. States are totally ordered by
//! [`StoredKey`], and a merge keeps the later state. Equal keys imply equal states, because an op is a pure function of
//! the subscriber's state and the engine's batch (P3).
//!
//! Ops are applied strictly in sequence: a missing op is fetched, never guessed. An op refers only to blocks that are
//! in the feed and to their ancestors, so any replica at the same position can resolve its addresses.

use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_64;

use super::address::Address;
use crate::digest::{Digest, concat_fields};
use crate::hash::BlockHash;
use crate::id::{Incarnation, ReplicaId, WorkerId};
use crate::keyspace::Keyspace;
use crate::lane::{LaneId, Layout};

/// The fixed overhead of one [`Added`] or [`Removed`] entry, measured in 8-byte hashes.
pub const ENTRY_HASHES: usize = 3;

/// Identifies one gapless sequence of an engine's events. A gap that cannot be filled starts a new generation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Generation {
    /// How many times the sequence has restarted.
    pub counter: u32,
    /// The leading bits of the opening replica's ID, followed by a hash of the initial content. The hash prevents two
    /// processes with the same replica ID from opening equal generations with different content. In the first
    /// generation, this identifies the engine process instead, and is 0 until the engine has published a batch.
    pub replica_id: u128,
}

impl Generation {
    /// Returns the first generation of the engine process whose first event batch has this hash. Gateways that read the
    /// same process agree on it without coordination.
    #[must_use]
    pub const fn first(batch_hash: u64) -> Self {
        Self {
            counter: 0,
            replica_id: batch_hash as u128,
        }
    }

    /// Returns whether the generation includes every event since the engine started.
    #[must_use]
    pub const fn is_first(self) -> bool {
        self.counter == 0
    }

    /// Returns the next generation, opened by `replica_id`.
    #[must_use]
    pub const fn next(self, replica_id: ReplicaId) -> Self {
        Self {
            counter: self.counter.saturating_add(1),
            replica_id: replica_id.0,
        }
    }
}

/// A position in an engine's event stream. A version vector records the latest applied key for each feed (R2).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StoredKey {
    /// Lifetime of the worker's cache.
    pub incarnation: Incarnation,
    /// The event sequence that `position` refers to.
    pub generation: Generation,
    /// The sequence number of the engine's next batch. The state reflects all earlier batches.
    pub position: u64,
    /// Index of the last applied op within its batch.
    pub part: u32,
}

impl StoredKey {
    /// Returns the digest of this position in a worker's feed.
    #[must_use]
    pub fn digest(&self, worker: &WorkerId) -> Digest {
        Digest::from_content(&concat_fields::<56>(&[
            &worker.hashed().to_be_bytes(),
            &self.incarnation.counter.to_be_bytes(),
            &xxh3_64(self.incarnation.boot_id.as_str().as_bytes()).to_be_bytes(),
            &self.generation.counter.to_be_bytes(),
            &self.generation.replica_id.to_be_bytes(),
            &self.position.to_be_bytes(),
            &self.part.to_be_bytes(),
        ]))
    }
}

/// Adds a range of consecutive blocks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Added {
    /// The block that precedes the first hash.
    pub after: Address,
    /// The hashes that follow `after`, up to and including the last added block.
    pub hashes: Vec<BlockHash>,
    /// How many leading hashes are not added to the cache. They only connect `after` to the added blocks across a gap.
    pub skipped: u32,
}

impl Added {
    /// Creates an entry that adds `chain[from..]`. The feed must already contain the preceding block.
    #[must_use]
    pub fn from_suffix(chain: &[BlockHash], from: usize) -> Self {
        Self {
            after: Address::ROOT.extend(&chain[..from]),
            hashes: chain[from..].to_vec(),
            skipped: 0,
        }
    }

    /// Returns the added blocks.
    #[must_use]
    pub fn blocks(&self) -> &[BlockHash] {
        &self.hashes[self.skipped as usize..]
    }
}

/// Removes a range of consecutive blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Removed {
    /// The deepest removed block.
    pub last: Address,
    /// The number of removed blocks.
    pub blocks: u32,
}

impl Removed {
    /// Creates an entry that removes `chain[from..]`.
    #[must_use]
    pub fn from_suffix(chain: &[BlockHash], from: usize) -> Self {
        Self {
            last: Address::ROOT.extend(chain),
            blocks: (chain.len() - from) as u32,
        }
    }
}

/// The changes that one op makes to one holder.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredLane {
    /// The keyspace of the block hashes.
    pub keyspace: Arc<Keyspace>,
    /// Which of the worker's caches changes.
    pub lane: LaneId,
    /// Blocks that are added, in this order.
    pub added: Vec<Added>,
    /// Blocks that are removed afterwards.
    pub removed: Vec<Removed>,
}

/// One op in a feed: the net effect of a batch of KV events, or of part of a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredOp {
    /// The worker.
    pub worker: WorkerId,
    /// Key of the resulting state.
    pub key: StoredKey,
    /// Whether this op starts the state from scratch, as a generation's first op does. The resulting state consists of
    /// only the blocks that the op adds.
    pub resets_state: bool,
    /// Whether this op completes its batch. Only then does the resulting state match the engine's cache.
    pub is_last: bool,
    /// Whether the state contains every cached block, because no event has been missed since the engine started or last
    /// cleared its cache.
    pub is_complete: bool,
    /// The worker's lanes from this op on. `None` means that they are unchanged or, if `begins` is set, that the worker
    /// has a single cache.
    pub layout: Option<Arc<Layout>>,
    /// Changes, at most one entry per holder.
    pub lanes: Vec<StoredLane>,
}

impl StoredOp {
    /// Returns the number of blocks that the op adds or removes.
    #[must_use]
    pub fn blocks(&self) -> usize {
        let added = self
            .lanes
            .iter()
            .flat_map(|lane| &lane.added)
            .map(|added| added.blocks().len());
        added.sum::<usize>() + self.removed_blocks()
    }

    /// Returns the number of blocks that the op removes.
    #[must_use]
    pub fn removed_blocks(&self) -> usize {
        self.lanes
            .iter()
            .flat_map(|lane| &lane.removed)
            .map(|removed| removed.blocks as usize)
            .sum()
    }

    /// Returns the op's approximate encoded size, measured in 8-byte hashes.
    #[must_use]
    pub fn size_in_hashes(&self) -> usize {
        let mut size = 0;
        for lane in &self.lanes {
            size += ENTRY_HASHES * (lane.added.len() + lane.removed.len());
            for added in &lane.added {
                size += added.hashes.len();
            }
        }
        size
    }
}

/// An earlier op in the feed is missing. The replica is unchanged: fetch the missing ops, then apply this one again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FeedGap;
