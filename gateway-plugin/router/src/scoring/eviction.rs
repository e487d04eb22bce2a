//! The eviction term of the score: each evicted token counts with the probability that it would be used again.

use std::ops::Range;
use std::sync::Arc;

use covey_crdt::change::AgeProfile;
use covey_crdt::keyspace::{Keyspace, Unit};
use covey_crdt::limits::BYTES_PER_TOKEN;
use covey_crdt::timestamp::MeshMs;

use crate::index::IndexSnapshot;
use crate::workers::WorkerNo;

/// Returns the expected number of tokens that a worker must recompute later because new tokens evict them. Returns 0 if
/// its capacity is unknown.
///
/// `tokens` is a range within everything that enters the cache from now on. For example, `100..150` stands for 50
/// tokens that are queued behind 100 others. `density` is the number of tokens in four bytes of text.
#[must_use]
pub fn eviction_cost(
    index: &IndexSnapshot,
    worker: WorkerNo,
    keyspace: &Arc<Keyspace>,
    tokens: Range<u64>,
    density: f64,
) -> f64 {
    let Some((profile, reuse_ages)) = index.ages(worker, keyspace) else {
        return 0.0;
    };

    // Coverage is cut as if a token had four bytes. With denser text, coverage therefore still lists old blocks that the
    // engine has evicted, and the free space is negative. With sparser text, the engine keeps blocks that coverage has
    // dropped, and the oldest covered blocks stand in for them.
    let assumed_block_tokens = match keyspace.unit {
        Unit::Tokens => f64::from(keyspace.block_units),
        Unit::Bytes => f64::from(keyspace.block_units) / BYTES_PER_TOKEN as f64,
    };
    let block_tokens = match keyspace.unit {
        Unit::Tokens => assumed_block_tokens,
        Unit::Bytes => assumed_block_tokens * density.max(1.0),
    };
    let excess_tokens = f64::from(profile.blocks) * (block_tokens - assumed_block_tokens);
    let free_tokens = f64::from(profile.free_blocks) * assumed_block_tokens - excess_tokens;

    // New tokens fill the free space first. Positions are in LRU order, with 0 for the least recently used token.
    let mut position = (tokens.start as f64 - free_tokens).max(0.0);
    let end = tokens.end as f64 - free_tokens;

    // The age profile divides the cache into equal slices, each with the time of its last use.
    let slice_tokens = f64::from(profile.blocks) * block_tokens / AgeProfile::SLICES as f64;
    let mut cost = 0.0;
    for (slice, used_at) in (1..).zip(profile.used_ms.map(MeshMs)) {
        if position >= end {
            return cost;
        }

        let slice_end = end.min(f64::from(slice) * slice_tokens);
        if slice_end > position {
            cost += (slice_end - position) * reuse_ages.probability(used_at);
            position = slice_end;
        }
    }

    // Once the whole cache is replaced, new tokens evict other new tokens, which count in full.
    cost + (end - position)
}
