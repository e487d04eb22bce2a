//! Placements in a keyspace with engine events: they cover the time until the events arrive, then the events take precedence.
//! If the engine clears its cache, they are removed at once.
//!
//! The publisher of a complete feed raises the watermark of older placements. These watermarks are ops in the log of the gateway, not of the feed
//! (P3).
//!
//! Not here: expiry of idle placements (`idle_placements`).

use std::collections::BTreeMap;
use std::sync::Arc;

use covey_crdt::id::{ReplicaId, WorkerId};
use covey_crdt::keyspace::Keyspace;
use covey_crdt::limits::KEYSPACES_PER_WORKER_MAX;
use covey_crdt::op::{Op, WatermarkRaise};
use covey_crdt::timestamp::{Hlc, Rank, Timestamp};

use super::Events;
use super::feed::{FeedHealth, Role};
use crate::context::Context;
use crate::limits::{SUPERSEDED_MS, SUPERSEDED_QUEUED_MS};
use crate::load::Loads;
use crate::log::Logs;

impl Events {
    /// Removes the placements of workers after their engines have cleared their caches. If the gateway may not publish ops now, they are
    /// superseded later.
    pub(crate) fn remove_cleared(&mut self, ctx: &mut Context, logs: &mut Logs, may_publish: bool) {
        while let Some(worker) = self.cleared.pop_first() {
            if let Some(feed) = self.feeds.get(&worker).filter(|_| may_publish) {
                let through = logs.timestamp(ctx);
                remove_placements(ctx, logs, &worker, &feed.keyspaces, through);
            }
        }
    }

    /// Removes placements that the events of published feeds have superseded.
    pub(crate) fn expire_superseded(
        &mut self,
        ctx: &mut Context,
        logs: &mut Logs,
        loads: &Loads,
        live: &[ReplicaId],
    ) {
        if ctx.now < self.superseded_at {
            return;
        }
        self.superseded_at = ctx.now.plus_ms(SUPERSEDED_MS / 4);
        for (worker, feed) in self.feeds.iter_mut().collect::<BTreeMap<_, _>>() {
            let is_exact = feed.role == Role::Publisher && feed.report.health == FeedHealth::Exact;
            let Some(state) = logs
                .replica
                .feed(worker)
                .filter(|state| is_exact && state.is_complete)
            else {
                continue;
            };
            if feed.keyspaces.len() + state.lanes().len() > KEYSPACES_PER_WORKER_MAX {
                feed.keyspaces.clear();
            }
            state
                .lanes()
                .for_each(|((keyspace, _), _)| feed.add_keyspace(keyspace));
            // The engine reports blocks only once it computes them, so placements of waiting prompts stay longer.
            feed.queued_since = loads
                .has_queue(worker, live)
                .then(|| feed.queued_since.unwrap_or(ctx.now));
            let queued_ms = feed.queued_since.map_or(0, |since| ctx.now.since_ms(since));
            let age_ms = SUPERSEDED_MS + queued_ms.min(SUPERSEDED_QUEUED_MS);
            let Some(through) = ctx.wall.0.checked_sub(age_ms) else {
                continue;
            };
            let through = Timestamp {
                hlc: Hlc::new(through, 0),
                replica_id: ReplicaId(0),
            };
            remove_placements(ctx, logs, worker, &feed.keyspaces, through);
        }
    }
}

/// Removes the placements of a worker that are older than `through`.
fn remove_placements(
    ctx: &mut Context,
    logs: &mut Logs,
    worker: &WorkerId,
    keyspaces: &[Arc<Keyspace>],
    through: Timestamp,
) {
    let holders = logs
        .replica
        .holders_in(worker)
        .filter(|(keyspace, placed)| {
            keyspaces.contains(*keyspace)
                && placed
                    .segments(None)
                    .next()
                    .is_some_and(|oldest| oldest.timestamp < through)
        });
    let keyspaces: Vec<_> = holders.map(|(keyspace, _)| Arc::clone(keyspace)).collect();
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
