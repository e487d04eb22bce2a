//! Expires placements that have not been reused within their TTL.
//!
//! A *placement* records that a worker cached a prompt. Placements are grouped by worker and keyspace, and each group
//! has a *watermark* below which everything is removed. Expiry is an op that raises this watermark, so all replicas
//! remove the same placements.
//!
//! Only the gateway that owns a worker by rendezvous hashing publishes the op. If gateways disagree about the owner,
//! several of them publish it, which is harmless.

use std::sync::Arc;

use covey_crdt::id::ReplicaId;
use covey_crdt::placed::Placed;
use covey_crdt::replica::Replica;
use covey_crdt::timestamp::{Hlc, Timestamp};

use crate::context::Context;
use crate::feeds::{is_owner, raise_watermark};
use crate::limits::EXPIRY_PERIOD;
use crate::log::Logs;
use crate::members::Members;
use crate::node_config::NodeConfig;
use crate::time::millis;

/// Expires the idle placements of the workers that this gateway owns.
pub(crate) fn expire_idle(
    ctx: &mut Context,
    logs: &mut Logs,
    members: &Members,
    config: &NodeConfig,
) {
    let cutoff = start_of(ctx.time.0.saturating_sub(millis(config.placement_ttl)));

    // Only KV cache placements expire. Engines keep stored responses indefinitely, and the placement is the only record
    // of which worker has one.
    let idle: Vec<_> = logs
        .replica
        .holders()
        .filter(|(_, keyspace, placed)| keyspace.is_kv_cache() && has_older_than(placed, cutoff))
        .map(|(worker, keyspace, _)| (worker.clone(), Arc::clone(keyspace)))
        .collect();

    for (worker, keyspace) in idle {
        if is_owner(config, members, &worker) {
            raise_watermark(ctx, logs, &worker, keyspace, cutoff);
        }
    }
}

/// Returns whether the step that mesh time has just taken makes placements expire that were not about to.
pub(crate) fn expires_in_step(
    ctx: &Context,
    replica: &Replica,
    config: &NodeConfig,
    step_ms: i64,
) -> bool {
    let cutoff_ms = ctx.time.0.saturating_sub(millis(config.placement_ttl));
    let next_cutoff = start_of(cutoff_ms.saturating_sub_signed(step_ms) + millis(EXPIRY_PERIOD));

    replica.holders().any(|(_, keyspace, placed)| {
        let oldest = placed.segments(Some(next_cutoff)).next();
        keyspace.is_kv_cache()
            && oldest.is_some_and(|segment| segment.timestamp < start_of(cutoff_ms))
    })
}

/// Returns the lowest timestamp in a millisecond.
const fn start_of(time_ms: u64) -> Timestamp {
    Timestamp {
        hlc: Hlc::new(time_ms, 0),
        replica_id: ReplicaId(0),
    }
}

/// Returns whether any placement is older than `cutoff`.
fn has_older_than(placed: &Placed, cutoff: Timestamp) -> bool {
    let oldest = placed.segments(None).next();
    oldest.is_some_and(|segment| segment.timestamp < cutoff)
}
