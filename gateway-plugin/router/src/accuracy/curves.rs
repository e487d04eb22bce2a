//! Passes the placements of all gateways to the cache curves of their pools.

use covey_crdt::change::AppliedPlacement;

use crate::clock::Instant;
use crate::config::Role;
use crate::index::{Index, IndexSnapshot};
use crate::workers::{FleetSnapshot, Pool};

/// Counts a placement. Placements of models that this gateway does not serve are ignored.
pub(crate) fn record(
    placement: &AppliedPlacement,
    fleet: &FleetSnapshot,
    index: &Index,
    now: Instant,
) {
    let keyspace = &placement.keyspace;
    if keyspace.is_kv_cache()
        && let Some(model) = fleet.models().find(Some(keyspace.model.as_str()))
    {
        let pool = model.pool();
        pool.state.curve.lock().record(placement, now, || {
            capacity_tokens(pool, fleet, &index.load())
        });
    }
}

/// Returns the total KV cache capacity of the workers that run prefills, or `None` if none of them reports one. Workers
/// of unknown capacity are assumed to be average.
fn capacity_tokens(pool: &Pool, fleet: &FleetSnapshot, index: &IndexSnapshot) -> Option<u64> {
    let records = fleet
        .resolve(pool.workers())
        .filter(|worker| matches!(worker.role(), Role::Both | Role::Prefill))
        .filter_map(|worker| index.worker(worker.no()));

    let mut workers = 0;
    let mut known_workers = 0;
    let mut known_tokens = 0_u64;
    for record in records {
        workers += 1;
        if let Some(tokens) = record.capacity_tokens {
            known_workers += 1;
            known_tokens = known_tokens.saturating_add(tokens);
        }
    }

    known_tokens
        .saturating_mul(workers)
        .checked_div(known_workers)
}
