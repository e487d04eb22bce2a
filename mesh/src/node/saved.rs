//! Warm restarts: saving the replica so that the gateway's next process can restore it.
//!
//! Restoring works like an anti-entropy repair session in which the previous process supplies the state. The node saves
//! its replica in *sections* of a few workers each, and keeps applying ops in between, so later sections can reflect
//! more ops than earlier ones.
//!
//! Only the first section's version vector is certain to be covered by every section, so the new process adopts that
//! one. Later positions become *targets*: the replica is *dirty* until its vector reaches them (P4). A clean replica's
//! vector therefore still describes its state exactly (I1), and gateways that saved at different times reconcile as
//! they would after a partition.
//!
//! Operators' commands do not depend on all that. They are [restored](crate::workers::salvage) even if the coverage was
//! hashed with another key.
//!
//! The new process continues the saved mesh time, advanced by the time that has passed on the wall clock.
//!
//! KV event feeds are not saved. They may be far out of date after a restart, so subscribers read them from the engines
//! again.

mod format_1;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use covey_crdt::codec::{decode_chunks, decode_reply, encode_chunks, encode_reply};
use covey_crdt::id::{ReplicaId, WorkerId};
use covey_crdt::mutant;
use covey_crdt::repair::{DiffReply, Section};
use covey_crdt::timestamp::{MeshMs, WallMs};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

pub use self::format_1::convert_format_1;
use crate::limits::{REPLICA_AHEAD_MAX, REPLICA_IDS_MAX};
use crate::log::Logs;
use crate::node::Node;
use crate::output::Output;
use crate::time::{MonoTime, millis};
use crate::version_vector::{decode_positions, encode_positions};

/// The on-disk form of a section. A golden file pins the layout.
#[derive(Serialize, Deserialize)]
struct SavedSection {
    /// The block hashes that `reply` refers to.
    chunks: ByteBuf,
    /// The workers' state, encoded as a repair reply.
    reply: ByteBuf,
    /// The whole version vector in the first section, and only its changes in later ones.
    vector: ByteBuf,
    /// The targets that the saving replica had not reached itself (P5).
    targets: ByteBuf,
    is_last: bool,
    /// When the section was saved, in mesh time and on the wall clock.
    time_ms: u64,
    wall_ms: u64,
}

impl SavedSection {
    fn encode(&self) -> Vec<u8> {
        rmp_serde::to_vec(self).expect("encoding byte buffers should not fail")
    }

    fn decode(bytes: &[u8]) -> Result<Self, MalformedSection> {
        rmp_serde::from_slice(bytes).map_err(|_| MalformedSection)
    }
}

/// The mesh times that matter about the state files that a node started from.
#[derive(Clone, Copy, Debug)]
pub(super) struct SavedTimes {
    /// When the latest file was saved.
    pub(super) saved_at: MeshMs,
    /// When the saved coverage expires, or `None` if there is none or its age is unknown.
    expires_at: Option<MeshMs>,
}

impl SavedTimes {
    /// Returns the mesh times at which the saved coverage would be neither discarded (R8) nor expired.
    pub(super) fn usable_times(self, logs: &Logs) -> Option<RangeInclusive<u64>> {
        let earliest_ms = logs.clock().ms().saturating_sub(millis(REPLICA_AHEAD_MAX));
        Some(earliest_ms..=self.expires_at?.0)
    }
}

/// Tracks a save in progress.
#[derive(Clone, Debug)]
pub struct Save {
    replica_id: ReplicaId,
    /// The last worker in the previous section.
    last_worker: Option<WorkerId>,
    /// The last change to the version vector that was saved.
    vector_version: u64,
    is_complete: bool,
}

impl Save {
    /// Returns whether the last section has been produced.
    #[must_use]
    pub const fn is_complete(&self) -> bool {
        self.is_complete
    }
}

/// Tracks the restoring of one file.
#[derive(Clone, Debug, Default)]
pub struct Restore {
    /// The first section's version vector.
    first_vector: Option<BTreeMap<ReplicaId, u64>>,
}

/// The bytes are not a valid section, so the file is damaged. The caller should stop restoring. Earlier sections stay in
/// the replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MalformedSection;

impl Node {
    /// Starts saving the replica. Returns `None` until the node has joined and published its saved commands, because
    /// an existing file may be more complete.
    #[must_use]
    pub fn start_save(&self) -> Option<Save> {
        let is_complete = self.repair.has_joined() && !self.salvage.has_unpublished();
        is_complete.then_some(Save {
            replica_id: self.ctx.replica_id,
            last_worker: None,
            vector_version: 0,
            is_complete: false,
        })
    }

    /// Encodes the next section, which exceeds the size of a repair reply by at most one worker.
    ///
    /// Returns `None` if the replica ID changed during the save. The node may have discarded its replica, so the caller
    /// must discard the earlier sections too.
    pub fn save_section(&self, save: &mut Save) -> Option<Vec<u8>> {
        if save.replica_id != self.ctx.replica_id {
            return None;
        }

        let logs = &self.logs;
        let (section, resume_after) = Section::build(
            &logs.replica,
            save.last_worker.as_ref(),
            self.ctx.sizes.reply_bytes,
        );
        let (vector_changes, vector_version) = logs
            .vector
            .replica_ids_since(save.vector_version, REPLICA_IDS_MAX);

        save.is_complete = resume_after.is_none();
        save.last_worker = resume_after;
        save.vector_version = vector_version;

        let saved = SavedSection {
            vector: ByteBuf::from(encode_positions(vector_changes)),
            targets: ByteBuf::from(encode_positions(self.repair.unmet_targets())),
            is_last: save.is_complete,
            ..self.saved_section(&section)
        };
        Some(saved.encode())
    }

    /// Encodes a single section with the operators' commands and no coverage, for [`Self::restore_commands`].
    #[must_use]
    pub fn save_commands(&self) -> Vec<u8> {
        let section = Section::of_commands(&self.logs.replica);
        self.saved_section(&section).encode()
    }

    /// Dates a section, and marks it as a last one that counts no ops.
    fn saved_section(&self, section: &Section) -> SavedSection {
        SavedSection {
            chunks: ByteBuf::from(encode_chunks(&section.chunks)),
            reply: ByteBuf::from(encode_reply(&section.reply)),
            vector: ByteBuf::new(),
            targets: ByteBuf::new(),
            is_last: true,
            time_ms: self.ctx.time.0.max(self.logs.clock().ms()),
            wall_ms: self.ctx.wall.0,
        }
    }

    /// Takes only the operators' commands from any saved section. Must be called before the node's first input. The
    /// node publishes the commands as soon as it has joined the mesh.
    ///
    /// # Errors
    ///
    /// Returns [`MalformedSection`] if the section cannot be decoded.
    pub fn restore_commands(
        &mut self,
        now: MonoTime,
        wall: WallMs,
        bytes: &[u8],
    ) -> Result<(), MalformedSection> {
        let saved = SavedSection::decode(bytes)?;
        let reply = decode_reply(&saved.reply).map_err(|_| MalformedSection)?;
        self.resume(now, wall, &saved, &reply);
        Ok(())
    }

    /// Merges the next section of a saved replica. All sections must be restored before the node's first input. The
    /// resulting changes are available from [`Self::poll_output`].
    ///
    /// # Errors
    ///
    /// Returns [`MalformedSection`] if the section cannot be decoded.
    pub fn restore_section(
        &mut self,
        now: MonoTime,
        wall: WallMs,
        restore: &mut Restore,
        bytes: &[u8],
    ) -> Result<(), MalformedSection> {
        let saved = SavedSection::decode(bytes)?;
        let section = Section {
            chunks: decode_chunks(&saved.chunks).map_err(|_| MalformedSection)?,
            reply: decode_reply(&saved.reply).map_err(|_| MalformedSection)?,
        };
        let vector = decode_positions(&saved.vector).ok_or(MalformedSection)?;
        let targets = decode_positions(&saved.targets).ok_or(MalformedSection)?;

        self.resume(now, wall, &saved, &section.reply);
        self.merge_section(&section)?;
        // If the wall clock has gone backwards, the peers know better how long ago the file was saved.
        if let Some(times) = &mut self.saved
            && wall.0 >= saved.wall_ms
            && self.logs.replica.has_placed_prompts()
        {
            times.expires_at = Some(MeshMs(
                times
                    .saved_at
                    .0
                    .saturating_add(millis(self.config.placement_ttl)),
            ));
        }

        // Every saved position becomes a target, but only the first section's vector is safe to adopt.
        let first_vector = restore
            .first_vector
            .get_or_insert_with(|| vector.iter().copied().collect());
        if mutant::is_active("restores-last-vector") {
            first_vector.extend(vector.iter().copied());
        }
        self.repair
            .raise_targets(now, &self.logs, vector.into_iter().chain(targets));

        if saved.is_last {
            for (replica_id, seq) in std::mem::take(first_vector) {
                self.logs.fast_forward(&mut self.ctx, replica_id, seq);
            }
        }
        self.repair.clear_reached_targets(now, &self.logs);
        Ok(())
    }

    /// Continues a section's mesh time and hybrid logical clock, and remembers its commands.
    fn resume(&mut self, now: MonoTime, wall: WallMs, saved: &SavedSection, reply: &DiffReply) {
        // A wall clock that went backwards counts as no time having passed.
        let downtime_ms = wall.0.saturating_sub(saved.wall_ms);
        let time = MeshMs(saved.time_ms.saturating_add(downtime_ms));

        // Of several files or sections, the latest counts, so that no saved timestamp is in the future.
        if self.saved.is_none() || time > self.clock.time(now) {
            self.clock.resume_at(now, time);
        }
        let times = self.saved.get_or_insert(SavedTimes {
            saved_at: MeshMs(0),
            expires_at: None,
        });
        times.saved_at = times.saved_at.max(MeshMs(saved.time_ms));

        self.set_time(now, wall);
        self.ctx.output(Output::Time(self.ctx.time));

        // The network only opens after the last section, so restoring must not use up the time allowed for finding
        // peers (R7).
        self.repair.started_at = now;

        if let Some(timestamp) = reply.newest() {
            self.logs.observe_timestamp(timestamp);
        }
        self.salvage.add_saved(reply.records());
    }

    /// Merges a section's state into the replica.
    fn merge_section(&mut self, section: &Section) -> Result<(), MalformedSection> {
        // Even a failed merge may have changed the replica, so notify the host before checking the result.
        let result = section.merge_into(&mut self.logs.replica);
        self.logs.emit_changes(&mut self.ctx);
        result.map_err(|_| MalformedSection)?;

        // Another file may have had a higher incarnation.
        let replica = &self.logs.replica;
        let workers = section.reply.records().iter();
        self.workers.record_restored(
            workers.filter_map(|(worker, _)| Some((worker, &replica.record(worker)?.incarnation))),
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests;
