//! The reply that a donor sends during anti-entropy repair.
//!
//! A reply carries state that the receiver lacks, and *outlines* of the caches (*holders*) that need a closer
//! comparison. A holder's state consists of an eviction watermark and of *segments*, which are consecutive blocks with
//! the same last-use timestamp. See [`crate::repair`] for the whole exchange.

use std::sync::Arc;

use super::request::Cursor;
use crate::id::{Incarnation, WorkerId};
use crate::keyspace::Keyspace;
use crate::state::address::Tip;
use crate::state::record::WorkerRecord;
use crate::timestamp::{Timestamp, Watermark};

/// Part of one holder's placed coverage.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct HolderSlice {
    /// The worker.
    pub(crate) worker: WorkerId,
    /// The keyspace of the block hashes.
    pub(crate) keyspace: Arc<Keyspace>,
    /// Lifetime of the worker's cache.
    pub(crate) incarnation: Incarnation,
    /// The holder's eviction watermark, which is merged before the segments.
    pub(crate) watermark: Watermark,
    /// Each segment's timestamp and deepest block. Merging a segment places its whole chain from the root. The
    /// coverage is thus always prefix-closed, and becomes exact once the newer segments have been merged too.
    pub(crate) segments: Vec<(Timestamp, Tip)>,
}

/// A compact summary of one of the donor's holders.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Outline {
    /// A hash of the worker ID.
    pub(crate) worker: u32,
    /// A hash of the holder's worker, keyspace and lane.
    pub(crate) holder: u64,
    /// A fingerprint of the watermark and all segments.
    pub(crate) fingerprint: u64,
    /// Number of segments.
    pub(crate) segments: u32,
    /// The segments grouped into buckets, oldest first. Each entry has the bucket's last timestamp and the sum of its
    /// segment fingerprints.
    pub(crate) buckets: Vec<(Timestamp, u64)>,
}

/// The reply to all or part of a request. [`Walk::merge`](super::Walk::merge) merges it into a replica.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DiffReply {
    /// The timestamp up to which the donor has garbage-collected worker removals.
    pub(crate) tombstone_watermark: Timestamp,
    /// Worker records.
    pub(crate) workers: Vec<(WorkerId, WorkerRecord)>,
    /// Placed coverage that the receiver may lack.
    pub(crate) holders: Vec<HolderSlice>,
    /// Where the walk over workers resumes. `None` if the walk is complete or was not requested.
    pub(crate) next: Option<Cursor>,
    /// How many of the request's questions this reply answers completely.
    pub(crate) answered: u32,
    /// If the next question is partly answered, the timestamp at which the answer stops.
    pub(crate) answered_through: Option<Timestamp>,
    /// Holders that the receiver must compare.
    pub(crate) outlines: Vec<Outline>,
}

impl DiffReply {
    /// Returns the latest timestamp in the state that this reply carries, or `None` if there is none. The receiver must
    /// not merge a reply that is too far ahead of its mesh time.
    #[must_use]
    pub fn newest(&self) -> Option<Timestamp> {
        let mut newest = self.tombstone_watermark;
        for (_, record) in &self.workers {
            if let Some(meta) = &record.meta {
                newest = newest.max(meta.timestamp);
            }
            if let Some(removed_at) = record.removed_at {
                newest = newest.max(removed_at);
            }
        }

        for holder in &self.holders {
            newest = newest.max(holder.watermark.timestamp);
            for &(timestamp, _) in &holder.segments {
                newest = newest.max(timestamp);
            }
        }

        (newest > Timestamp::ZERO).then_some(newest)
    }

    /// Returns the worker records, including tombstones.
    #[must_use]
    pub fn records(&self) -> &[(WorkerId, WorkerRecord)] {
        &self.workers
    }

    /// Returns the worker records for editing, which the conversion of an old state file needs.
    pub fn records_mut(&mut self) -> &mut [(WorkerId, WorkerRecord)] {
        &mut self.workers
    }

    /// Returns whether the reply contains neither worker records nor coverage.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.workers.is_empty() && self.holders.is_empty()
    }

    /// Removes all segments, so that tests can simulate a donor that sends incomplete state.
    #[cfg(feature = "mutants")]
    pub fn drop_coverage(&mut self) {
        for holder in &mut self.holders {
            holder.segments.clear();
        }
    }
}

/// Size limits for a donor's replies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplySizes {
    /// The preferred number of segments in an outline's newest buckets. Older buckets are larger.
    pub bucket_segments: usize,
    /// The maximum number of buckets in one outline.
    pub buckets: usize,
    /// The approximate byte budget for one reply, including the block hashes that it refers to.
    pub bytes: usize,
}
