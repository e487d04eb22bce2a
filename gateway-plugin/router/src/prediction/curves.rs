//! Passes the placements of all gateways to the cache curves of their pools.

use covey_crdt::change::Touched;

use crate::index::{Index, IndexSnapshot};
use crate::workers::{FleetSnapshot, Pool, Role};

/// Counts a placement. Placements of models that this gateway does not serve are ignored.
pub(crate) fn record(touched: &Touched, roster: &FleetSnapshot, index: &Index, now_us: u64) {
    let keyspace = &touched.keyspace;
    let model = roster.models().find(Some(keyspace.model.as_str()));
    if let Some(model) = model.filter(|_| keyspace.is_kv_cache()) {
        let pool = model.pool();
        let capacity = || capacity_tokens(pool, roster, &index.load());
        pool.state.curve.lock().record(touched, now_us, capacity);
    }
}

/// Returns the capacity of the workers that get placements; `None` if none of them reports one. The others count with
/// the mean.
fn capacity_tokens(pool: &Pool, roster: &FleetSnapshot, reading: &IndexSnapshot) -> Option<u64> {
    let records = roster
        .resolve(pool.workers())
        .filter(|worker| matches!(worker.role(), Role::Both | Role::Prefill))
        .filter_map(|worker| reading.worker(worker.no()));
    let (mut workers, mut known, mut tokens) = (0, 0, 0_u64);
    for record in records {
        workers += 1;
        known += u64::from(record.capacity_tokens.is_some());
        tokens = tokens.saturating_add(record.capacity_tokens.unwrap_or_default());
    }
    tokens.saturating_mul(workers).checked_div(known)
}
