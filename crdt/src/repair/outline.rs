//! A donor's short description of one of its holders.
//!
//! An outline consists of fingerprints of buckets of segments. The newest buckets are the smallest.

use super::fingerprint::{holder_fingerprint, seed, segment_fingerprint};
use super::reply::{Outline, ReplySizes};
use crate::id::WorkerId;
use crate::state::names::worker_hash;
use crate::state::record::WorkerRecord;
use crate::state::worker::Holder;

/// The oldest buckets are at most two to the power of this times the size of the latest.
const COARSER_MAX: usize = 3;

/// Returns the description of a holder.
pub(super) fn outline(
    id: &WorkerId,
    record: &WorkerRecord,
    holder: &Holder,
    salt: u64,
    limits: ReplySizes,
) -> Outline {
    let seed = seed(&record.incarnation, salt);
    let segments = holder.placed.segment_count();
    let mut sizes = bucket_sizes(segments, limits.bucket_segments, limits.buckets).into_iter();
    let (mut left, mut buckets) = (0, Vec::new());
    for segment in holder.placed.segments(None) {
        let fingerprint = segment_fingerprint(seed, &segment);
        match buckets.last_mut() {
            // Segments with one timestamp are never separated, because buckets are addressed by timestamps.
            Some((end, sum)) if left > 0 || *end == segment.timestamp => {
                (*end, *sum) = (segment.timestamp, u64::wrapping_add(*sum, fingerprint));
            }
            Some(_) | None => {
                buckets.push((segment.timestamp, fingerprint));
                left = sizes.next().unwrap_or(usize::MAX);
            }
        }
        left = left.saturating_sub(1);
    }
    Outline {
        worker: worker_hash(id),
        holder: holder.hash,
        fingerprint: holder_fingerprint(seed, &holder.placed),
        segments: u32::try_from(segments).unwrap_or(u32::MAX),
        buckets,
    }
}

/// Returns the number of segments in each bucket, least recent first. Replicas differ mostly in recent segments, so the
/// latest buckets are the smallest: each four are twice the size of the four after them.
fn bucket_sizes(segments: usize, bucket_segments: usize, buckets_max: usize) -> Vec<usize> {
    let mut finest = bucket_segments.max(1);
    loop {
        let mut sizes = Vec::new();
        let mut left = segments;
        while left > 0 && sizes.len() < buckets_max.max(1) {
            let size = (finest << (sizes.len() / 4).min(COARSER_MAX)).min(left);
            sizes.push(size);
            left -= size;
        }
        if left == 0 {
            sizes.reverse();
            return sizes;
        }
        finest *= 2;
    }
}
