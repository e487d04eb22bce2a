//! [`Salvage`]: makes operators' commands and stored responses outlive the coverage (I23, I24).
//!
//! Traffic restores lost coverage, but nothing restores these [`Essentials`]. The node collects them from state files,
//! from incarnations that lose a merge, and from its replica when mesh time steps. It then publishes whatever the replica
//! lacks. Drains and stored responses end with their engine, so they return only for the same engine process.
//!
//! The incarnation that wins a merge may itself be outdated, which the next probe shows. The node therefore keeps
//! comparing for [`SALVAGE_TTL`].

use std::collections::BTreeMap;

use covey_crdt::id::{BootId, WorkerId};
use covey_crdt::mutant;
use covey_crdt::replica::Replica;
use covey_crdt::timestamp::MeshMs;
use covey_crdt::worker::{Essentials, WorkerRecord};

use super::commands::restore_command;
use super::{NewPlacement, Workers, active_record, publish_placement};
use crate::context::Context;
use crate::input::counted_restarts;
use crate::limits::{SALVAGE_TTL, SALVAGED_RESPONSES_MAX};
use crate::log::Logs;
use crate::time::MonoTime;

/// The essentials that the replica may lack, by engine process.
#[derive(Clone, Debug, Default)]
pub(crate) struct Salvage {
    entries: BTreeMap<(WorkerId, BootId), Entry>,
    /// Whether to compare the entries with the replica at the end of this turn.
    pub(crate) is_due: bool,
}

#[derive(Clone, Debug)]
struct Entry {
    essentials: Essentials,
    /// `None` until the entry has been compared with the replica.
    expires_at: Option<MonoTime>,
}

impl Salvage {
    fn add(&mut self, essentials: Essentials) {
        if essentials.is_empty() {
            return;
        }

        let Essentials { worker, record, .. } = &essentials;
        let key = (worker.clone(), record.incarnation.boot_id.clone());
        let entry = self.entries.entry(key).or_insert_with(|| Entry {
            essentials: Essentials::without_responses(worker, record),
            expires_at: None,
        });
        entry.essentials.absorb(essentials);
        entry.expires_at = None;
        self.is_due = true;
    }

    /// Remembers the commands in a state file's `records`.
    pub(crate) fn add_saved(&mut self, records: &[(WorkerId, WorkerRecord)]) {
        for (worker, record) in records {
            self.add(Essentials::without_responses(worker, record));
        }
    }

    /// Remembers what has lost against a higher incarnation in this turn.
    pub(crate) fn add_superseded(&mut self, replica: &mut Replica) {
        let Some(superseded) = replica.take_superseded() else {
            return;
        };

        self.is_due = true;
        if !mutant::is_active("superseded-state-dropped") {
            for essentials in superseded {
                self.add(essentials);
            }
        }
    }

    /// Remembers a replica's essentials after mesh time has stepped, and corrects the timestamps after `wrong_after`.
    /// Commands then replace only those that are really older.
    pub(crate) fn add_stepped(
        &mut self,
        replica: &Replica,
        step_ms: i64,
        wrong_after: Option<MeshMs>,
        now: MeshMs,
    ) {
        // Shifted, a command that has ended could seem later than whatever ended it.
        for entry in self.entries.values_mut() {
            if entry.expires_at.is_some() {
                let record = &mut entry.essentials.record;
                *record = WorkerRecord::new(record.incarnation.clone());
            }
        }

        for essentials in replica.essentials() {
            self.add(essentials);
        }
        for entry in self.entries.values_mut() {
            entry.essentials.shift_times(step_ms, wrong_after, now);
        }
    }

    /// Returns whether a save of the replica could lose commands.
    pub(crate) fn has_unpublished(&self) -> bool {
        let mut entries = self.entries.values();
        entries.any(|entry| entry.expires_at.is_none())
    }

    /// Publishes what the replica lacks, if a comparison is due. `saved_at` is when the node's state files were saved.
    pub(crate) fn restore(
        &mut self,
        ctx: &mut Context,
        logs: &mut Logs,
        workers: &mut Workers,
        saved_at: Option<MeshMs>,
    ) {
        if !std::mem::take(&mut self.is_due) {
            return;
        }
        if mutant::is_active("commands-not-restored") {
            self.entries.clear();
        }

        let mut budget = SALVAGED_RESPONSES_MAX;
        self.entries.retain(|(worker, _), entry| {
            if !logs.can_publish(ctx) {
                return true;
            }
            let expires_at = *entry.expires_at.get_or_insert(ctx.now + SALVAGE_TTL);
            let record = &entry.essentials.record;

            let has_same_boot_id = has_same_boot_id(logs, worker, record);
            let is_same =
                has_same_boot_id || predates_command(logs, workers, saved_at, worker, record);
            if let Some(incarnation) = restore_command(ctx, logs, worker, record, is_same) {
                workers.record_restored([(worker, &incarnation)].into_iter());
            }

            // Restart counts prove nothing unless the restart was announced, and a response that is gone only gets a 404.
            let may_be_same = is_counted(record) && !entry.essentials.was_replaced_later;
            let is_unfinished = (has_same_boot_id || may_be_same)
                && restore_responses(ctx, logs, &mut entry.essentials, &mut budget);

            is_unfinished || ctx.now < expires_at
        });
    }
}

/// Returns whether a record's engine has no start time, so that gateways count its restarts (P8).
fn is_counted(record: &WorkerRecord) -> bool {
    counted_restarts(record.incarnation.boot_id.as_str()).is_some()
}

/// Returns whether the replica has the boot ID of a `salvaged` record. A lower restart count only means that the mesh has
/// started counting again.
fn has_same_boot_id(logs: &Logs, worker: &WorkerId, salvaged: &WorkerRecord) -> bool {
    active_record(logs, worker).is_some_and(|current| {
        let boot_ids = [salvaged, current].map(|record| record.incarnation.boot_id.as_str());
        match boot_ids.map(counted_restarts) {
            [Some(salvaged_count), Some(current_count)] => current_count <= salvaged_count,
            _ => boot_ids[0] == boot_ids[1],
        }
    })
}

/// Returns whether the replica's incarnation already existed when the `salvaged` command was given, so that it is no
/// restart which could have ended a drain.
fn predates_command(
    logs: &Logs,
    workers: &Workers,
    saved_at: Option<MeshMs>,
    worker: &WorkerId,
    salvaged: &WorkerRecord,
) -> bool {
    let (Some(current), Some(given_at)) = (active_record(logs, worker), salvaged.commanded_at())
    else {
        return false;
    };
    if workers.restored.get(worker) == Some(&current.incarnation)
        && saved_at.is_some_and(|at| at.0 < given_at.hlc.ms())
    {
        return true;
    }

    // Placements can have come from a slow clock, so they only count where no probe can settle the question.
    is_counted(current)
        && logs
            .replica
            .first_use(worker)
            .is_some_and(|used_at| used_at < given_at)
}

/// Publishes up to `budget` stored responses that the replica lacks. Returns whether any are left.
fn restore_responses(
    ctx: &mut Context,
    logs: &mut Logs,
    salvaged: &mut Essentials,
    budget: &mut usize,
) -> bool {
    while *budget > 0
        && !salvaged.responses.is_empty()
        && let Some(current) = active_record(logs, &salvaged.worker)
    {
        let incarnation = current.incarnation.clone();
        *budget -= 1;

        // Every gateway on the losing side has these responses. In random orders, they rarely publish the same one.
        let index = ctx.random() % salvaged.responses.len() as u64;
        let response = salvaged.responses.swap_remove(index as usize);
        if logs.replica.lacks(&salvaged.worker, &response) {
            let placement = NewPlacement {
                worker: salvaged.worker.clone(),
                keyspace: response.keyspace,
                incarnation,
                prompt_blocks: 0,
                backdated_to: Some(response.stored_at),
            };
            publish_placement(ctx, logs, placement, &response.chain);
        }
    }
    !salvaged.responses.is_empty() && active_record(logs, &salvaged.worker).is_some()
}
