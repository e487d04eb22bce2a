//! The entries of a [`Tables`](super::Tables) for keyspaces, holders and workers.

use std::collections::BTreeMap;
use std::sync::Arc;

use covey_crdt::change::{AgeProfile, Coverage, FeedView, WorkerView};
use covey_crdt::id::ReplicaId;
use covey_crdt::keyspace::Keyspace;
use covey_crdt::lane::{LaneId, Tier};
use covey_mesh::input::Load;
use smallvec::SmallVec;

use crate::bits::Bits;
use crate::fleet::{Worker, WorkerNo};
use crate::index::reuse_ages::ReuseAges;
use crate::index::runs::SpaceNo;
use crate::index::seats::{Seat, Seats};

/// The workers with coverage in a keyspace.
#[derive(Clone, Debug)]
pub(super) struct Members {
    pub(super) keyspace: Arc<Keyspace>,
    /// Results of lookups share them, so they are copied if they change while one exists.
    pub(super) seats: Arc<Seats>,
    /// Seats of the workers that have no record or a tombstone. Lookups do not return these.
    pub(super) hidden: Bits,
    pub(super) reuse_ages: ReuseAges,
}

/// The workers with one kind of coverage in a keyspace and lane.
#[derive(Clone, Debug)]
pub(super) struct Space {
    /// Position of the keyspace in the `members` of the model.
    pub(super) members: usize,
    pub(super) lane: LaneId,
    pub(super) coverage: Coverage,
    pub(super) seats: Bits,
}

impl Space {
    /// Returns whether lookups read this space.
    pub(super) fn is_read(&self) -> bool {
        match self.coverage {
            Coverage::Placed => self.lane == LaneId::PLAIN,
            Coverage::Stored => self.lane.tier() == Tier::Device,
        }
    }
}

/// A holder: worker, keyspace and lane.
#[derive(Clone, Copy, Debug)]
pub(super) struct Holder {
    pub(super) worker: WorkerNo,
    pub(super) lane: LaneId,
    pub(super) seat: Seat,
    pub(super) space: SpaceNo,
}

/// The last profile of a placed holder.
#[derive(Clone, Debug)]
pub(super) struct Ages {
    /// Position of the keyspace in the `members` of the model.
    pub(super) members: usize,
    pub(super) profile: Arc<AgeProfile>,
}

/// A worker in this version. The reference keeps the number of the worker valid.
#[derive(Clone, Debug)]
pub(super) struct Known {
    pub(super) worker: Arc<Worker>,
    pub(super) holders: u32,
    pub(super) view: Option<Arc<WorkerView>>,
    pub(super) feed: Option<Arc<FeedView>>,
    pub(super) registers: BTreeMap<ReplicaId, Load>,
    pub(super) others: Load,
    pub(super) ages: SmallVec<[Ages; 1]>,
}
