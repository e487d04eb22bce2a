//! [`ReuseAges`] estimates how likely a cached block is to be used again, which determines the cost of evicting it.
//!
//! The probability is modelled as `exp(−age / τ)`, and the time constant τ is learned from observed reuse. Ages are
//! measured from the newest routed prompt in the keyspace, so no clock is needed.

use covey_crdt::change::AgeProfile;
use covey_crdt::timestamp::MeshMs;

/// The initial value of τ, in milliseconds.
const TAU_MS_PRIOR: f64 = 60_000.0;
/// The weight of the prior, equivalent to 100 blocks reused at that age.
const PRIOR_AGES_MS: f64 = 100.0 * TAU_MS_PRIOR;
/// The bounds for τ, in milliseconds. Within them, τ has little effect on the cache hit rate, so a tenant cannot do
/// harm by skewing it.
const TAU_MS_MIN: f64 = 10_000.0;
const TAU_MS_MAX: f64 = 300_000.0;
/// The time constant with which old observations are forgotten, in milliseconds.
const MEMORY_MS: f64 = 600_000.0;

/// Statistics on the ages at which a keyspace's blocks were recently reused.
///
/// τ is the age-weighted mean, `Σ age² / Σ age`, which is twice the plain mean for exponentially distributed ages. The
/// plain mean would be near 0, because system prompts are reused constantly and every request touches its blocks again
/// when it ends. The weighting makes blocks count by how long they occupied the cache, no matter how often they are
/// touched.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReuseAges {
    newest: MeshMs,
    ages_ms: f64,
    squared_ages: f64,
    tau_ms: f64,
}

impl ReuseAges {
    pub(super) const NONE: Self = Self {
        newest: MeshMs(0),
        ages_ms: 0.0,
        squared_ages: 0.0,
        tau_ms: TAU_MS_PRIOR,
    };

    /// Decays the earlier observations, adds the reuses in `profile`, and updates τ.
    pub(super) fn record(&mut self, profile: &AgeProfile) {
        let elapsed_ms = profile.newest_ms.saturating_sub(self.newest.0);

        // This approximates `exp(−elapsed / MEMORY_MS)` for the usual short intervals.
        let decay = MEMORY_MS / (MEMORY_MS + elapsed_ms as f64);
        self.newest = self.newest.max(MeshMs(profile.newest_ms));
        self.ages_ms = self.ages_ms * decay + profile.reuses.ages_ms as f64;
        self.squared_ages = self.squared_ages * decay + profile.reuses.squared_ages as f64;

        let squared_ages = self.squared_ages + PRIOR_AGES_MS * TAU_MS_PRIOR;
        self.tau_ms = (squared_ages / (self.ages_ms + PRIOR_AGES_MS)).clamp(TAU_MS_MIN, TAU_MS_MAX);
    }

    /// Estimates the probability that a block will be used again, given when it was last used.
    pub(crate) fn probability(&self, used_at: MeshMs) -> f64 {
        let age_ms = (self.newest.0 - used_at.0) as f64;
        (-age_ms / self.tau_ms).exp()
    }
}
