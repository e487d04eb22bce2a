//! Converts the local gateway's events about workers into replicated ops: placements, probe results, removals and
//! resets.
//!
//! A *placement* records that a worker cached a prompt, given as a *chain* of block hashes. Placements belong to an
//! *incarnation*, one lifetime of the worker's cache, which is identified by a counter and the engine's boot ID.
//! Starting a new incarnation discards everything known about the cache. A worker is removed by starting an incarnation
//! with a special boot ID, which acts as a tombstone.
//!
//! Every op needs a trustworthy timestamp. Events are therefore queued until the gateway has joined the mesh and
//! adopted its time (R7). This does not delay a request.
//!
//! Only the newest 4,096 tombstones are kept (R5), so an old op or replica can resurrect a removed worker. Replicas
//! with equal version vectors may then differ until the next repair session. Such a worker is then treated like any
//! other [unlisted](crate::workers::unlisted) one.

mod commands;
pub(crate) mod idle_placements;
pub(crate) mod salvage;
pub(crate) mod unlisted;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use covey_crdt::hash::BlockHash;
use covey_crdt::id::{BootId, Incarnation, WorkerId};
use covey_crdt::keyspace::Keyspace;
use covey_crdt::limits::{KEYSPACES_PER_WORKER_MAX, WORKERS_MAX};
use covey_crdt::mutant;
use covey_crdt::op::{Op, Placement, WorkerUpdate};
use covey_crdt::timestamp::Hlc;
use covey_crdt::worker::{WorkerMeta, WorkerRecord, is_maintenance};

use crate::context::Context;
use crate::feeds::raise_watermark;
use crate::input::{Local, counted_restarts};
use crate::limits::{FLAP_WINDOW, FLAPS_MAX, RECORDS_MAX, WAITING_MAX};
use crate::log::Logs;
use crate::mesh_event::{DropReason, MeshEvent};
use crate::time::MonoTime;

/// The state needed to convert local events into ops.
#[derive(Clone, Debug, Default)]
pub(crate) struct Workers {
    /// Events that are waiting for the gateway to join or to get a new replica ID.
    waiting: VecDeque<Local>,
    /// When each worker's boot ID recently changed, for flap detection.
    boot_id_changes: BTreeMap<WorkerId, VecDeque<MonoTime>>,
    /// Incarnations that were restored from disk or by a salvaged command, kept until the worker's first probe.
    restored: BTreeMap<WorkerId, Incarnation>,
    /// Whether the gateway has announced its shutdown and stopped publishing ops.
    pub(crate) has_left: bool,
}

impl Workers {
    /// Handles an event about a worker, or queues it if the gateway cannot publish ops yet.
    pub(crate) fn on_local(
        &mut self,
        ctx: &mut Context,
        logs: &mut Logs,
        event: Local,
        has_joined: bool,
    ) {
        let can_publish = has_joined && logs.can_publish(ctx);

        if can_publish || mutant::is_active("timestamps-before-joining") {
            self.handle(ctx, logs, event);
        } else if self.waiting.len() < WAITING_MAX {
            self.waiting.push_back(event);
        } else {
            report_dropped(ctx, DropReason::Limit);
        }
    }

    /// Remembers which incarnations were restored from a previous process's saved replica.
    pub(crate) fn record_restored<'a>(
        &mut self,
        incarnations: impl Iterator<Item = (&'a WorkerId, &'a Incarnation)>,
    ) {
        for (worker, incarnation) in incarnations {
            if !incarnation.is_removed() {
                self.restored.insert(worker.clone(), incarnation.clone());
            }
        }
    }

    pub(crate) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Handles the queued events. If the node needs a new replica ID partway through, the rest stay queued.
    pub(crate) fn handle_waiting(&mut self, ctx: &mut Context, logs: &mut Logs) {
        while logs.can_publish(ctx)
            && let Some(event) = self.waiting.pop_front()
        {
            self.handle(ctx, logs, event);
        }
    }

    /// Publishes the ops for an event, unless the gateway is shutting down.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "the other events do not affect worker records"
    )]
    fn handle(&mut self, ctx: &mut Context, logs: &mut Logs, event: Local) {
        if self.has_left {
            return;
        }

        match event {
            Local::Placement {
                worker,
                keyspace,
                incarnation,
                chain,
                prompt_blocks,
            } => {
                let placement = NewPlacement {
                    worker,
                    keyspace,
                    incarnation,
                    prompt_blocks,
                    backdated_to: None,
                };
                publish_placement(ctx, logs, placement, &chain);
            }
            Local::Probed {
                worker,
                started_at,
                boot_id,
                capacity_tokens,
            } => {
                self.on_probe(ctx, logs, worker, &started_at, boot_id, capacity_tokens);
            }
            Local::Removed { worker } => self.remove(ctx, logs, worker),
            Local::Reset { worker } => reset_placements(ctx, logs, &worker),
            Local::RaiseIncarnation { worker } => self.discard_coverage(ctx, logs, worker),
            Local::Labelled { worker, labels } => publish_labels(ctx, logs, worker, labels),
            _ => {}
        }
    }

    /// Handles a probe result. Starts a new incarnation if the worker is new or has restarted, and otherwise updates
    /// its cache capacity.
    fn on_probe(
        &mut self,
        ctx: &mut Context,
        logs: &mut Logs,
        worker: WorkerId,
        incarnation_at_start: &Incarnation,
        boot_id: BootId,
        capacity_tokens: Option<u64>,
    ) {
        let unknown = Incarnation::unknown();
        let record = logs.replica.record(&worker);
        let current = record.map_or(&unknown, |record| &record.incarnation);

        // If the incarnation changed during the probe, the result may come from the previous engine process (P8). An
        // incarnation restored from disk predates all our probes, so even the first probe can replace it.
        let is_restored = self.restored.remove(&worker).as_ref() == Some(current);
        let is_stale = current != incarnation_at_start && !is_restored;
        if is_stale && !mutant::is_active("late-probe-believed") {
            return report_dropped(ctx, DropReason::Incarnation);
        }

        // A lower restart count only means that the gateway had not heard of the latest restarts.
        if let Some(probed) = counted_restarts(boot_id.as_str())
            && Some(probed) < counted_restarts(current.boot_id.as_str())
        {
            return report_dropped(ctx, DropReason::Incarnation);
        }

        let is_new_worker = current.counter == 0;
        if is_new_worker || current.boot_id != boot_id {
            return self.raise_incarnation(ctx, logs, worker, boot_id, capacity_tokens, None);
        }

        // Within an incarnation, the capacity can only shrink.
        let known_capacity = record.and_then(|record| record.capacity_tokens);
        if let Some(probed_capacity) = capacity_tokens
            && known_capacity.is_none_or(|known| probed_capacity < known)
        {
            let incarnation = current.clone();
            publish_update(ctx, logs, worker, incarnation, capacity_tokens, None);
        }
    }

    /// Removes a worker, unless it is unknown or already removed.
    pub(crate) fn remove(&mut self, ctx: &mut Context, logs: &mut Logs, worker: WorkerId) {
        if active_record(logs, &worker).is_some() {
            self.raise_incarnation(ctx, logs, worker, BootId::removed(), None, None);
        }
    }

    /// Discards everything known about a running engine's cache, by starting a new incarnation with the same boot ID
    /// and labels (R11). The capacity is discarded too, so that the next probe can report a larger one.
    fn discard_coverage(&mut self, ctx: &mut Context, logs: &mut Logs, worker: WorkerId) {
        let Some(record) = active_record(logs, &worker).cloned() else {
            return report_dropped(ctx, DropReason::UnknownWorker);
        };

        let boot_id = record.incarnation.boot_id;
        let labels = record.meta.map(|meta| meta.labels);
        self.raise_incarnation(ctx, logs, worker, boot_id, None, labels);
    }

    /// Publishes a worker's next incarnation, unless there are too many workers or its boot ID is flapping.
    fn raise_incarnation(
        &mut self,
        ctx: &mut Context,
        logs: &mut Logs,
        worker: WorkerId,
        boot_id: BootId,
        capacity_tokens: Option<u64>,
        labels: Option<Vec<Arc<str>>>,
    ) {
        let current = logs
            .replica
            .record(&worker)
            .map(|record| record.incarnation.clone());

        if current.is_none() && is_full(logs) {
            return report_dropped(ctx, DropReason::Limit);
        }
        let changes_boot_id = current
            .as_ref()
            .is_some_and(|current| current.boot_id != boot_id);
        if changes_boot_id && !self.try_record_boot_id_change(ctx.now, &worker) {
            return ctx.record_event(MeshEvent::BootIdFlaps { worker });
        }

        let incarnation = current.unwrap_or_else(Incarnation::unknown).next(boot_id);
        publish_update(ctx, logs, worker, incarnation, capacity_tokens, labels);
    }

    /// Counts a boot ID change against a sliding-window rate limit. Returns `false` if the worker is over the limit.
    fn try_record_boot_id_change(&mut self, now: MonoTime, worker: &WorkerId) -> bool {
        let recent = self.boot_id_changes.entry(worker.clone()).or_default();
        recent.retain(|changed_at| now.since(*changed_at) < FLAP_WINDOW);
        if recent.len() >= FLAPS_MAX {
            return false;
        }

        recent.push_back(now);
        true
    }

    /// Frees the flap history of workers whose boot ID has not changed recently.
    pub(crate) fn trim(&mut self, now: MonoTime) {
        self.boot_id_changes.retain(|_, changes| {
            changes
                .back()
                .is_some_and(|latest| now.since(*latest) < FLAP_WINDOW)
        });
    }
}

/// Returns whether the replica takes no more workers. Gateways stop at half the hard limit. At the limit itself,
/// replicas would reject different ops depending on arrival order.
fn is_full(logs: &Logs) -> bool {
    let workers = logs.replica.records().filter(|(id, _)| !is_maintenance(id));
    logs.replica.counts().workers >= WORKERS_MAX as u64 / 2 && workers.count() >= WORKERS_MAX / 2
}

fn report_dropped(ctx: &mut Context, reason: DropReason) {
    ctx.record_event(MeshEvent::Dropped { reason });
}

/// Returns a worker's record, unless the worker is unknown or removed.
fn active_record<'a>(logs: &'a Logs, worker: &WorkerId) -> Option<&'a WorkerRecord> {
    logs.replica
        .record(worker)
        .filter(|record| !record.incarnation.is_removed())
}

/// Replaces a worker's labels for its current incarnation. A missing maintenance record is created.
fn publish_labels(ctx: &mut Context, logs: &mut Logs, worker: WorkerId, labels: Vec<Arc<str>>) {
    let incarnation = match active_record(logs, &worker) {
        Some(record) => record.incarnation.clone(),
        None if !is_maintenance(&worker) => return report_dropped(ctx, DropReason::UnknownWorker),
        None if logs.replica.counts().workers >= RECORDS_MAX => {
            return report_dropped(ctx, DropReason::Limit);
        }
        None => {
            let tombstone = logs.replica.record(&worker);
            let previous =
                tombstone.map_or_else(Incarnation::unknown, |old| old.incarnation.clone());
            previous.next(BootId::new("maintenance").expect("the boot ID should be valid"))
        }
    };
    publish_update(ctx, logs, worker, incarnation, None, Some(labels));
}

/// Publishes an op that sets a worker's incarnation and, optionally, its capacity and labels.
fn publish_update(
    ctx: &mut Context,
    logs: &mut Logs,
    worker: WorkerId,
    incarnation: Incarnation,
    capacity_tokens: Option<u64>,
    labels: Option<Vec<Arc<str>>>,
) {
    let timestamp = logs.next_timestamp(ctx);
    let meta = labels.map(|labels| WorkerMeta { timestamp, labels });
    let update = WorkerUpdate {
        worker,
        incarnation,
        capacity_tokens,
        meta,
        timestamp,
    };
    logs.publish(ctx, &Op::Worker(update));
}

/// A placement that has yet to be published, without its chain.
struct NewPlacement {
    worker: WorkerId,
    keyspace: Arc<Keyspace>,
    incarnation: Incarnation,
    prompt_blocks: u32,
    /// The original time of a placement that is being restored.
    backdated_to: Option<Hlc>,
}

/// Publishes that a worker has cached `chain`. The placement is dropped if it would exceed a limit, or if the worker is
/// gone or has restarted since its incarnation.
fn publish_placement(ctx: &mut Context, logs: &mut Logs, new: NewPlacement, chain: &[BlockHash]) {
    if chain.is_empty() {
        return;
    }
    let Some(record) = active_record(logs, &new.worker) else {
        return report_dropped(ctx, DropReason::UnknownWorker);
    };
    if record.incarnation != new.incarnation {
        return report_dropped(ctx, DropReason::Incarnation);
    }

    // Stop adding keyspaces at half the hard limit. At the limit itself, replicas would reject different ops depending
    // on arrival order.
    let other_keyspaces = logs
        .replica
        .holders_in(&new.worker)
        .filter(|(existing, _)| **existing != new.keyspace)
        .count();
    if other_keyspaces >= KEYSPACES_PER_WORKER_MAX / 2 {
        return report_dropped(ctx, DropReason::Limit);
    }

    // The op only identifies the chain's last block, its tip. Store the hashes first, and keep them pinned until the op
    // is applied.
    let Ok((pinned_chain, tip)) = logs.replica.insert_chain(chain) else {
        return report_dropped(ctx, DropReason::Limit);
    };

    let mut timestamp = logs.next_timestamp(ctx);
    timestamp.hlc = timestamp.hlc.min(new.backdated_to.unwrap_or(timestamp.hlc));
    let placement = Placement {
        worker: new.worker,
        keyspace: new.keyspace,
        incarnation: new.incarnation,
        tip,
        prompt_blocks: new.prompt_blocks.min(tip.depth),
        timestamp,
    };
    logs.publish(ctx, &Op::Placement(placement));
    logs.replica.release(pinned_chain);
}

/// Removes all of a worker's placements, by raising the watermark (the expiry cutoff) in each keyspace to the current
/// time.
fn reset_placements(ctx: &mut Context, logs: &mut Logs, worker: &WorkerId) {
    if logs.replica.record(worker).is_none() {
        return report_dropped(ctx, DropReason::UnknownWorker);
    }

    let keyspaces: Vec<_> = logs
        .replica
        .holders_in(worker)
        .map(|(keyspace, _)| Arc::clone(keyspace))
        .collect();
    for keyspace in keyspaces {
        let cutoff = logs.next_timestamp(ctx);
        raise_watermark(ctx, logs, worker, keyspace, cutoff);
    }
}
