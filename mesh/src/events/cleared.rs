//! Cleared caches: the only KV event that removes placements.
//!
//! The gateway that publishes the event raises the watermark of the worker's placements in every keyspace, because text and tokens
//! describe the same cache. These watermarks are ops in the log of the gateway, not of the feed (P3).
//!
//! Evictions remove no placements. The gateway's tokens can differ from the engine's, and then only placements find a
//! conversation (I13). Not here: expiry of idle placements (`idle_placements`).

use std::sync::Arc;

use covey_crdt::id::{ReplicaId, WorkerId};
use covey_crdt::keyspace::Keyspace;
use covey_crdt::op::{Op, WatermarkRaise};
use covey_crdt::timestamp::{Hlc, Rank, Timestamp};

use super::Events;
use crate::context::Context;
use crate::log::Logs;

impl Events {
    /// Removes the placements that workers had when their engines cleared their caches. It is called only while the gateway may
    /// publish ops, which can be much later.
    pub(crate) fn remove_cleared(&mut self, ctx: &mut Context, logs: &mut Logs) {
        while !self.cleared.is_empty()
            && logs.can_publish(ctx)
            && let Some((worker, at)) = self.cleared.pop_first()
        {
            let through = match ctx.now.since_ms(at) {
                0 => logs.timestamp(ctx),
                // Later placements are valid. The wall clock may have been wrong then, so the time is derived from the age.
                age_ms => Timestamp {
                    hlc: Hlc::new(ctx.wall.0.saturating_sub(age_ms - 1), 0),
                    replica_id: ReplicaId(0),
                },
            };
            remove_placements(ctx, logs, &worker, through);
        }
    }
}

/// Removes the placements in a worker's cache that are older than `through`.
fn remove_placements(ctx: &mut Context, logs: &mut Logs, worker: &WorkerId, through: Timestamp) {
    // A holder without such placements is raised too: they can be in transit.
    let keyspaces = logs
        .replica
        .holders_in(worker)
        .map(|(keyspace, _)| keyspace);
    let keyspaces: Vec<_> = keyspaces.filter(|it| it.is_kv_cache()).cloned().collect();
    for keyspace in keyspaces {
        raise_watermark(ctx, logs, worker, keyspace, through);
    }
}

/// Publishes a watermark raise that removes placements up to `through`.
pub(crate) fn raise_watermark(
    ctx: &mut Context,
    logs: &mut Logs,
    worker: &WorkerId,
    keyspace: Arc<Keyspace>,
    through: Timestamp,
) {
    let Some(incarnation) = logs
        .replica
        .record(worker)
        .map(|record| record.incarnation.clone())
    else {
        return;
    };
    let timestamp = logs.timestamp(ctx);
    let watermark = Rank::whole(through.min(timestamp));
    logs.publish(
        ctx,
        &Op::Watermark(WatermarkRaise {
            worker: worker.clone(),
            keyspace,
            incarnation,
            watermark,
            timestamp,
        }),
    );
}
