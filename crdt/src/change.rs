//! The change stream that a replica emits. The router builds its read index, which serves prefix lookups, from this
//! stream alone.
//!
//! Changes refer to *runs*, which are sequences of consecutive blocks in the replica's prefix tree, and to *holders*,
//! which are the caches that contain the blocks. Run IDs and holder slots are local to one replica, and are never sent
//! to peers.

use std::ops::Range;
use std::sync::Arc;

use crate::digest::Digest;
use crate::id::{Incarnation, WorkerId};
use crate::keyspace::Keyspace;
use crate::lane::{LaneId, Layout};
pub use crate::state::address::{BlockRef, RunId};
pub use crate::state::ages::{AgeProfile, Reuses};
pub use crate::state::applied_placement::AppliedPlacement;
use crate::state::hashes::Hashes;
use crate::state::stored::StoredKey;

/// A holder's index in this replica. The slot may be reused after [`Change::HolderFreed`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HolderSlot(pub u32);

/// Identifies a holder, the unit for which coverage is recorded: worker × keyspace × lane.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HolderKey {
    /// The worker that owns the cache.
    pub worker: WorkerId,
    /// The keyspace of the block hashes.
    pub keyspace: Arc<Keyspace>,
    /// Which of the worker's caches this is.
    pub lane: LaneId,
}

/// The source of a holder's coverage. A holder with both kinds occupies two slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Coverage {
    /// Chains that gateways sent to the worker.
    Placed,
    /// Blocks that the engine reported.
    Stored,
}

/// The part of a worker record that lookups use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WorkerView {
    /// The worker's ID.
    pub worker: WorkerId,
    /// The current lifetime of the worker's cache.
    pub incarnation: Incarnation,
    /// Cache capacity in tokens; `None` while it is unknown.
    pub capacity_tokens: Option<u64>,
    /// The labels from the latest update in this incarnation.
    pub labels: Vec<Arc<str>>,
}

/// One change to a replica. Applying all changes in order reproduces the replica's coverage exactly.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// A run was created, extended or truncated. It has 1 to [`RUN_BLOCKS_MAX`](crate::limits::RUN_BLOCKS_MAX) blocks.
    /// Truncation never removes a block that has a holder.
    Run {
        /// The run's ID.
        run: RunId,
        /// The number of blocks that precede the run in its chain.
        start: u32,
        /// All block hashes in the run.
        hashes: Hashes,
    },
    /// The tail of a run no longer has a holder, so peers will soon discard it too. Lookups are not affected.
    Unused {
        /// The run's ID.
        run: RunId,
        /// The blocks after this depth have no holder.
        after: u32,
    },
    /// A run's blocks were appended to its parent run. The following changes move its holders and free it, so lookups
    /// can ignore this change.
    RunMerged {
        /// The run that was merged.
        run: RunId,
        /// The block in the parent run that precedes the appended blocks.
        after: BlockRef,
    },
    /// A run without holders was removed.
    RunFreed {
        /// The run's ID, which may now be reused.
        run: RunId,
    },
    /// A slot was assigned to a new holder, which covers nothing yet.
    Holder {
        /// The slot by which later changes refer to the holder.
        slot: HolderSlot,
        /// The holder.
        key: HolderKey,
        /// Kind of coverage.
        coverage: Coverage,
    },
    /// A holder was removed. Earlier changes already removed its coverage.
    HolderFreed {
        /// The holder's slot, which may now be reused.
        slot: HolderSlot,
    },
    /// A holder's covered prefix of a run changed: it now covers exactly the first `after` blocks.
    ///
    /// Stored coverage may include more blocks beyond a gap, but no prompt can reuse those. For the stored coverage of
    /// a worker with a [`Layout`], the replica emits [`Change::Span`] instead.
    CoveredPrefix {
        /// The holder's slot.
        slot: HolderSlot,
        /// The run's ID.
        run: RunId,
        /// The number of blocks covered before this change.
        before: u32,
        /// The number of blocks covered now, possibly 0.
        after: u32,
    },
    /// A new summary of the block ages in a holder's placed coverage. Emitted whenever about 1/32 of the holder's
    /// capacity has changed, provided that the capacity is known.
    Ages {
        /// The holder's slot.
        slot: HolderSlot,
        /// The current block ages.
        profile: Arc<AgeProfile>,
    },
    /// A placement from a gateway's log was applied. This change serves traffic statistics, and lookups can ignore it.
    Placement(Box<AppliedPlacement>),
    /// An op removed a worker's older placements, because they were idle or because the engine cleared its cache.
    /// Earlier changes already removed the coverage, so lookups can ignore this change.
    Expired {
        /// The worker.
        worker: WorkerId,
        /// The op removed all placements that were at least this old when it was published.
        age_ms: u64,
    },
    /// A holder whose worker has a [`Layout`] gained or lost a range of blocks.
    ///
    /// Blocks beyond a gap matter for such workers: a sliding window or a checkpoint does not need all earlier blocks,
    /// and another memory tier may fill the gap.
    Span {
        /// The holder's slot.
        slot: HolderSlot,
        /// The run that contains the blocks.
        run: RunId,
        /// The number of blocks that precede the run in its chain.
        run_start: u32,
        /// The blocks after depth `start`, up to and including depth `end`.
        depths: Range<u32>,
        /// Whether the holder gained the blocks, rather than lost them.
        is_held: bool,
    },
    /// A worker's lanes changed. The preceding changes withdrew all of its stored coverage, and the following changes
    /// report it again.
    Layout {
        /// The worker.
        worker: WorkerId,
        /// The new lanes, or `None` if the worker has a single cache.
        layout: Option<Arc<Layout>>,
    },
    /// A worker's feed of KV events started, advanced or ended.
    Feed {
        /// The worker.
        worker: WorkerId,
        /// The new state, or `None` if the current incarnation has no feed.
        feed: Option<Arc<FeedView>>,
    },
    /// A worker record was created or updated. Its incarnation tells whether the worker has been removed.
    Worker(Arc<WorkerView>),
    /// A worker record no longer exists.
    WorkerFreed {
        /// The worker.
        worker: WorkerId,
    },
}

/// A read-only summary of a worker's feed of KV events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FeedView {
    /// Position in the event stream.
    pub key: StoredKey,
    /// Whether the latest op completed its batch. In the middle of a batch, the feed does not match any real state of
    /// the engine's cache.
    pub is_last: bool,
    /// Whether the feed contains every block in the engine's cache.
    pub is_complete: bool,
    /// The number of blocks across all lanes.
    pub blocks: usize,
    /// The first keyspace with blocks; `None` while there are none.
    pub keyspace: Option<Arc<Keyspace>>,
    /// The worker's lanes, or `None` if it has a single cache.
    pub layout: Option<Arc<Layout>>,
    /// A digest of the blocks and the layout. It does not depend on `key`.
    pub contents: Digest,
}
