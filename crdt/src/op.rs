//! Ops: the updates that a gateway appends to its log and replicates to its peers. KV events have a separate op type,
//! [`StoredOp`](crate::stored::StoredOp).
//!
//! Every op carries the worker's *incarnation*, which identifies one lifetime of its cache. An op for an older
//! incarnation has no effect, but counts as applied (R1). A replica adopts a newer incarnation from the op itself, so
//! an op never has to wait for another gateway's log.

use std::sync::Arc;

use crate::id::{Incarnation, ReplicaId, WorkerId};
use crate::keyspace::Keyspace;
use crate::state::address::Tip;
use crate::state::record::WorkerMeta;
use crate::timestamp::{Timestamp, Watermark};

/// One update to the replicated state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// A gateway sent a prompt to a worker.
    Placement(Placement),
    /// A worker's older blocks expired, or its cache was reset.
    Watermark(WatermarkRaise),
    /// A worker's record changed.
    Worker(WorkerUpdate),
}

/// A placement: a worker accepted a prompt, so the prompt's blocks become the most recently used in its cache.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placement {
    /// The worker that accepted the request.
    pub worker: WorkerId,
    /// Keyspace of the block hashes.
    pub keyspace: Arc<Keyspace>,
    /// The worker incarnation that the op applies to.
    pub incarnation: Incarnation,
    /// The last block of the placed chain.
    pub tip: Tip,
    /// The number of leading blocks that the request looked up, at most the tip's depth. Generated output is excluded,
    /// and the count is 0 if the request's prompt was already placed. Used only for statistics, and not part of the
    /// replicated state.
    pub prompt_blocks: u32,
    /// Time of the placement.
    pub timestamp: Timestamp,
}

/// Removes old blocks from a worker's placed coverage by raising its eviction watermark.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatermarkRaise {
    /// The worker.
    pub worker: WorkerId,
    /// The keyspace whose blocks are removed.
    pub keyspace: Arc<Keyspace>,
    /// The worker incarnation that the op applies to.
    pub incarnation: Incarnation,
    /// Blocks at or below this rank are removed. Never later than `timestamp`.
    pub watermark: Watermark,
    /// When the op was created.
    pub timestamp: Timestamp,
}

/// An update to a worker record. A higher incarnation removes all of the worker's coverage.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WorkerUpdate {
    /// The worker.
    pub worker: WorkerId,
    /// The worker incarnation that the op applies to. If [`Incarnation::is_removed`] is true, the op removes the
    /// worker.
    pub incarnation: Incarnation,
    /// Capacity in tokens, if the update sets it. Within an incarnation, capacity only shrinks.
    pub capacity_tokens: Option<u64>,
    /// Labels, if the update sets them. The last writer wins.
    pub meta: Option<WorkerMeta>,
    /// When the op was created.
    pub timestamp: Timestamp,
}

impl Op {
    /// Returns the op's timestamp. A gateway holds the op back while this is too far ahead of its mesh time.
    #[must_use]
    pub const fn timestamp(&self) -> Timestamp {
        match self {
            Self::Placement(placement) => placement.timestamp,
            Self::Watermark(raise) => raise.timestamp,
            Self::Worker(update) => update.timestamp,
        }
    }

    /// Returns the chain that must be stored before the op can be applied.
    #[must_use]
    pub const fn tip(&self) -> Option<Tip> {
        match self {
            Self::Placement(placement) => Some(placement.tip),
            Self::Watermark(_) | Self::Worker(_) => None,
        }
    }

    /// Returns whether the op can carry [essentials](crate::worker::Essentials), which gateways may publish again later.
    #[must_use]
    pub fn is_essential(&self) -> bool {
        match self {
            Self::Placement(placement) => !placement.keyspace.is_kv_cache(),
            Self::Watermark(_) => false,
            Self::Worker(_) => true,
        }
    }

    /// Returns the worker that the op changes.
    #[must_use]
    pub const fn worker(&self) -> &WorkerId {
        match self {
            Self::Placement(placement) => &placement.worker,
            Self::Watermark(raise) => &raise.worker,
            Self::Worker(update) => &update.worker,
        }
    }

    /// Returns whether the op is valid in the log of `replica_id`. That replica must have issued the op's timestamp,
    /// and the op must not contain a later one.
    #[must_use]
    pub fn belongs_to(&self, replica_id: ReplicaId) -> bool {
        let has_valid_timestamps = match self {
            Self::Placement(_) => true,
            Self::Watermark(raise) => raise.watermark.timestamp <= raise.timestamp,
            Self::Worker(update) => update
                .meta
                .as_ref()
                .is_none_or(|meta| meta.timestamp == update.timestamp),
        };
        has_valid_timestamps && self.timestamp().replica_id == replica_id
    }
}
