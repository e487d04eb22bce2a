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
use covey_crdt::timestamp::{Hlc, MeshMs};
use covey_crdt::worker::{Essentials, WorkerRecord};

use super::commands::{Engine, knows_later_engine, restore_command};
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
    is_from_file: bool,
    /// When the newest response was stored.
    last_stored_at: Option<Hlc>,
    /// `None` until the entry has been compared with the replica.
    expires_at: Option<MonoTime>,
}

impl Salvage {
    fn add(&mut self, essentials: Essentials, is_from_file: bool) {
        if essentials.is_empty() {
            return;
        }

        let Essentials { worker, record, .. } = &essentials;
        let key = (worker.clone(), record.incarnation.boot_id.clone());
        let entry = self.entries.entry(key).or_insert_with(|| Entry {
            essentials: Essentials::without_responses(worker, record),
            is_from_file,
            last_stored_at: None,
            expires_at: None,
        });
        let stored_at = essentials
            .responses
            .last()
            .map(|response| response.stored_at);
        entry.last_stored_at = entry.last_stored_at.max(stored_at);
        entry.essentials.absorb(essentials);
        entry.expires_at = None;
        self.is_due = true;
    }

    /// Remembers the commands in a state file's `records`.
    pub(crate) fn add_saved(&mut self, records: &[(WorkerId, WorkerRecord)]) {
        for (worker, record) in records {
            self.add(Essentials::without_responses(worker, record), true);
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
                self.add(essentials, false);
            }
        }
    }

    /// Remembers a replica's essentials after mesh time has stepped, and corrects the timestamps after `wrong_after`.
    /// Commands then replace only those that are really older.
    pub(crate) fn add_stepped(&mut self, replica: &Replica, step_ms: i64, wrong_after: MeshMs) {
        // Shifted, a command that has ended could seem later than whatever ended it.
        for entry in self.entries.values_mut() {
            if entry.expires_at.is_some() {
                let record = &mut entry.essentials.record;
                *record = WorkerRecord::new(record.incarnation.clone());
            }
        }

        for essentials in replica.essentials() {
            self.add(essentials, false);
        }
        for entry in self.entries.values_mut() {
            let after = Hlc::new(wrong_after.0, u16::MAX);
            entry.essentials.shift_times(step_ms, after);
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

            // Probes may overrule a saved boot ID after the first comparison.
            let is_from_file = std::mem::take(&mut entry.is_from_file);
            let given_at = record.commanded_at().map(|timestamp| timestamp.hlc);
            let engine =
                if is_from_file && knows_later_engine(&logs.replica, workers, worker, record) {
                    Engine::Outdated
                } else {
                    compare_engines(logs, workers, saved_at, &entry.essentials, given_at)
                };
            if let Some(incarnation) = restore_command(ctx, logs, worker, record, engine)
                && is_from_file
            {
                workers.record_restored([(worker, &incarnation)].into_iter());
            }

            // Responses wait for a real boot ID. Under an outdated one, they would be lost again at the next probe.
            let stored_at =
                counted_restarts(record.incarnation.boot_id.as_str()).and(entry.last_stored_at);
            let engine = compare_engines(logs, workers, saved_at, &entry.essentials, stored_at);
            let is_unfinished = engine == Engine::Same
                && restore_responses(ctx, logs, &mut entry.essentials, &mut budget);

            is_unfinished || ctx.now < expires_at
        });
    }
}

/// Decides whether the replica's incarnation has the engine process that `salvaged` describes at the time `known_at`.
///
/// Another boot ID means a restart, unless that incarnation already existed at this time. This is the only evidence for
/// engines without a start time, whose restarts each side may have counted differently.
fn compare_engines(
    logs: &Logs,
    workers: &Workers,
    saved_at: Option<MeshMs>,
    salvaged: &Essentials,
    known_at: Option<Hlc>,
) -> Engine {
    let Some(current) = active_record(logs, &salvaged.worker) else {
        return Engine::Restarted;
    };

    // A lower restart count only means that the mesh has started counting again (P8).
    let boot_ids = [&salvaged.record, current].map(|record| record.incarnation.boot_id.as_str());
    let has_same_boot_id = match boot_ids.map(counted_restarts) {
        [Some(salvaged_count), Some(current_count)] => current_count <= salvaged_count,
        _ => boot_ids[0] == boot_ids[1],
    };

    let existed_before = |known_at: Hlc| {
        let is_saved = workers.restored.get(&salvaged.worker) == Some(&current.incarnation);
        let was_saved_before = is_saved && saved_at.is_some_and(|at| at.0 < known_at.ms());
        let first_use = logs.replica.first_use(&salvaged.worker);
        was_saved_before || first_use.is_some_and(|used_at| used_at.hlc < known_at)
    };

    if has_same_boot_id || known_at.is_some_and(existed_before) {
        Engine::Same
    } else {
        Engine::Restarted
    }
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
    !salvaged.responses.is_empty()
}
