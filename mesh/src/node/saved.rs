//! Warm restart: a saved replica is a repair session whose donor is the gateway's previous process.
//!
//! A node saves its replica in sections, and continues to apply ops between them. Each section contains the changes of
//! the vector. The next process is dirty from the first section that it merges (P4), and adopts the first vector after
//! the last one. Its vector therefore describes its state, and gateways that saved at different times find their
//! differences as they do after a partition.
//!
//! Feeds are not saved: they may be far behind after a restart, and subscribers read them from the engines again.
//! Upholds I1.

use std::collections::BTreeMap;

use covey_crdt::codec::{decode_chunks, decode_reply, encode_chunks, encode_reply};
use covey_crdt::id::{ReplicaId, WorkerId};
use covey_crdt::mutant;
use covey_crdt::repair::Section;
use covey_crdt::timestamp::WallMs;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use crate::input::MonoTime;
use crate::limits::REPLICA_IDS_MAX;
use crate::node::Node;
use crate::version_vector::{decode_replica_ids, encode_replica_ids};

/// An encoded section with the vector of its time. Golden bytes fix the layout.
#[derive(Serialize, Deserialize)]
struct SavedSection {
    chunks: ByteBuf,
    reply: ByteBuf,
    /// The whole vector in the first section, and its changes in the others.
    vector: ByteBuf,
    /// Positions that the replica was waiting for (P5).
    targets: ByteBuf,
    is_last: bool,
}

/// Progress of saving a replica.
#[derive(Clone, Debug)]
pub struct Save {
    replica_id: ReplicaId,
    after: Option<WorkerId>,
    vector_sent: u64,
    is_complete: bool,
}

impl Save {
    /// Returns whether the last section was returned.
    #[must_use]
    pub const fn is_complete(&self) -> bool {
        self.is_complete
    }
}

/// Progress of merging a saved replica.
#[derive(Clone, Debug, Default)]
pub struct Restore {
    /// The vector of the first section.
    start: Option<BTreeMap<ReplicaId, u64>>,
}

/// Reason why a section was not merged. Earlier sections stay in the replica. Stop merging.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestoreError {
    /// The bytes are no section. Fault: the file.
    Malformed,
    /// It has timestamps that are ahead of the local clock (rule c). Fault: the clock, now or when it was saved.
    FutureTimestamp,
}

impl Node {
    /// Starts to save the replica. Returns `None` while the node is joining, because an earlier file may be more
    /// complete.
    #[must_use]
    pub fn start_save(&self) -> Option<Save> {
        self.repair.has_joined().then_some(Save {
            replica_id: self.ctx.replica_id,
            after: None,
            vector_sent: 0,
            is_complete: false,
        })
    }

    /// Returns the next section. It has the size of a repair reply, plus that of its last worker. Returns `None` if the
    /// node has taken a new replica ID: it may have discarded its replica, so the earlier sections must not be used.
    pub fn save_section(&self, save: &mut Save) -> Option<Vec<u8>> {
        if save.replica_id != self.ctx.replica_id {
            return None;
        }
        let (section, last) =
            (self.logs.replica).section(save.after.as_ref(), self.ctx.sizes.reply_bytes);
        let (vector, version) =
            (self.logs.vector).replica_ids_since(save.vector_sent, REPLICA_IDS_MAX);
        (save.is_complete, save.after, save.vector_sent) = (last.is_none(), last, version);
        let saved = SavedSection {
            chunks: ByteBuf::from(encode_chunks(&section.chunks)),
            reply: ByteBuf::from(encode_reply(&section.reply)),
            vector: ByteBuf::from(encode_replica_ids(vector)),
            targets: ByteBuf::from(encode_replica_ids(self.repair.own_targets())),
            is_last: save.is_complete,
        };
        Some(rmp_serde::to_vec(&saved).expect("bytes can be encoded"))
    }

    /// Merges the next section of a saved replica. Called before the first input. The changes are available from
    /// [`Self::poll_output`].
    ///
    /// # Errors
    /// [`RestoreError`].
    pub fn restore_section(
        &mut self,
        now: MonoTime,
        wall: WallMs,
        restore: &mut Restore,
        bytes: &[u8],
    ) -> Result<(), RestoreError> {
        let saved: SavedSection =
            rmp_serde::from_slice(bytes).map_err(|_| RestoreError::Malformed)?;
        let (Ok(chunks), Ok(reply), Some(vector), Some(targets)) = (
            decode_chunks(&saved.chunks),
            decode_reply(&saved.reply),
            decode_replica_ids(&saved.vector),
            decode_replica_ids(&saved.targets),
        ) else {
            return Err(RestoreError::Malformed);
        };
        let (ctx, logs) = (&mut self.ctx, &mut self.logs);
        (ctx.now, ctx.wall) = (now, wall);
        // The time for finding peers starts when the network is opened, which is after the last section (R7).
        self.repair.started_at = now;
        let newest = reply.newest();
        if newest.is_some_and(|timestamp| ctx.is_future(timestamp)) {
            return Err(RestoreError::FutureTimestamp);
        }
        let section = Section { chunks, reply };
        let merged = logs.replica.merge_section(&section);
        logs.emit_changes(ctx);
        merged.map_err(|_| RestoreError::Malformed)?;
        newest
            .into_iter()
            .for_each(|timestamp| logs.observe_timestamp(timestamp));
        self.workers.record_restored(section.reply.incarnations());
        let start = restore
            .start
            .get_or_insert_with(|| vector.iter().copied().collect());
        if mutant::is_active("restores-last-vector") {
            start.extend(vector.iter().copied());
        }
        self.repair
            .raise_targets(now, logs, vector.into_iter().chain(targets));
        if saved.is_last {
            for (replica_id, seq) in std::mem::take(start) {
                logs.jump(ctx, replica_id, seq);
            }
        }
        self.repair.meet_targets(now, logs);
        Ok(())
    }
}

#[cfg(test)]
mod tests;
