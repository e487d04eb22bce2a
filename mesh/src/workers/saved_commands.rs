//! [`SavedCommands`]: makes operators' commands outlive the coverage (I23).
//!
//! A *command* is a worker's labels, which hold its drain and the settings of an added worker, or its removal. Traffic
//! restores lost coverage, but nothing restores a command. The node therefore collects the commands of every state file
//! that it reads, and of a replica that it discards. Once it has joined the mesh, it publishes those that the replica
//! lacks, unless the replica has a later one.
//!
//! A restored command keeps its original time. It thus loses against a later command that a gateway reports only
//! afterwards, and gateways that restore different files reach the same result in any order.
//!
//! Saved incarnation counters are not restored. A mesh that has lost its state counts from 1 again, so a saved counter
//! could outrank the current one, and erase the worker's coverage.

use std::collections::BTreeMap;
use std::sync::Arc;

use covey_crdt::id::{BootId, Incarnation, WorkerId};
use covey_crdt::mutant;
use covey_crdt::op::{Op, WorkerUpdate};
use covey_crdt::replica::Replica;
use covey_crdt::timestamp::{Hlc, Timestamp};
use covey_crdt::worker::{DRAINED, WorkerMeta, WorkerRecord};

use crate::context::Context;
use crate::input::counted_restarts;
use crate::log::Logs;
use crate::mesh_event::DropReason;
use crate::workers::unlisted::last_use;
use crate::workers::{Workers, is_full, report_dropped};

/// The commands that have yet to be compared with a peer's state.
#[derive(Clone, Debug, Default)]
pub(crate) struct SavedCommands {
    /// The record with each worker's latest command.
    records: BTreeMap<WorkerId, WorkerRecord>,
    progress: Progress,
}

/// How far the commands are from being part of the replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Progress {
    /// Some commands have never been compared with the replica.
    Unpublished,
    /// A peer's update may have replaced a command.
    Doubtful,
    #[default]
    Published,
}

/// What has to be published to restore a command.
struct Restoration {
    incarnation: Incarnation,
    /// `None` for a removal.
    labels: Option<Vec<Arc<str>>>,
}

impl SavedCommands {
    /// Remembers the commands in `records`.
    pub(crate) fn add(&mut self, records: &[(WorkerId, WorkerRecord)]) {
        for (worker, record) in records {
            let known_at = self
                .records
                .get(worker)
                .and_then(WorkerRecord::commanded_at);
            if record.commanded_at() > known_at {
                self.records.insert(worker.clone(), record.clone());
            }
        }
        if !self.records.is_empty() {
            self.progress = Progress::Unpublished;
        }
    }

    /// Remembers the commands in a replica that is about to be discarded.
    pub(crate) fn add_replica(&mut self, replica: &Replica) {
        self.add(replica.commands_section().reply.records());
    }

    /// Moves the commands by `step_ms`, as mesh time just did. They then replace only commands that are really older,
    /// and their deadlines stay as far away.
    pub(crate) fn shift_times(&mut self, step_ms: i64) {
        for record in self.records.values_mut() {
            if let Some(meta) = &mut record.meta {
                meta.shift_times(step_ms);
            }
            if let Some(removed_at) = &mut record.removed_at {
                removed_at.hlc = removed_at.hlc.shifted(step_ms);
            }
        }
    }

    /// Asks for another comparison with the replica. Peers that start at the same time can publish incarnations that
    /// replace a restored command.
    pub(crate) fn recheck(&mut self) {
        if self.progress == Progress::Published {
            self.progress = Progress::Doubtful;
        }
    }

    /// Returns whether a save of the replica would lose commands.
    pub(crate) fn has_unpublished(&self) -> bool {
        self.progress == Progress::Unpublished
    }

    /// Publishes the commands that the replica lacks. Forgets them all if the node `has_copied_peer`, because they are
    /// then part of the mesh's state.
    pub(crate) fn restore(
        &mut self,
        ctx: &mut Context,
        logs: &mut Logs,
        workers: &mut Workers,
        has_copied_peer: bool,
    ) {
        if self.progress == Progress::Published && !has_copied_peer {
            return;
        }
        if mutant::is_active("commands-not-restored") {
            self.records.clear();
        }

        for (worker, saved) in &self.records {
            if !logs.can_publish(ctx) {
                return;
            }

            // Probes may have overruled a saved boot ID since the first comparison.
            let knows_later_engine =
                self.has_unpublished() && knows_later_engine(&logs.replica, workers, worker, saved);
            restore_command(ctx, logs, workers, worker, saved, knows_later_engine);
        }

        self.progress = Progress::Published;
        if has_copied_peer {
            self.records.clear();
        }
    }
}

/// Returns whether a `saved` record has a later engine process than the replica, which must then have come from an
/// older file. Boot IDs have no order, so this needs evidence. If it is wrong anyway, the worker has no coverage to lose,
/// and the next probe corrects the boot ID.
fn knows_later_engine(
    replica: &Replica,
    workers: &Workers,
    worker: &WorkerId,
    saved: &WorkerRecord,
) -> bool {
    let Some(current) = replica.record(worker).map(|record| &record.incarnation) else {
        return false;
    };
    let is_counted = counted_restarts(current.boot_id.as_str()).is_some();
    if is_counted || current.boot_id == saved.incarnation.boot_id {
        return false;
    }

    let is_in_use =
        replica.feed(worker).is_some() || last_use(replica, worker) > saved.commanded_at();
    let is_unconfirmed = workers.restored.get(worker) == Some(current);
    !is_in_use && (is_unconfirmed || saved.incarnation.counter > current.counter)
}

/// Publishes the command in a `saved` record, if the replica needs it.
fn restore_command(
    ctx: &mut Context,
    logs: &mut Logs,
    workers: &mut Workers,
    worker: &WorkerId,
    saved: &WorkerRecord,
    knows_later_engine: bool,
) {
    let Some(Timestamp { hlc: given_at, .. }) = saved.commanded_at() else {
        return;
    };
    let current = logs.replica.record(worker);

    let restoration = match (current, &saved.meta) {
        // The worker may have been removed so long ago that its tombstone is gone.
        (None, _) if logs.replica.tombstone_watermark().hlc >= given_at => None,
        (_, Some(meta)) if !saved.incarnation.is_removed() => restore_labels(
            current,
            &saved.incarnation.boot_id,
            meta,
            knows_later_engine,
        ),
        _ => restore_removal(current, given_at),
    };
    let Some(Restoration {
        incarnation,
        labels,
    }) = restoration
    else {
        return;
    };

    if current.is_none() && labels.is_some() && is_full(logs) {
        return report_dropped(ctx, DropReason::Limit);
    }
    if current.is_none_or(|current| current.incarnation != incarnation) {
        workers.record_restored([(worker, &incarnation)].into_iter());
    }

    let mut timestamp = logs.next_timestamp(ctx);
    timestamp.hlc = timestamp.hlc.min(given_at);
    let update = WorkerUpdate {
        worker: worker.clone(),
        incarnation,
        // The next probe supplies the capacity.
        capacity_tokens: None,
        meta: labels.map(|labels| WorkerMeta { timestamp, labels }),
        timestamp,
    };
    logs.publish(ctx, &Op::Worker(update));
}

/// Decides how to restore labels that were set while the engine had `boot_id`.
fn restore_labels(
    current: Option<&WorkerRecord>,
    boot_id: &BootId,
    saved: &WorkerMeta,
    knows_later_engine: bool,
) -> Option<Restoration> {
    let revival = |previous: &Incarnation| Restoration {
        incarnation: previous.next(boot_id.clone()),
        labels: Some(saved.labels.clone()),
    };
    let Some(current) = current else {
        return Some(revival(&Incarnation::unknown()));
    };

    let latest_command = current.commanded_at().max(current.removed_at);
    if latest_command.is_some_and(|latest| latest.hlc >= saved.timestamp.hlc) {
        return None;
    }
    let is_outdated = current.incarnation.is_removed() || knows_later_engine;
    if is_outdated {
        return (!saved.labels.is_empty()).then(|| revival(&current.incarnation));
    }

    let mut labels = saved.labels.clone();
    if has_restarted(boot_id, &current.incarnation.boot_id) {
        labels.retain(|label| !is_drain(label));
        if labels.is_empty() {
            return None;
        }

        // A drain in the replica is meant for the new engine.
        let current_labels = current.meta.iter().flat_map(|meta| &meta.labels);
        labels.extend(current_labels.filter(|label| is_drain(label)).cloned());
    }
    Some(Restoration {
        incarnation: current.incarnation.clone(),
        labels: Some(labels),
    })
}

/// Decides how to restore a removal. It undoes only an earlier addition. Any other worker in the replica comes from a
/// gateway's configuration or discovery, which a removal does not override.
fn restore_removal(current: Option<&WorkerRecord>, removed_at: Hlc) -> Option<Restoration> {
    let previous = match current {
        // The lowest incarnation erases nothing, but tells other gateways that their saved addition is outdated.
        None => Incarnation::unknown(),
        Some(current) => {
            let meta = current.meta.as_ref()?;
            let was_added = meta.labels.iter().any(|label| !is_drain(label));
            if meta.timestamp.hlc >= removed_at || !was_added {
                return None;
            }
            current.incarnation.clone()
        }
    };

    Some(Restoration {
        incarnation: previous.next(BootId::removed()),
        labels: None,
    })
}

/// Returns whether a label is a drain, which ends with its engine. All other labels, such as the settings of an added
/// worker, outlast a restart.
fn is_drain(label: &str) -> bool {
    label.split('=').next() == Some(DRAINED)
}

/// Returns whether the engine has restarted since it had the `saved` boot ID. If the boot IDs are restart counts, a
/// lower count only means that the mesh has started counting again (P8).
fn has_restarted(saved: &BootId, current: &BootId) -> bool {
    match [saved, current].map(|boot_id| counted_restarts(boot_id.as_str())) {
        [Some(saved_count), Some(current_count)] => current_count > saved_count,
        _ => saved != current,
    }
}
