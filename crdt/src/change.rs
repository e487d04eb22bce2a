//! Changes of a replica as the read index receives them. The index is built only from these.
//!
//! Runs and slots are local numbers of one replica. They are never sent and never compared between replicas.

use std::ops::Range;
use std::sync::Arc;

use crate::digest::Digest;
use crate::id::{Incarnation, WorkerId};
use crate::keyspace::Keyspace;
use crate::lane::{LaneId, Layout};
pub use crate::state::address::{BlockRef, RunId};
pub use crate::state::ages::{AgeProfile, Reuses};
use crate::state::hashes::Hashes;
use crate::state::stored::StoredKey;
pub use crate::state::touched::Touched;

/// A local number for one holder. It is reused after [`Change::HolderFreed`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HolderSlot(pub u32);

/// The unit for which coverage is recorded: worker × keyspace × lane.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HolderKey {
    /// The worker.
    pub worker: WorkerId,
    /// Keyspace of its block hashes.
    pub keyspace: Arc<Keyspace>,
    /// One of the worker's caches.
    pub lane: LaneId,
}

/// Kind of coverage that a slot stands for. A holder with both kinds has two slots.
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
    /// The worker.
    pub worker: WorkerId,
    /// Lifetime of its cache.
    pub incarnation: Incarnation,
    /// Cache capacity in tokens; `None` while it is unknown.
    pub capacity_tokens: Option<u64>,
    /// Labels, as the last update in this incarnation set them.
    pub labels: Vec<Arc<str>>,
}

/// One change of a replica. Applied in order, the changes rebuild its coverage exactly.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// A run is new or has another length: 1 to [`RUN_BLOCKS_MAX`](crate::limits::RUN_BLOCKS_MAX) blocks. It keeps all
    /// blocks that have holders.
    Run {
        /// Number of the run.
        run: RunId,
        /// Number of blocks before its first one.
        start: u32,
        /// All its block hashes.
        hashes: Hashes,
    },
    /// The end of a run has no holder, so peers will soon remove it, too. Lookups are not affected.
    Unused {
        /// Number of the run.
        run: RunId,
        /// The blocks after this depth have no holder.
        after: u32,
    },
    /// The blocks of a run were appended to its parent. Further changes move its holders and free it. Lookups need only
    /// those.
    RunMerged {
        /// Number of the run.
        run: RunId,
        /// The block that it continued.
        after: BlockRef,
    },
    /// The run is removed. It had no holder.
    RunFreed {
        /// Number of the run.
        run: RunId,
    },
    /// `slot` stands for this holder from now on. The holder covers nothing yet.
    Holder {
        /// Number of the holder.
        slot: HolderSlot,
        /// The holder.
        key: HolderKey,
        /// Kind of coverage.
        coverage: Coverage,
    },
    /// The holder is removed. It covered nothing when it was removed.
    HolderFreed {
        /// Number of the holder, free for reuse.
        slot: HolderSlot,
    },
    /// The holder covers exactly the first `after` blocks of the run from now on. 0: none. A holder of stored blocks
    /// can have others behind a gap, which no prompt can use. If its worker has a [`Layout`], [`Change::Span`] replaces
    /// this change.
    Reach {
        /// Number of the holder.
        slot: HolderSlot,
        /// Number of the run.
        run: RunId,
        /// Number of blocks that it covered until now.
        before: u32,
        /// Number of blocks that it covers.
        after: u32,
    },
    /// The ages of the blocks of a placed holder. They are reported when about 1/32 of its capacity has changed, and
    /// only if the capacity is known.
    Ages {
        /// Number of the holder.
        slot: HolderSlot,
        /// Its ages now.
        profile: Arc<AgeProfile>,
    },
    /// A placement of a log was applied. Lookups need only the other changes that it has caused.
    Touched(Box<Touched>),
    /// A lane of a worker with a [`Layout`] gains or loses blocks of a run. Blocks behind a gap count, because a window
    /// or a checkpoint needs no earlier block, and another tier can fill the gap.
    Span {
        /// Number of the holder.
        slot: HolderSlot,
        /// Number of the run.
        run: RunId,
        /// Number of blocks before the first one of the run.
        run_start: u32,
        /// The blocks after depth `start`, up to depth `end`.
        depths: Range<u32>,
        /// Whether the holder has them from now on.
        is_held: bool,
    },
    /// The lanes of a worker have changed. It has no stored coverage now: the following changes report all of it again.
    Layout {
        /// The worker.
        worker: WorkerId,
        /// Its lanes; `None` if it has one cache.
        layout: Option<Arc<Layout>>,
    },
    /// The feed of a worker started, advanced or ended.
    Feed {
        /// The worker.
        worker: WorkerId,
        /// The new state; `None`: the present incarnation has no feed.
        feed: Option<Arc<FeedView>>,
    },
    /// A worker record is new or changed. The incarnation shows whether the worker is removed.
    Worker(Arc<WorkerView>),
    /// A worker record no longer exists.
    WorkerFreed {
        /// The worker.
        worker: WorkerId,
    },
}

/// State of a worker's feed as readers see it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FeedView {
    /// Position in the event stream.
    pub key: StoredKey,
    /// Whether the engine's cache was in this state. Between the ops of one batch it was not.
    pub is_last: bool,
    /// Whether it has all blocks of the cache.
    pub is_complete: bool,
    /// Number of blocks.
    pub blocks: usize,
    /// The first keyspace with blocks; `None` while there are none.
    pub keyspace: Option<Arc<Keyspace>>,
    /// The lanes of the worker; `None` if it has one cache.
    pub layout: Option<Arc<Layout>>,
    /// Digest of the sets and the layout: equal for equal sets, independent of the key.
    pub contents: Digest,
}
