//! [`Op`] is one update to the prefix index.
//!
//! Most variants mirror a [`Change`] of the replicated state, with worker IDs resolved to local [`Worker`] handles. The
//! others carry the load, prompts in flight and registers of peer gateways. The index is double-buffered and each op is
//! applied to both copies, so an op's effect must depend only on the copy that it is applied to.

use std::ops::Range;
use std::sync::Arc;

use covey_crdt::chain::Hashes;
use covey_crdt::change::{AgeProfile, Change, Coverage, FeedView, HolderSlot, RunId, WorkerView};
use covey_crdt::id::{ReplicaId, WorkerId};
use covey_crdt::keyspace::Keyspace;
use covey_crdt::lane::{LaneId, Layout};
use covey_mesh::input::{Load, PendingHashes, Register};

use crate::workers::{Fleet, Worker};

/// An update to the index. See [`Change`] for the variants with the same name.
#[derive(Clone, Debug)]
pub(super) enum Op {
    Run {
        run: RunId,
        start: u32,
        hashes: Hashes,
    },
    RunFreed {
        run: RunId,
    },
    Holder {
        slot: HolderSlot,
        worker: Arc<Worker>,
        keyspace: Arc<Keyspace>,
        lane: LaneId,
        coverage: Coverage,
    },
    HolderFreed {
        slot: HolderSlot,
    },
    Reach {
        slot: HolderSlot,
        run: RunId,
        before: u32,
        after: u32,
    },
    Ages {
        slot: HolderSlot,
        profile: Arc<AgeProfile>,
    },
    Span {
        slot: HolderSlot,
        run: RunId,
        run_start: u32,
        depths: Range<u32>,
        is_held: bool,
    },
    Layout {
        worker: Arc<Worker>,
        layout: Option<Arc<Layout>>,
    },
    Feed {
        worker: Arc<Worker>,
        feed: Option<Arc<FeedView>>,
    },
    Worker {
        worker: Arc<Worker>,
        view: Arc<WorkerView>,
    },
    /// A worker was removed, or its record was dropped. Neither case allocates a local worker number.
    WorkerGone {
        id: WorkerId,
        /// `None` if the worker has no local handle, in which case no copy of the index refers to it.
        worker: Option<Arc<Worker>>,
        tombstone: Option<Arc<WorkerView>>,
    },
    Load {
        replica_id: ReplicaId,
        worker: Arc<Worker>,
        load: Load,
    },
    Pending {
        replica_id: ReplicaId,
        worker: Arc<Worker>,
        hashes: PendingHashes,
    },
    Register {
        replica_id: ReplicaId,
        register: Register,
    },
}

impl Op {
    /// Converts a change of the replicated state, resolving worker IDs through `workers`. Returns `None` if the change
    /// does not affect lookups.
    pub(super) fn from_change(change: Change, workers: &Fleet) -> Option<Self> {
        Some(match change {
            Change::Unused { .. }
            | Change::RunMerged { .. }
            | Change::Placement(_)
            | Change::Expired { .. } => return None,

            Change::Run { run, start, hashes } => Self::Run { run, start, hashes },
            Change::RunFreed { run } => Self::RunFreed { run },

            Change::Holder {
                slot,
                key,
                coverage,
            } => {
                let worker = workers.intern(&key.worker);
                Self::Holder {
                    slot,
                    worker,
                    keyspace: key.keyspace,
                    lane: key.lane,
                    coverage,
                }
            }
            Change::HolderFreed { slot } => Self::HolderFreed { slot },
            Change::CoveredPrefix {
                slot,
                run,
                before,
                after,
            } => Self::Reach {
                slot,
                run,
                before,
                after,
            },
            Change::Ages { slot, profile } => Self::Ages { slot, profile },
            Change::Span {
                slot,
                run,
                run_start,
                depths,
                is_held,
            } => Self::Span {
                slot,
                run,
                run_start,
                depths,
                is_held,
            },

            Change::Layout { worker, layout } => Self::Layout {
                worker: workers.intern(&worker),
                layout,
            },
            Change::Worker(view) if view.incarnation.is_removed() => Self::WorkerGone {
                id: view.worker.clone(),
                worker: workers.find(&view.worker),
                tombstone: Some(view),
            },
            Change::Worker(view) => Self::Worker {
                worker: workers.intern(&view.worker),
                view,
            },
            Change::WorkerFreed { worker } => Self::WorkerGone {
                worker: workers.find(&worker),
                id: worker,
                tombstone: None,
            },
            Change::Feed { worker, feed } => Self::Feed {
                worker: workers.intern(&worker),
                feed,
            },
        })
    }
}
