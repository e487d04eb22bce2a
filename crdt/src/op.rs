//! Ops of gateway logs. Ops of engine feeds have their own type (`stored`).
//!
//! An op with an older incarnation has no effect but counts as applied (R1). A newer incarnation is adopted from the op
//! itself, so no op waits for another log.

use std::sync::Arc;

use crate::id::{Incarnation, ReplicaId, WorkerId};
use crate::keyspace::Keyspace;
use crate::state::address::Tip;
use crate::state::record::WorkerMeta;
use crate::timestamp::{Timestamp, Watermark};

/// One update of the replicated state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// A gateway sent a chain to a worker.
    Touch(Touch),
    /// The watermark of a holder rises: idle expiry or reset.
    Watermark(WatermarkRaise),
    /// The record of a worker changes.
    Worker(WorkerUpdate),
}

/// A placement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Touch {
    /// The worker that accepted the request.
    pub worker: WorkerId,
    /// Keyspace of the block hashes.
    pub keyspace: Arc<Keyspace>,
    /// Lifetime of the worker's cache.
    pub incarnation: Incarnation,
    /// End of the chain.
    pub tip: Tip,
    /// Number of leading blocks that a request has looked up, at most the depth of the tip. It excludes output, and is
    /// 0 if the prompt of the request was placed before. Only statistics use it: it is not part of the state.
    pub prompt_blocks: u32,
    /// Time of the placement.
    pub timestamp: Timestamp,
}

/// A watermark raise of a plain holder.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatermarkRaise {
    /// The worker.
    pub worker: WorkerId,
    /// Keyspace of the holder.
    pub keyspace: Arc<Keyspace>,
    /// Lifetime of the worker's cache.
    pub incarnation: Incarnation,
    /// Blocks at or below this rank are removed. Never later than `timestamp`.
    pub watermark: Watermark,
    /// Time of the op.
    pub timestamp: Timestamp,
}

/// An update of a worker record. A higher incarnation removes all coverage of the worker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WorkerUpdate {
    /// The worker.
    pub worker: WorkerId,
    /// Lifetime of its cache. The incarnation of a removed worker removes it.
    pub incarnation: Incarnation,
    /// Capacity in tokens, if the update sets it. Within an incarnation, capacity only shrinks.
    pub capacity_tokens: Option<u64>,
    /// Labels, if the update sets them. The last timestamp wins.
    pub meta: Option<WorkerMeta>,
    /// Time of the op.
    pub timestamp: Timestamp,
}

impl Op {
    /// Returns the timestamp of the op. A replica holds the op back while it lies beyond the tolerance of the local
    /// clock.
    #[must_use]
    pub const fn timestamp(&self) -> Timestamp {
        match self {
            Self::Touch(touch) => touch.timestamp,
            Self::Watermark(raise) => raise.timestamp,
            Self::Worker(update) => update.timestamp,
        }
    }

    /// Returns the chain that must be stored before the op can be applied.
    #[must_use]
    pub const fn tip(&self) -> Option<Tip> {
        match self {
            Self::Touch(touch) => Some(touch.tip),
            Self::Watermark(_) | Self::Worker(_) => None,
        }
    }

    /// Returns the worker that the op changes.
    #[must_use]
    pub const fn worker(&self) -> &WorkerId {
        match self {
            Self::Touch(touch) => &touch.worker,
            Self::Watermark(raise) => &raise.worker,
            Self::Worker(update) => &update.worker,
        }
    }

    /// Returns whether the op is valid in the log of `replica_id`: the replica ID issued its timestamp, and nothing in
    /// the op is later.
    #[must_use]
    pub fn belongs_to(&self, replica_id: ReplicaId) -> bool {
        let fits = match self {
            Self::Touch(_) => true,
            Self::Watermark(raise) => raise.watermark.timestamp <= raise.timestamp,
            Self::Worker(update) => update
                .meta
                .as_ref()
                .is_none_or(|meta| meta.timestamp == update.timestamp),
        };
        fits && self.timestamp().replica_id == replica_id
    }
}
