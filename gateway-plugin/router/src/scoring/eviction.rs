//! The eviction term of the score: each evicted token counts with the probability that it would be used again.

use std::ops::Range;
use std::sync::Arc;

use covey_crdt::change::AgeProfile;
use covey_crdt::keyspace::{Keyspace, Unit};
use covey_crdt::limits::BYTES_PER_TOKEN;

use crate::index::IndexSnapshot;
use crate::workers::WorkerNo;

/// Returns the cost in tokens of the evictions that new tokens cause at a worker; 0 if its capacity is unknown.
/// `tokens` counts new tokens from now on, so those before its start arrive first.
#[must_use]
pub fn eviction_cost(
    reading: &IndexSnapshot,
    worker: WorkerNo,
    keyspace: &Arc<Keyspace>,
    tokens: Range<u64>,
) -> f64 {
    let Some((profile, reuse_ages)) = reading.ages(worker, keyspace) else {
        return 0.0;
    };
    let block_tokens = match keyspace.unit {
        Unit::Tokens => f64::from(keyspace.block_units),
        Unit::Bytes => f64::from(keyspace.block_units) / BYTES_PER_TOKEN as f64,
    };
    let free = f64::from(profile.free_blocks) * block_tokens;
    // Positions count from the least recent token.
    let (mut at, end) = (
        (tokens.start as f64 - free).max(0.0),
        tokens.end as f64 - free,
    );
    let slice_tokens = f64::from(profile.blocks) * block_tokens / AgeProfile::SLICES as f64;
    let mut cost = 0.0;
    for (slice, used_ms) in (1..).zip(profile.used_ms) {
        if at >= end {
            return cost;
        }
        let until = end.min(f64::from(slice) * slice_tokens);
        if until > at {
            cost += (until - at) * reuse_ages.probability(used_ms);
            at = until;
        }
    }
    // Beyond the capacity, new blocks evict each other, at the age 0.
    cost + (end - at)
}
