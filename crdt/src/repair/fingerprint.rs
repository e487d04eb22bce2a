//! The fingerprints that two replicas compare during anti-entropy repair.
//!
//! Fingerprints are salted with the session number, so a collision that hides a difference in one session does not
//! recur in the next. They are never stored or compared across sessions. They also cover the worker's incarnation, so
//! coverage from before an engine restart never matches coverage from after it.
//!
//! A *segment* is a range of consecutive blocks with the same last-use timestamp. Its fingerprint covers the timestamp
//! and the tip. The start can be left out, because the blocks before it have newer timestamps anyway. If the
//! fingerprints match, the receiver therefore has each of the donor's blocks, with a timestamp that is at least as new.

use std::iter::Peekable;

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::id::Incarnation;
use crate::state::placed::{Placed, Segment};
use crate::state::worker::Worker;
use crate::timestamp::{Timestamp, Watermark};

/// Requests list segments by the low 40 bits of their fingerprints.
const SHORT_FINGERPRINT_MASK: u64 = (1 << 40) - 1;

/// One segment in a *bucket*, which is a timestamp range whose segments are compared together.
#[derive(Clone, Copy, Debug)]
pub(super) struct BucketEntry {
    pub(super) timestamp: Timestamp,
    fingerprint: u64,
}

impl BucketEntry {
    /// Returns the truncated fingerprint by which requests list the segment.
    pub(super) const fn short_fingerprint(&self) -> u64 {
        self.fingerprint & SHORT_FINGERPRINT_MASK
    }
}

/// Consumes and fingerprints the segments up to and including the timestamp `end`, or all remaining segments if `end`
/// is `None`. The segments must be in timestamp order.
pub(super) fn take_bucket(
    segments: &mut Peekable<impl Iterator<Item = Segment>>,
    end: Option<Timestamp>,
    seed: u64,
) -> Vec<BucketEntry> {
    let mut bucket = Vec::new();
    while let Some(segment) =
        segments.next_if(|segment| end.is_none_or(|end| segment.timestamp <= end))
    {
        bucket.push(BucketEntry {
            timestamp: segment.timestamp,
            fingerprint: segment_fingerprint(seed, &segment),
        });
    }
    bucket
}

/// Returns a bucket's fingerprint: the wrapping sum of its segment fingerprints.
pub(super) fn fingerprint_sum(bucket: &[BucketEntry]) -> u64 {
    bucket
        .iter()
        .map(|entry| entry.fingerprint)
        .fold(0, u64::wrapping_add)
}

/// Returns the fingerprint of a segment.
pub(super) fn segment_fingerprint(seed: u64, segment: &Segment) -> u64 {
    let mut bytes = [0; 40];
    bytes[..24].copy_from_slice(&segment.timestamp.to_bytes());
    bytes[24..].copy_from_slice(&segment.tip.path.0.to_be_bytes());
    xxh3_64_with_seed(&bytes, seed)
}

/// Returns the seed for one worker's fingerprints in the session with this `salt`.
pub(super) fn fingerprint_seed(incarnation: &Incarnation, salt: u64) -> u64 {
    xxh3_64_with_seed(&incarnation_bytes(incarnation), salt)
}

/// Hashes an incarnation. The result is never 0, which requests use to mean "unknown".
pub(super) fn incarnation_hash(incarnation: &Incarnation) -> u32 {
    (xxh3_64(&incarnation_bytes(incarnation)) as u32).max(1)
}

/// Returns the hash of a watermark.
pub(super) fn watermark_hash(watermark: Watermark) -> u64 {
    let mut bytes = [0; 28];
    bytes[..24].copy_from_slice(&watermark.timestamp.to_bytes());
    bytes[24..].copy_from_slice(&watermark.depth.to_be_bytes());
    xxh3_64(&bytes)
}

/// Fingerprints one cache's watermark and segments.
pub(super) fn holder_fingerprint(seed: u64, placed: &Placed) -> u64 {
    xxh3_64_with_seed(&placed.digest().0.to_be_bytes(), seed)
}

/// Fingerprints a worker's record and placed coverage.
pub(super) fn worker_fingerprint(worker: &Worker, salt: u64) -> u64 {
    xxh3_64_with_seed(&worker.placed_digest().0.to_be_bytes(), salt)
}

fn incarnation_bytes(incarnation: &Incarnation) -> Vec<u8> {
    let mut bytes = incarnation.counter.to_be_bytes().to_vec();
    bytes.extend_from_slice(incarnation.boot_id.as_str().as_bytes());
    bytes
}
