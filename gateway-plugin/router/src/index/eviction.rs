//! The cost of evictions: each evicted block counts `exp(−age / τ)`, an estimate of the probability that it would be used again.
//!
//! Ages are measured from the newest placement in the keyspace, so no clock is read.

use std::ops::Range;

use covey_crdt::change::AgeProfile;
use covey_crdt::keyspace::{Keyspace, Unit};
use covey_crdt::limits::BYTES_PER_TOKEN;

/// τ before any block was reused, in milliseconds.
const TAU_MS_PRIOR: f64 = 60_000.0;
/// Weight of the prior: that of 100 blocks that are reused at this age.
const PRIOR_AGES_MS: f64 = 100.0 * TAU_MS_PRIOR;
/// Bounds of τ in milliseconds. Within them, its value has little effect on the hit ratio, so no client can do harm by moving it.
const TAU_MS_MIN: f64 = 10_000.0;
const TAU_MS_MAX: f64 = 300_000.0;
/// Time after which the weight of a reuse has fallen to 1/e, in milliseconds.
const MEMORY_MS: f64 = 600_000.0;

/// The ages at which the blocks of one keyspace were recently reused.
///
/// τ is their mean, weighted by age: `Σ age² / Σ age`. For exponentially distributed ages, this is twice the plain mean. But the plain
/// mean would be near 0, because a system prompt is reused all the time, and a request is placed again when it ends. With this
/// weight, blocks count by the time for which they have occupied a cache, however often a client touches them.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReuseAges {
    newest_ms: u64,
    ages_ms: f64,
    squared_ages: f64,
    tau_ms: f64,
}

impl ReuseAges {
    pub(super) const NONE: Self = Self {
        newest_ms: 0,
        ages_ms: 0.0,
        squared_ages: 0.0,
        tau_ms: TAU_MS_PRIOR,
    };

    /// Adds the reuses that a new profile reports.
    pub(super) fn record(&mut self, profile: &AgeProfile) {
        let elapsed_ms = profile.newest_ms.saturating_sub(self.newest_ms);
        // For the usual short steps, this equals `exp(−elapsed / memory)`.
        let kept = MEMORY_MS / (MEMORY_MS + elapsed_ms as f64);
        self.newest_ms += elapsed_ms;
        self.ages_ms = self.ages_ms * kept + profile.reuses.ages_ms as f64;
        self.squared_ages = self.squared_ages * kept + profile.reuses.squared_ages as f64;
        let squared_ages = self.squared_ages + PRIOR_AGES_MS * TAU_MS_PRIOR;
        self.tau_ms = (squared_ages / (self.ages_ms + PRIOR_AGES_MS)).clamp(TAU_MS_MIN, TAU_MS_MAX);
    }

    /// Returns the cost in tokens of adding a range of new tokens to a holder. Its profile was recorded before.
    pub(super) fn evicted(
        &self,
        profile: &AgeProfile,
        keyspace: &Keyspace,
        tokens: &Range<u64>,
    ) -> f64 {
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
                let age_ms = (self.newest_ms - used_ms) as f64;
                cost += (until - at) * (-age_ms / self.tau_ms).exp();
                at = until;
            }
        }
        // Beyond the capacity, new blocks evict each other, at the age 0.
        cost + (end - at)
    }
}
