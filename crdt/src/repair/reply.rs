//! The message of a donor: state that the receiver is missing, and short descriptions of holders to compare.

use std::sync::Arc;

use super::request::Cursor;
use crate::id::{Incarnation, WorkerId};
use crate::keyspace::Keyspace;
use crate::state::address::Tip;
use crate::state::record::WorkerRecord;
use crate::timestamp::{Timestamp, Watermark};

/// A part of the coverage of one holder.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct HolderSlice {
    /// The worker.
    pub(crate) worker: WorkerId,
    /// Keyspace of the holder.
    pub(crate) keyspace: Arc<Keyspace>,
    /// Lifetime of the worker's cache.
    pub(crate) incarnation: Incarnation,
    /// Watermark of the holder. It is merged before the segments.
    pub(crate) watermark: Watermark,
    /// Touches, and the deepest block that each still covers. Merging one raises the whole path. That is exact once the
    /// newer segments are merged, and prefix-closed before.
    pub(crate) segments: Vec<(Timestamp, Tip)>,
}

/// Short description of a donor's holder.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Outline {
    /// Hash of the worker id.
    pub(crate) worker: u32,
    /// Hash of the holder's name.
    pub(crate) holder: u64,
    /// Fingerprint of watermark and segments.
    pub(crate) fingerprint: u64,
    /// Number of segments.
    pub(crate) segments: u32,
    /// Segments grouped by timestamp, least recent first: last timestamp and sum of the fingerprints of each bucket.
    pub(crate) buckets: Vec<(Timestamp, u64)>,
}

/// The answer to a part of a request. [`Walk::merge`](super::Walk::merge) joins it into a replica.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DiffReply {
    /// Watermark of the donor's tombstones.
    pub(crate) tombstone_watermark: Timestamp,
    /// Worker records.
    pub(crate) workers: Vec<(WorkerId, WorkerRecord)>,
    /// Coverage.
    pub(crate) holders: Vec<HolderSlice>,
    /// Start of the next part of the walk over workers; `None`: the walk is complete, or was not requested.
    pub(crate) next: Option<Cursor>,
    /// Number of questions that are answered completely.
    pub(crate) answered: u32,
    /// The next question is answered up to this timestamp.
    pub(crate) answered_to: Option<Timestamp>,
    /// Holders that the receiver must compare.
    pub(crate) outlines: Vec<Outline>,
}

impl DiffReply {
    /// Returns the latest timestamp or watermark. A receiver must not merge a reply from beyond the tolerance of its
    /// clock.
    #[must_use]
    pub fn newest(&self) -> Option<Timestamp> {
        let records = self.workers.iter().flat_map(|(_, record)| {
            record
                .meta
                .as_ref()
                .map(|meta| meta.timestamp)
                .into_iter()
                .chain(record.removed_at)
        });
        let holders = self.holders.iter().flat_map(|holder| {
            holder
                .segments
                .iter()
                .map(|(timestamp, _)| *timestamp)
                .chain(std::iter::once(holder.watermark.timestamp))
        });
        records
            .chain(holders)
            .chain([self.tombstone_watermark])
            .max()
            .filter(|newest| *newest > Timestamp::ZERO)
    }

    /// Returns the incarnation of each worker whose record the reply contains.
    pub fn incarnations(&self) -> impl Iterator<Item = (&WorkerId, &Incarnation)> {
        self.workers
            .iter()
            .map(|(worker, record)| (worker, &record.incarnation))
    }

    /// Returns whether the reply contains no state, only comparisons.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.workers.is_empty() && self.holders.is_empty()
    }

    /// Removes the segments of all holders. For tests that need an incomplete donor.
    #[cfg(feature = "mutants")]
    pub fn drop_coverage(&mut self) {
        self.holders
            .iter_mut()
            .for_each(|holder| holder.segments.clear());
    }
}

/// Sizes of replies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplySizes {
    /// Smallest number of segments in one bucket of a holder's description.
    pub bucket_segments: usize,
    /// Largest number of buckets in one description.
    pub buckets: usize,
    /// Bytes of one reply with its chain content, approximately.
    pub bytes: usize,
}
