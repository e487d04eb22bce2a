//! Merges an anti-entropy reply into the receiver's replica.
//!
//! For each cache (*holder*), a reply has an eviction watermark and a list of *segments*, each of which says that a
//! chain of blocks was used at some timestamp. The watermark is merged first, so evicted blocks cannot return (I5).
//! Each segment is then replayed as a placement of its whole chain, which keeps the coverage prefix-closed (I3).

use super::reply::{DiffReply, HolderSlice};
use crate::lattice::Merged;
use crate::state::replica::{ApplyError, Replica};
use crate::timestamp::Watermark;

/// Merges the state in `reply`, and returns the number of segments that changed the replica.
///
/// # Errors
/// [`ApplyError::Unresolved`] if a segment's chain is not stored. The replica is unchanged.
pub(super) fn merge_reply(replica: &mut Replica, reply: &DiffReply) -> Result<u32, ApplyError> {
    // Resolve all chains up front, so that the reply is merged either completely or not at all.
    let mut segment_ends = Vec::new();
    for &(_, tip) in reply.holders.iter().flat_map(|holder| &holder.segments) {
        let end = replica.chains().resolve(tip);
        segment_ends.push(end.ok_or(ApplyError::Unresolved(tip))?);
    }

    let _ = replica.raise_tombstone_watermark(reply.tombstone_watermark);
    for (worker, record) in &reply.workers {
        let _ = replica.merge_record(worker, record);
    }

    let mut segment_ends = segment_ends.into_iter();
    let mut new_segments = 0;
    for holder in &reply.holders {
        let HolderSlice {
            worker,
            keyspace,
            incarnation,
            watermark,
            segments,
        } = holder;

        if *watermark > Watermark::LOWEST {
            let _ = replica.raise_watermark(worker, keyspace, incarnation, *watermark);
        }
        for (&(timestamp, _), end) in segments.iter().zip(&mut segment_ends) {
            if replica.place(worker, keyspace, incarnation, end, timestamp) == Merged::Changed {
                new_segments += 1;
            }
        }
    }
    Ok(new_segments)
}
