//! Expiry of placements that were not touched for a long time.
//!
//! Only the first owner of a worker publishes these ops. If gateways disagree about the owner, the ops are published
//! twice, which has the same effect.

use std::sync::Arc;

use covey_crdt::id::ReplicaId;
use covey_crdt::placed::Placed;
use covey_crdt::timestamp::{Hlc, Timestamp};

use crate::context::Context;
use crate::events::is_owner;
use crate::events::raise_watermark;
use crate::log::Logs;
use crate::members::Members;
use crate::node_config::NodeConfig;

/// Raises the watermarks of placements that were not touched for the configured time.
pub(crate) fn expire_idle(
    ctx: &mut Context,
    logs: &mut Logs,
    members: &Members,
    config: &NodeConfig,
) {
    let Some(limit) = ctx.wall.0.checked_sub(config.placement_ttl_ms) else {
        return;
    };
    let limit = Timestamp {
        hlc: Hlc::new(limit, 0),
        replica_id: ReplicaId(0),
    };
    let has_idle = |placed: &Placed| {
        placed
            .segments(None)
            .next()
            .is_some_and(|oldest| oldest.timestamp < limit)
    };
    let holders = logs
        .replica
        .holders()
        // An engine keeps a stored response for any time, and only its placement names its owner.
        .filter(|(_, keyspace, placed)| keyspace.is_kv_cache() && has_idle(placed));
    let idle: Vec<_> = holders
        .map(|(worker, keyspace, _)| (worker.clone(), Arc::clone(keyspace)))
        .collect();
    for (worker, keyspace) in idle
        .into_iter()
        .filter(|(worker, _)| is_owner(config, members, worker))
    {
        raise_watermark(ctx, logs, &worker, keyspace, limit);
    }
}
