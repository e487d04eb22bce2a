//! Stored coverage: the contents of a worker's caches as its KV events report them. The engine is the only writer. Its
//! events form a *feed*. Its states are totally ordered by [`StoredKey`].
//!
//! The state is a set of blocks per holder. Join: the state with the larger key replaces the other. Equal keys have
//! equal states, because an op is a pure function of the ingest state and the engine's batch (P3). Ops contain net
//! effects and are applied strictly in sequence. A missing op is fetched, never guessed. An op refers only to blocks
//! that its feed has, and to the blocks before these.
//!
//! An addition has the address of the block before it and the new hashes. A removal has the address
//! of its last block and a number of blocks. A large batch is split into several ops: the state
//! equals a state of the engine's cache only after the last one.
//!
//! Here: keys and ops.

use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_64;

use super::address::Address;
use crate::digest::{Digest, joined};
use crate::hash::BlockHash;
use crate::id::{Incarnation, ReplicaId, WorkerId};
use crate::keyspace::Keyspace;
use crate::lane::{LaneId, Layout};

/// Size of an [`Added`] without its hashes and of a [`Removed`], counted in hashes.
pub const ENTRY_HASHES: usize = 3;

/// One continuous count of an engine's events: `(counter, replica_id)`. A gap that cannot be filled starts the next
/// one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Generation {
    /// Number of restarts of the count.
    pub counter: u32,
    /// Start of the replica ID that opened it, and a hash of its content; 0 in the first generation. Two processes with
    /// one replica ID therefore do not open equal generations with different content.
    pub replica_id: u128,
}

impl Generation {
    /// Returns the next generation, opened by `replica_id`.
    #[must_use]
    pub const fn next(self, replica_id: ReplicaId) -> Self {
        Self {
            counter: self.counter.saturating_add(1),
            replica_id: replica_id.0,
        }
    }
}

/// Position of a state in an engine's event stream. A vector has one entry per feed: the largest key (R2).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StoredKey {
    /// Lifetime of the worker's cache.
    pub incarnation: Incarnation,
    /// The count that `position` belongs to.
    pub generation: Generation,
    /// Number of the engine's next batch: all batches before it are in the state.
    pub position: u64,
    /// Index of the last applied op within its batch.
    pub part: u32,
}

impl StoredKey {
    /// Returns the digest of this position in a worker's feed.
    #[must_use]
    pub fn digest(&self, worker: &WorkerId) -> Digest {
        Digest::of(&joined::<56>(&[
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

/// Added blocks that follow each other.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Added {
    /// The block before the first hash.
    pub after: Address,
    /// The hashes up to the last added block.
    pub hashes: Vec<BlockHash>,
    /// Number of hashes before the first added block. They lead across a gap in the cache.
    pub skipped: u32,
}

impl Added {
    /// Returns the addition of the blocks of a chain from position `from` on. The feed has the block before them.
    #[must_use]
    pub fn of(chain: &[BlockHash], from: usize) -> Self {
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

/// Removed blocks that follow each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Removed {
    /// The deepest one.
    pub last: Address,
    /// Their number.
    pub blocks: u32,
}

impl Removed {
    /// Returns the removal of the blocks of a chain from position `from` on.
    #[must_use]
    pub fn of(chain: &[BlockHash], from: usize) -> Self {
        Self {
            last: Address::ROOT.extend(chain),
            blocks: (chain.len() - from) as u32,
        }
    }
}

/// Changes of one holder in one op.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredLane {
    /// Keyspace of the holder.
    pub keyspace: Arc<Keyspace>,
    /// One of the worker's caches.
    pub lane: LaneId,
    /// Blocks that are added, in this order.
    pub added: Vec<Added>,
    /// Blocks that are removed afterwards.
    pub removed: Vec<Removed>,
}

/// One op of a feed: the net effect of one batch of an engine's KV events, or of a part of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredOp {
    /// The worker.
    pub worker: WorkerId,
    /// Key of the resulting state.
    pub key: StoredKey,
    /// Whether it opens its generation. The resulting state then consists of the blocks that it adds.
    pub begins: bool,
    /// Whether it is the last op of its batch. Only then does the state match a state of the engine's cache.
    pub is_last: bool,
    /// Whether the state has all blocks of the cache: its history is complete since the start or a clear.
    pub is_complete: bool,
    /// The lanes of the worker from this op on. `None`: they are unchanged, or the op begins the feed of a worker with
    /// one cache.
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

    /// Returns the size of the op, counted in hashes.
    #[must_use]
    pub fn hashes(&self) -> usize {
        let added = self
            .lanes
            .iter()
            .flat_map(|lane| &lane.added)
            .map(|added| ENTRY_HASHES + added.hashes.len());
        added
            .chain(
                self.lanes
                    .iter()
                    .map(|lane| ENTRY_HASHES * lane.removed.len()),
            )
            .sum()
    }
}

/// An op before this one is missing. Nothing changed. Fetch the missing ops and apply this one again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FeedGap;
