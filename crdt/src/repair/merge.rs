//! The receiver's side: joins a reply into the replica.
//!
//! Upholds I3 and I5: watermarks are merged first, then touches.

use super::reply::DiffReply;
use crate::lattice::Merged;
use crate::state::replica::{ApplyError, Replica};
use crate::timestamp::Watermark;

/// Joins the state in a reply. Returns the number of segments that changed the replica.
///
/// # Errors
/// [`ApplyError::Unresolved`]: a chain is not stored. Nothing was merged.
pub(super) fn merge(replica: &mut Replica, reply: &DiffReply) -> Result<u32, ApplyError> {
    let tips = reply
        .holders
        .iter()
        .flat_map(|holder| &holder.segments)
        .map(|(_, tip)| *tip);
    let resolve = |tip| {
        replica
            .chains()
            .resolve(tip)
            .ok_or(ApplyError::Unresolved(tip))
    };
    let ends = tips.map(resolve).collect::<Result<Vec<_>, _>>()?;
    let _ = replica.raise_tombstone_watermark(reply.tombstone_watermark);
    for (worker, record) in &reply.workers {
        let _ = replica.merge_record(worker, record);
    }
    let (mut next, mut new) = (ends.iter(), 0);
    for holder in &reply.holders {
        let (worker, keyspace, incarnation) =
            (&holder.worker, &holder.keyspace, &holder.incarnation);
        if holder.watermark > Watermark::LOWEST {
            let _ = replica.raise_watermark(worker, keyspace, incarnation, holder.watermark);
        }
        for ((timestamp, _), end) in holder.segments.iter().zip(next.by_ref()) {
            let merged = replica.place(worker, keyspace, incarnation, *end, *timestamp);
            new += u32::from(merged == Merged::Changed);
        }
    }
    Ok(new)
}
