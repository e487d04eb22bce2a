//! The message of a receiver: which workers and segments it has, so that the donor sends the others.

use std::sync::Arc;

use crate::id::WorkerId;
use crate::keyspace::Keyspace;
use crate::lane::LaneId;
use crate::timestamp::Timestamp;

/// Position of a walk over workers. It is valid for every donor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Cursor {
    /// After this worker. `None`: at the first worker.
    Worker(Option<WorkerId>),
    /// Inside a worker. Its record was sent.
    Holder {
        /// The worker.
        worker: WorkerId,
        /// Keyspace of the holder.
        keyspace: Arc<Keyspace>,
        /// Lane of the holder.
        lane: LaneId,
        /// Segments up to this timestamp were sent. `None`: no segment of the holder was sent.
        after: Option<Timestamp>,
    },
}

impl Cursor {
    /// Returns the worker of the last record that was sent.
    pub(crate) const fn worker(&self) -> Option<&WorkerId> {
        match self {
            Self::Worker(worker) => worker.as_ref(),
            Self::Holder { worker, .. } => Some(worker),
        }
    }
}

/// Workers of the receiver after the cursor.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Window {
    /// Hash of the id and fingerprint of the content of each worker.
    pub(crate) workers: Vec<(u32, u64)>,
    /// The last worker in the window if the receiver has more.
    pub(crate) until: Option<WorkerId>,
}

/// Segments of a receiver in one bucket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Held {
    /// Segments with this sum of fingerprints.
    Sum(u64),
    /// Segments with these short fingerprints. Empty: the donor sends the whole bucket.
    List(Vec<u64>),
}

/// A question about one holder that differs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Question {
    /// Hash of the worker id.
    pub(crate) worker: u32,
    /// Hash of the holder's name.
    pub(crate) holder: u64,
    /// Hash of the worker's incarnation at the receiver; 0: unknown.
    pub(crate) incarnation: u32,
    /// Hash of the holder's watermark at the receiver.
    pub(crate) watermark: u64,
    /// Only segments after this timestamp are requested.
    pub(crate) after: Option<Timestamp>,
    /// Buckets in ascending order: last timestamp (`None`: no limit) and the segments of the receiver.
    pub(crate) buckets: Vec<(Option<Timestamp>, Held)>,
}

/// A request for missing state. [`Walk::request`](super::Walk::request) creates it, `Replica::reply` answers it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DiffRequest {
    /// Number of the session, which seeds the fingerprints.
    pub(crate) salt: u64,
    /// Questions about holders that differ. They are answered first.
    pub(crate) questions: Vec<Question>,
    /// Start of the next part of the walk over workers; `None`: only questions.
    pub(crate) cursor: Option<Cursor>,
    /// Workers of the receiver after the cursor.
    pub(crate) window: Window,
}
