//! Publishes a [salvaged](super::salvage) command again, unless the replica has a later one (I23).
//!
//! A *command* is a worker's labels, which hold its drain and the settings of an added worker, or its removal. A restored
//! command keeps its original time. It thus loses against a later command that a gateway reports only afterwards, and
//! gateways that restore different commands reach the same result in any order.
//!
//! A command's incarnation counter is not restored. A mesh that has lost its state counts from 1 again, so that counter
//! could outrank the current one, and erase the worker's coverage.

use std::sync::Arc;

use covey_crdt::id::{BootId, Incarnation, WorkerId};
use covey_crdt::op::{Op, WorkerUpdate};
use covey_crdt::timestamp::{Hlc, Timestamp};
use covey_crdt::worker::{DRAINED, WorkerMeta, WorkerRecord, is_maintenance};

use crate::context::Context;
use crate::log::Logs;
use crate::mesh_event::DropReason;
use crate::workers::{is_full, report_dropped};

/// What has to be published to restore a command.
struct Restoration {
    incarnation: Incarnation,
    /// `None` for a removal.
    labels: Option<Vec<Arc<str>>>,
    given_at: Hlc,
}

/// Publishes the command in a `saved` record, if the replica needs it. Returns the incarnation that this has started, if any.
/// A drain is only restored if the replica `has_same_engine`.
pub(super) fn restore_command(
    ctx: &mut Context,
    logs: &mut Logs,
    worker: &WorkerId,
    saved: &WorkerRecord,
    has_same_engine: bool,
) -> Option<Incarnation> {
    let Timestamp { hlc: given_at, .. } = saved.commanded_at()?;
    let current = logs.replica.record(worker);

    // The worker may have been removed so long ago that its tombstone is gone. No removal ends a maintenance state (I25).
    let may_be_forgotten = logs.replica.tombstone_watermark().hlc >= given_at;
    if current.is_none() && may_be_forgotten && !is_maintenance(worker) {
        return None;
    }

    let Restoration {
        incarnation,
        labels,
        given_at,
    } = match &saved.meta {
        Some(meta) if !saved.incarnation.is_removed() => {
            // Removing a maintenance record is no command. A gateway of release 0.1.0 does so if its replica is crowded.
            let current = current.map(|record| WorkerRecord {
                removed_at: record.removed_at.filter(|_| !is_maintenance(worker)),
                ..record.clone()
            });
            restore_labels(
                current.as_ref(),
                &saved.incarnation.boot_id,
                meta,
                has_same_engine,
            )?
        }
        _ if is_maintenance(worker) => return None,
        _ => restore_removal(current, given_at)?,
    };

    if current.is_none() && labels.is_some() && !is_maintenance(worker) && is_full(logs) {
        report_dropped(ctx, DropReason::Limit);
        return None;
    }
    let is_new = current.is_none_or(|current| current.incarnation != incarnation);

    let mut timestamp = logs.next_timestamp(ctx);
    timestamp.hlc = timestamp.hlc.min(given_at);
    let update = WorkerUpdate {
        worker: worker.clone(),
        incarnation: incarnation.clone(),
        // The next probe supplies the capacity.
        capacity_tokens: None,
        meta: labels.map(|labels| WorkerMeta { timestamp, labels }),
        timestamp,
    };
    logs.publish(ctx, &Op::Worker(update));
    is_new.then_some(incarnation)
}

/// Decides how to restore labels that were set while the engine had `boot_id`.
fn restore_labels(
    current: Option<&WorkerRecord>,
    boot_id: &BootId,
    saved: &WorkerMeta,
    has_same_engine: bool,
) -> Option<Restoration> {
    let mut restoration = Restoration {
        incarnation: Incarnation::unknown().next(boot_id.clone()),
        labels: Some(saved.labels.clone()),
        given_at: saved.timestamp.hlc,
    };
    let Some(current) = current else {
        return Some(restoration);
    };
    restoration.incarnation = current.incarnation.clone();

    if current.incarnation.is_removed() {
        if saved.labels.is_empty() {
            return None;
        }
        restoration.incarnation = current.incarnation.next(boot_id.clone());
    } else if !has_same_engine {
        let mut labels = saved.labels.clone();
        labels.retain(|label| !is_drain(label));
        if labels.is_empty() {
            return None;
        }

        // If the restart turns out to be old news, the whole command has to win against this part of it.
        if labels.len() < saved.labels.len() {
            restoration.given_at = restoration.given_at.shifted(-1);
        }

        // A drain in the replica is meant for the new engine.
        let current_labels = current.meta.iter().flat_map(|meta| &meta.labels);
        labels.extend(current_labels.filter(|label| is_drain(label)).cloned());
        restoration.labels = Some(labels);
    }

    let latest_command = current.commanded_at().max(current.removed_at);
    let is_latest = latest_command.is_none_or(|latest| latest.hlc < restoration.given_at);
    is_latest.then_some(restoration)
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
        given_at: removed_at,
    })
}

/// Returns whether a label is a drain, which ends with its engine. All other labels, such as the settings of an added
/// worker, outlast a restart.
fn is_drain(label: &str) -> bool {
    label.split('=').next() == Some(DRAINED)
}
