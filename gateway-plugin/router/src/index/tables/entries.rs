//! The entries that [`Tables`](super::Tables) stores for keyspaces, spaces, holders and workers. The parent module
//! defines these terms.

use std::collections::BTreeMap;
use std::sync::Arc;

use covey_crdt::change::{AgeProfile, Coverage, FeedView, WorkerView};
use covey_crdt::id::ReplicaId;
use covey_crdt::keyspace::Keyspace;
use covey_crdt::lane::{LaneId, Tier};
use covey_mesh::input::Load;
use smallvec::SmallVec;

use crate::bits::Bits;
use crate::index::local_ids::{LocalId, LocalIds};
use crate::index::reuse_ages::ReuseAges;
use crate::index::runs::SpaceId;
use crate::workers::{Worker, WorkerNo};

/// The workers with coverage in a keyspace.
#[derive(Clone, Debug)]
pub(super) struct Members {
    pub(super) keyspace: Arc<Keyspace>,
    /// Copy-on-write, because lookup results keep a reference to the local IDs.
    pub(super) local_ids: Arc<LocalIds>,
    /// The local IDs of workers that were removed or have no record yet. Lookups leave these workers out.
    pub(super) hidden: Bits,
    pub(super) reuse_ages: ReuseAges,
}

/// The workers with one kind of coverage in a keyspace and lane.
#[derive(Clone, Debug)]
pub(super) struct Space {
    /// The keyspace's index in `Tables::members`.
    pub(super) members: usize,
    pub(super) lane: LaneId,
    pub(super) coverage: Coverage,
    pub(super) local_ids: Bits,
}

impl Space {
    /// Returns whether plain prefix lookups search this space.
    pub(super) fn is_searched(&self) -> bool {
        match self.coverage {
            Coverage::Placed => self.lane == LaneId::PLAIN,
            Coverage::Stored => self.lane.tier() == Tier::Device,
        }
    }
}

/// One worker in one space.
#[derive(Clone, Copy, Debug)]
pub(super) struct Holder {
    pub(super) worker: WorkerNo,
    pub(super) lane: LaneId,
    pub(super) local_id: LocalId,
    pub(super) space: SpaceId,
}

/// The latest age profile of a worker's placed blocks in one keyspace.
#[derive(Clone, Debug)]
pub(super) struct Ages {
    /// The keyspace's index in `Tables::members`.
    pub(super) members: usize,
    pub(super) profile: Arc<AgeProfile>,
}

/// Everything that the index knows about a worker. Holding the [`Worker`] keeps its number from being reused.
#[derive(Clone, Debug)]
pub(super) struct WorkerEntry {
    pub(super) worker: Arc<Worker>,
    pub(super) holders: u32,
    pub(super) view: Option<Arc<WorkerView>>,
    pub(super) feed: Option<Arc<FeedView>>,
    pub(super) load_by_peer: BTreeMap<ReplicaId, Load>,
    /// The sum of `load_by_peer`.
    pub(super) peer_load: Load,
    pub(super) ages: SmallVec<[Ages; 1]>,
}

impl WorkerEntry {
    /// Returns whether the index has no information left about the worker.
    pub(super) fn is_empty(&self) -> bool {
        self.holders == 0
            && self.view.is_none()
            && self.feed.is_none()
            && self.load_by_peer.is_empty()
    }
}
