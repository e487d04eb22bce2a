//! The request that a receiver sends during anti-entropy repair. It describes the workers and segments that the
//! receiver has, so that the donor can send the rest.
//!
//! See [`crate::repair`] for the whole exchange and its terms.

use std::sync::Arc;

use crate::id::WorkerId;
use crate::keyspace::Keyspace;
use crate::lane::LaneId;
use crate::timestamp::Timestamp;

/// Where to resume the walk over all workers. A cursor contains no donor-specific state, so it works with any donor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Cursor {
    /// After this worker, or at the first worker if `None`.
    Worker(Option<WorkerId>),
    /// Partway through a worker whose record has already been sent.
    Holder {
        /// The worker.
        worker: WorkerId,
        /// The keyspace of the holder to resume with.
        keyspace: Arc<Keyspace>,
        /// The lane of the holder to resume with.
        lane: LaneId,
        /// The timestamp of the holder's last sent segment, or `None` if no segment has been sent.
        after: Option<Timestamp>,
    },
}

impl Cursor {
    /// Returns the last worker that the walk has reached.
    pub(crate) const fn worker(&self) -> Option<&WorkerId> {
        match self {
            Self::Worker(worker) => worker.as_ref(),
            Self::Holder { worker, .. } => Some(worker),
        }
    }
}

/// A summary of the receiver's next workers after the cursor.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Window {
    /// The ID hash and content fingerprint of each worker.
    pub(crate) workers: Vec<(u32, u64)>,
    /// The last worker in the window if the receiver has more.
    pub(crate) until: Option<WorkerId>,
}

/// Describes the segments that the receiver has in one bucket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum BucketSummary {
    /// The sum of the segment fingerprints. The donor sends the whole bucket unless its sum is the same.
    Sum(u64),
    /// The truncated fingerprint of each segment. The donor sends all unlisted segments, so an empty list requests the
    /// whole bucket.
    List(Vec<u64>),
}

/// A bucket's last timestamp (`None` if it is open-ended), and the segments that the receiver has in it.
pub(crate) type QuestionBucket = (Option<Timestamp>, BucketSummary);

/// Asks for the segments that the receiver lacks in one holder.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Question {
    /// A hash of the worker ID.
    pub(crate) worker: u32,
    /// A hash of the holder's worker, keyspace and lane.
    pub(crate) holder: u64,
    /// A hash of the worker's incarnation at the receiver, or 0 if the receiver lacks the holder.
    pub(crate) incarnation: u32,
    /// Hash of the holder's watermark at the receiver.
    pub(crate) watermark: u64,
    /// Only segments after this timestamp are requested.
    pub(crate) after: Option<Timestamp>,
    /// The buckets, oldest first. Only the last one may be open-ended.
    pub(crate) buckets: Vec<QuestionBucket>,
}

/// A request for missing state. [`Walk::request`](super::Walk::request) creates it, and `Replica::reply` handles it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DiffRequest {
    /// The session number, which seeds the fingerprints.
    pub(crate) salt: u64,
    /// Questions about holders that differ. They are answered first.
    pub(crate) questions: Vec<Question>,
    /// Where to resume the walk over workers, or `None` if the request contains only questions.
    pub(crate) cursor: Option<Cursor>,
    /// The receiver's next workers after the cursor.
    pub(crate) window: Window,
}
