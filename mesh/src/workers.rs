//! Events of the local gateway about workers, converted to ops: placements, probes, removals and resets.
//!
//! A gateway issues no timestamps before it has joined (rule e) and none while its clock is ahead of the mesh (rule a).
//! Such ops are dropped and counted. They never delay a request.
//!
//! Workers that no gateway lists are removed here, too.
//!
//! The owner of a worker removes it if no live gateway has listed it for a minute. A removed worker
//! can reappear if more than 4,096 workers were removed before an old op or replica names it.
//! Replicas with equal vectors may then differ until the next repair session, and the owner removes
//! the worker again.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use covey_crdt::hash::BlockHash;
use covey_crdt::id::{BootId, Incarnation, WorkerId};
use covey_crdt::keyspace::Keyspace;
use covey_crdt::limits::{KEYSPACES_PER_WORKER_MAX, WORKERS_MAX};
use covey_crdt::mutant;
use covey_crdt::op::{Op, Touch, WorkerUpdate};
use covey_crdt::worker::{WorkerMeta, WorkerRecord};

use crate::context::Context;
use crate::events::is_owner;
use crate::events::raise_watermark;
use crate::input::{Local, MonoTime};
use crate::limits::{FLAP_MS, FLAPS_MAX, RESTORED_UNLISTED_MS, UNLISTED_MS, WAITING_MAX};
use crate::load::Loads;
use crate::log::Logs;
use crate::members::Members;
use crate::node_config::NodeConfig;
use crate::observe::mesh_event::{DropReason, MeshEvent};

/// State of the conversion from local events to ops.
#[derive(Clone, Debug, Default)]
pub(crate) struct Workers {
    /// Events that wait until the gateway has joined.
    waiting: VecDeque<Local>,
    /// Recent boot ID changes per worker.
    boot_id_changes: BTreeMap<WorkerId, VecDeque<MonoTime>>,
    /// Time since which no live gateway lists a worker.
    unlisted_since: BTreeMap<WorkerId, MonoTime>,
    /// Incarnations from the saved replica, until the first probe of their workers.
    restored: BTreeMap<WorkerId, Incarnation>,
    /// Whether the gateway has shut down and no longer issues ops.
    pub(crate) has_left: bool,
}

impl Workers {
    /// Handles an event about a worker, or keeps it until the gateway has joined and has a replica ID.
    pub(crate) fn on_local(
        &mut self,
        ctx: &mut Context,
        logs: &mut Logs,
        local: Local,
        has_joined: bool,
        allows_ops: bool,
    ) {
        if (has_joined && logs.can_publish(ctx)) || mutant::is_active("timestamps-before-joining") {
            self.handle(ctx, logs, local, allows_ops);
        } else if self.waiting.len() < WAITING_MAX {
            self.waiting.push_back(local);
        } else {
            drop_op(ctx, DropReason::Limit);
        }
    }

    /// Records incarnations that an earlier process has adopted.
    pub(crate) fn record_restored<'a>(
        &mut self,
        incarnations: impl Iterator<Item = (&'a WorkerId, &'a Incarnation)>,
    ) {
        let present = incarnations.filter(|(_, incarnation)| !incarnation.is_removed());
        self.restored
            .extend(present.map(|(worker, incarnation)| (worker.clone(), incarnation.clone())));
    }

    pub(crate) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Handles the events that waited for the gateway to join. If its replica ID ends during this, the others wait for
    /// the next one.
    pub(crate) fn handle_waiting(&mut self, ctx: &mut Context, logs: &mut Logs, allows_ops: bool) {
        while logs.can_publish(ctx)
            && let Some(local) = self.waiting.pop_front()
        {
            self.handle(ctx, logs, local, allows_ops);
        }
    }

    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "the other events do not concern the records of workers"
    )]
    fn handle(&mut self, ctx: &mut Context, logs: &mut Logs, local: Local, allows_ops: bool) {
        if self.has_left {
            return;
        }
        if !allows_ops {
            return drop_op(ctx, DropReason::Clock);
        }
        match local {
            Local::Place {
                worker,
                keyspace,
                incarnation,
                chain,
                prompt_blocks,
            } => {
                place(
                    ctx,
                    logs,
                    worker,
                    &keyspace,
                    incarnation,
                    &chain,
                    prompt_blocks,
                );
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
            Local::Reset { worker } => reset(ctx, logs, &worker),
            Local::RaiseIncarnation { worker } => self.raise_with_same_boot_id(ctx, logs, worker),
            Local::Labelled { worker, labels } => {
                let record = logs
                    .replica
                    .record(&worker)
                    .filter(|record| !record.incarnation.is_removed());
                let Some(incarnation) = record.map(|record| record.incarnation.clone()) else {
                    return drop_op(ctx, DropReason::UnknownWorker);
                };
                publish_update(ctx, logs, worker, incarnation, None, Some(labels));
            }
            _ => {}
        }
    }

    fn on_probe(
        &mut self,
        ctx: &mut Context,
        logs: &mut Logs,
        worker: WorkerId,
        started_at: &Incarnation,
        boot_id: BootId,
        capacity_tokens: Option<u64>,
    ) {
        let unknown = Incarnation::unknown();
        let record = logs.replica.record(&worker);
        let current = record.map_or(&unknown, |record| &record.incarnation);
        // P12: a probe that started before the incarnation was adopted may return the boot ID of the previous engine.
        // Each probe of this process is later than a restored incarnation. So the first one already removes the saved
        // coverage of an engine that has restarted.
        let is_restored = self.restored.remove(&worker).as_ref() == Some(current);
        if current != started_at && !is_restored && !mutant::is_active("late-probe-believed") {
            return drop_op(ctx, DropReason::Incarnation);
        }
        if current.boot_id != boot_id || current.counter == 0 {
            return self.raise_incarnation(ctx, logs, worker, boot_id, capacity_tokens, None);
        }
        let known = record.and_then(|record| record.capacity_tokens);
        if capacity_tokens.is_some_and(|tokens| known.is_none_or(|known| tokens < known)) {
            let incarnation = current.clone();
            publish_update(ctx, logs, worker, incarnation, capacity_tokens, None);
        }
    }

    /// Removes workers that no live gateway has listed for a minute. The worker was removed before, and an old op or
    /// replica created it again after its tombstone had been cut (R5). Only the first owner of a worker publishes the
    /// removal.
    pub(crate) fn remove_unlisted(
        &mut self,
        ctx: &mut Context,
        logs: &mut Logs,
        members: &Members,
        loads: &Loads,
        config: &NodeConfig,
    ) {
        let live = members.live();
        let records = logs.replica.records().map(|(worker, _)| worker);
        let unlisted: Vec<WorkerId> = records
            .filter(|worker| !loads.is_listed(worker, &live))
            .cloned()
            .collect();
        self.unlisted_since
            .retain(|worker, _| unlisted.binary_search(worker).is_ok());
        for worker in unlisted {
            let since = *self.unlisted_since.entry(worker.clone()).or_insert(ctx.now);
            // After the restart of a whole cluster, discovery can fail for a long time.
            let is_restored = self.restored.contains_key(&worker);
            let wait_ms = if is_restored {
                RESTORED_UNLISTED_MS
            } else {
                UNLISTED_MS
            };
            if ctx.now.since_ms(since) >= wait_ms && is_owner(config, members, &worker) {
                self.remove(ctx, logs, worker.clone());
                ctx.record_event(MeshEvent::RemovedAgain { worker });
            }
        }
    }

    /// Removes a worker, unless another gateway has done so.
    fn remove(&mut self, ctx: &mut Context, logs: &mut Logs, worker: WorkerId) {
        if logs
            .replica
            .record(&worker)
            .is_some_and(|record| !record.incarnation.is_removed())
        {
            self.raise_incarnation(ctx, logs, worker, BootId::removed(), None, None);
        }
    }

    /// Discards the coverage of a worker while its engine continues to run (R11).
    fn raise_with_same_boot_id(&mut self, ctx: &mut Context, logs: &mut Logs, worker: WorkerId) {
        let record = logs
            .replica
            .record(&worker)
            .filter(|record| !record.incarnation.is_removed());
        let Some(WorkerRecord {
            incarnation,
            capacity_tokens,
            meta,
            ..
        }) = record.cloned()
        else {
            return drop_op(ctx, DropReason::UnknownWorker);
        };
        let labels = meta.map(|meta| meta.labels);
        self.raise_incarnation(
            ctx,
            logs,
            worker,
            incarnation.boot_id,
            capacity_tokens,
            labels,
        );
    }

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
        // Replicas accept twice as many workers, so that none refuses an op because of the order of arrival.
        if current.is_none() && logs.replica.counts().workers >= WORKERS_MAX as u64 / 2 {
            return drop_op(ctx, DropReason::Limit);
        }
        if current.is_some() && self.flaps(ctx.now, &worker) {
            return ctx.record_event(MeshEvent::BootIdFlaps { worker });
        }
        let incarnation = current.unwrap_or_else(Incarnation::unknown).next(boot_id);
        publish_update(ctx, logs, worker, incarnation, capacity_tokens, labels);
    }

    /// Counts a boot ID change. Returns whether there were too many.
    fn flaps(&mut self, now: MonoTime, worker: &WorkerId) -> bool {
        let recent = self.boot_id_changes.entry(worker.clone()).or_default();
        recent.retain(|at| now.since_ms(*at) < FLAP_MS);
        if recent.len() >= FLAPS_MAX {
            return true;
        }
        recent.push_back(now);
        false
    }

    /// Discards boot ID changes that are no longer relevant.
    pub(crate) fn trim(&mut self, now: MonoTime) {
        self.boot_id_changes.retain(|_, changes| {
            changes
                .back()
                .is_some_and(|last| now.since_ms(*last) < FLAP_MS)
        });
    }
}

fn drop_op(ctx: &mut Context, why: DropReason) {
    ctx.record_event(MeshEvent::Dropped { why });
}

fn publish_update(
    ctx: &mut Context,
    logs: &mut Logs,
    worker: WorkerId,
    incarnation: Incarnation,
    capacity_tokens: Option<u64>,
    labels: Option<Vec<Arc<str>>>,
) {
    let timestamp = logs.timestamp(ctx);
    let meta = labels.map(|labels| WorkerMeta { timestamp, labels });
    logs.publish(
        ctx,
        &Op::Worker(WorkerUpdate {
            worker,
            incarnation,
            capacity_tokens,
            meta,
            timestamp,
        }),
    );
}

fn place(
    ctx: &mut Context,
    logs: &mut Logs,
    worker: WorkerId,
    keyspace: &Arc<Keyspace>,
    incarnation: Incarnation,
    chain: &[BlockHash],
    prompt_blocks: u32,
) {
    if chain.is_empty() {
        return;
    }
    let Some(record) = logs
        .replica
        .record(&worker)
        .filter(|record| !record.incarnation.is_removed())
    else {
        return drop_op(ctx, DropReason::UnknownWorker);
    };
    if record.incarnation != incarnation {
        return drop_op(ctx, DropReason::Incarnation);
    }
    // Replicas accept twice as many keyspaces, so that none refuses an op because of the order of arrival.
    let others = logs
        .replica
        .holders_in(&worker)
        .filter(|(known, _)| *known != keyspace);
    if others.count() >= KEYSPACES_PER_WORKER_MAX / 2 {
        return drop_op(ctx, DropReason::Limit);
    }
    let Ok((end, tip)) = logs.replica.learn_chain(chain) else {
        return drop_op(ctx, DropReason::Limit);
    };
    let timestamp = logs.timestamp(ctx);
    logs.publish(
        ctx,
        &Op::Touch(Touch {
            worker,
            keyspace: Arc::clone(keyspace),
            incarnation,
            tip,
            prompt_blocks: prompt_blocks.min(tip.depth),
            timestamp,
        }),
    );
    logs.replica.release(end);
}

/// Removes all placements of a worker.
fn reset(ctx: &mut Context, logs: &mut Logs, worker: &WorkerId) {
    if logs.replica.record(worker).is_none() {
        return drop_op(ctx, DropReason::UnknownWorker);
    }
    let keyspaces: Vec<_> = logs
        .replica
        .holders_in(worker)
        .map(|(keyspace, _)| Arc::clone(keyspace))
        .collect();
    for keyspace in keyspaces {
        let through = logs.timestamp(ctx);
        raise_watermark(ctx, logs, worker, keyspace, through);
    }
}
