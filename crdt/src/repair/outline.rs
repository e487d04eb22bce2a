//! Outlines: the compact summaries that a donor sends during anti-entropy repair, so that the receiver can find out
//! where their coverage differs.
//!
//! The coverage of a cache (a *holder*) consists of *segments*, each with a last-use timestamp. An outline groups the
//! segments into *buckets* in timestamp order, and gives each bucket's last timestamp and the sum of its segment
//! fingerprints. Replicas mostly differ in recent segments, so the newest buckets are the smallest.

use super::fingerprint::{fingerprint_seed, holder_fingerprint, segment_fingerprint};
use super::reply::{Outline, ReplySizes};
use crate::id::WorkerId;
use crate::state::names::worker_hash;
use crate::state::record::WorkerRecord;
use crate::state::worker::Holder;
use crate::timestamp::Timestamp;

/// Going back in time, the bucket size doubles after this many buckets.
const BUCKETS_PER_DOUBLING: usize = 4;
/// The bucket size doubles at most this many times.
const DOUBLINGS_MAX: usize = 3;

/// Builds the outline for one holder. `salt` is the session number, which seeds the fingerprints.
pub(super) fn build_outline(
    id: &WorkerId,
    record: &WorkerRecord,
    holder: &Holder,
    salt: u64,
    sizes: ReplySizes,
) -> Outline {
    let seed = fingerprint_seed(&record.incarnation, salt);
    let segment_count = holder.placed.segment_count();
    let mut planned_sizes =
        bucket_sizes(segment_count, sizes.bucket_segments, sizes.buckets).into_iter();

    let mut buckets: Vec<(Timestamp, u64)> = Vec::new();
    let mut remaining_in_bucket = 0;
    for segment in holder.placed.segments(None) {
        let fingerprint = segment_fingerprint(seed, &segment);
        match buckets.last_mut() {
            // Bucket boundaries are timestamps, so segments that share a timestamp must stay in one bucket.
            Some((end, sum)) if remaining_in_bucket > 0 || *end == segment.timestamp => {
                *end = segment.timestamp;
                *sum = sum.wrapping_add(fingerprint);
            }
            Some(_) | None => {
                buckets.push((segment.timestamp, fingerprint));
                remaining_in_bucket = planned_sizes.next().unwrap_or(usize::MAX);
            }
        }
        remaining_in_bucket = remaining_in_bucket.saturating_sub(1);
    }

    Outline {
        worker: worker_hash(id),
        holder: holder.hash,
        fingerprint: holder_fingerprint(seed, &holder.placed),
        segments: u32::try_from(segment_count).unwrap_or(u32::MAX),
        buckets,
    }
}

/// Divides `segments` into at most `buckets_max` buckets, and returns their sizes, oldest first.
///
/// The newest buckets hold `bucket_segments` each, and older buckets grow exponentially. If that takes too many
/// buckets, all sizes are doubled until the segments fit.
fn bucket_sizes(segments: usize, bucket_segments: usize, buckets_max: usize) -> Vec<usize> {
    let mut smallest_size = bucket_segments.max(1);
    loop {
        // Assign the segments from newest to oldest.
        let mut sizes = Vec::new();
        let mut unassigned = segments;
        while unassigned > 0 && sizes.len() < buckets_max.max(1) {
            let doublings = (sizes.len() / BUCKETS_PER_DOUBLING).min(DOUBLINGS_MAX);
            let size = (smallest_size << doublings).min(unassigned);
            sizes.push(size);
            unassigned -= size;
        }

        if unassigned == 0 {
            sizes.reverse();
            return sizes;
        }
        smallest_size *= 2;
    }
}
