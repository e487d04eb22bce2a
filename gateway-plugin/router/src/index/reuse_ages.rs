//! [`ReuseAges`]: how long the blocks of a keyspace stay in demand.
//!
//! Ages are measured from the newest placement in the keyspace, so no clock is read.

use covey_crdt::change::AgeProfile;

/// τ before any block was reused, in milliseconds.
const TAU_MS_PRIOR: f64 = 60_000.0;
/// Weight of the prior: that of 100 blocks that are reused at this age.
const PRIOR_AGES_MS: f64 = 100.0 * TAU_MS_PRIOR;
/// Bounds of τ in milliseconds. Within them, its value has little effect on the hit ratio, so no client can do harm by
/// moving it.
const TAU_MS_MIN: f64 = 10_000.0;
const TAU_MS_MAX: f64 = 300_000.0;
/// Time after which the weight of a reuse has fallen to 1/e, in milliseconds.
const MEMORY_MS: f64 = 600_000.0;

/// The ages at which the blocks of one keyspace were recently reused.
///
/// τ is their mean, weighted by age: `Σ age² / Σ age`. For exponentially distributed ages, this is twice the plain
/// mean. But the plain mean would be near 0, because a system prompt is reused all the time, and a request is placed
/// again when it ends. With this weight, blocks count by the time for which they have occupied a cache, however often a
/// client touches them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReuseAges {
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

    /// Returns an estimate of the probability that a block is used again, by the time of its last use.
    pub(crate) fn probability(&self, used_ms: u64) -> f64 {
        let age_ms = (self.newest_ms - used_ms) as f64;
        (-age_ms / self.tau_ms).exp()
    }
}
