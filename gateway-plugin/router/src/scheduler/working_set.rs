//! [`WorkingSet`] estimates how long a pool's conversations stay live, and how much its caches really hold.
//!
//! Keeping a conversation through a pause occupies memory, and saves a prefill if it returns. The *horizon* is the
//! pause with the highest net gain, as in the [five-minute rule](https://doi.org/10.1145/38714.38755). Single requests
//! and chats with long pauses gain nothing, so their caches are not protected.
//!
//! A cache can hold less than its stated size, for example because the groups of a hybrid model share it. Live
//! conversations then miss it, and each such miss lowers the *usable* share. Hits raise it slowly, also above 1.
//!
//! With host memory, such conversations still hit, but are loaded again in each turn. Only the engine's counters show
//! that, and they correct the usable share of the device in the same way.

use covey_crdt::table::Table;
use serde::{Deserialize, Serialize};

use crate::engine::Hits;
use crate::tuning::Tuning;
use crate::workers::WorkerNo;

/// Buckets in the pause histogram. The bounds grow by a factor of √2, up to 6 minutes.
const BUCKETS: usize = 22;
const FIRST_BUCKET_US: f64 = 250_000.0;
/// Requests after which the sums are halved.
const HALF_LIFE_REQUESTS: u64 = 256;
/// One request adds at most this share to the sums, or [`REQUEST_TOKENS_UNLIMITED`] if that is more.
const REQUEST_SHARE_MAX: f32 = 0.02;
const REQUEST_TOKENS_UNLIMITED: f32 = 32_000.0;
/// Requests before the first result.
const REQUESTS_MIN: u64 = 16;
/// If conversations still miss at this usable share, the size of the caches is not the cause.
const USABLE_MIN: f64 = 0.08;
/// Smallest usable share of a device. Below it, small batches would cost more than loads from host memory.
const DEVICE_USABLE_MIN: f64 = 0.5;
/// How long misses are ignored after the usable share falls below [`USABLE_MIN`].
const IGNORED_US: u64 = 600_000_000;
/// Time for which the hit of one tenant casts doubt on the misses of another, in microseconds.
const HIT_US: u64 = 60_000_000;
/// A miss matters only if prefill takes at least this share of the request's duration.
const PREFILL_SHARE_MIN: f64 = 0.05;
/// Largest usable share.
const USABLE_MAX: f64 = 4.0;
/// Working set, as a share of the usable size, from which a hit says something about that size.
const NEARLY_FULL: f64 = 0.75;
/// The usable share from which the stated size counts as wrong.
const CLEARLY_LARGER: f64 = 1.2;
/// Factor by which a hit raises the usable share while there are no misses.
const PROBE_GROWTH: f64 = 1.0005;

/// The next turn of a live conversation at its worker.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LiveReuse {
    pub(crate) tenant: u64,
    /// The working set of the worker as a share of its stated size.
    pub(crate) fill: f64,
    pub(crate) is_hit: bool,
    /// Share of the request's duration before the first token; 0 if that is unknown.
    pub(crate) prefill_share: f64,
    pub(crate) worker: WorkerNo,
    /// Whether requests wait in the engine, so that sending it fewer does no harm.
    pub(crate) has_engine_queue: bool,
    /// Whether the engine's own gauge shows a nearly full cache, which then cannot hold much more (I17).
    pub(crate) has_high_kv_usage: bool,
}

/// What admission needs to measure the headroom in a cache.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Protection {
    /// Time after its last use for which a block is live.
    pub(crate) horizon_us: u64,
    /// Share of the stated size that a cache really holds.
    pub(crate) usable: f64,
    /// The usable share of device memory, if the cache also has host memory.
    pub(crate) device_usable: f64,
}

/// A pool's measurements. While requests wait, gateways adopt the estimates with the most updates, so that they all see
/// the same headroom. Otherwise, the most cautious gateway would never admit a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Estimates {
    updates: u64,
    requests: u64,
    /// Tokens of recent prompts, without shared prefixes.
    tokens: f32,
    /// A histogram of the tokens that repeat an earlier request, by the pause since that request. Evicted conversations
    /// count too, so that a pool can recover from thrashing.
    returned: [f32; BUCKETS],
    /// The usable share minus 1.
    surplus: f64,
    device_surplus: f64,
    hits_until_probe: u32,
    /// Mean request duration. A worker's owner needs this even if it serves no requests itself.
    pub(crate) service_us: Option<u64>,
}

/// The estimator of one pool.
#[derive(Debug, Default)]
pub(crate) struct WorkingSet {
    /// The conclusion from the estimates, or `None` if the caches are not protected.
    protection: Option<Protection>,
    /// Whether the last live conversation at each worker missed the cache.
    has_missed: Table<WorkerNo, bool>,
    estimates: Estimates,
    /// The update count from which `protection` was computed.
    concluded: u64,
    ignores_misses_until_us: u64,
    /// The last two tenants that had a hit, each with the time of that hit in microseconds.
    last_hits: [Option<(u64, u64)>; 2],
    /// The tenant of the last miss that has counted.
    last_miss: Option<u64>,
}

impl WorkingSet {
    /// Returns `None` if holding requests would gain nothing.
    pub(crate) fn protection(&self) -> Option<Protection> {
        self.protection
    }

    /// Counts a request that gets a worker. `returned_tokens` of its `tokens` were last used `pause_us` before its
    /// arrival. Waiting requests do not count: a surge of new conversations must not hide that they return.
    pub(crate) fn record_request(&mut self, tokens: u64, returned_tokens: u64, pause_us: u64) {
        let estimates = &mut self.estimates;
        estimates.count_update();
        estimates.requests = estimates.requests.wrapping_add(1);

        // A few huge prompts must not outweigh all others (I14).
        let tokens_max = (estimates.tokens * REQUEST_SHARE_MAX).max(REQUEST_TOKENS_UNLIMITED);
        let weight = (tokens_max / tokens as f32).min(1.0);
        estimates.tokens += weight * tokens as f32;

        let squared = (pause_us as f64 / FIRST_BUCKET_US).powi(2) as u64;
        let bucket = squared.checked_ilog2().map_or(0, |log| log as usize + 1);
        if let Some(sum) = estimates.returned.get_mut(bucket) {
            *sum += weight * returned_tokens as f32;
        }

        if estimates.requests.is_multiple_of(HALF_LIFE_REQUESTS) {
            estimates.tokens /= 2.0;
            for sum in &mut estimates.returned {
                *sum /= 2.0;
            }
        }
    }

    /// Records whether a live conversation was still cached.
    pub(crate) fn record_reuse(&mut self, reuse: LiveReuse, tuning: &Tuning, now_us: u64) {
        let tenant = reuse.tenant;
        let follows_miss = self.has_missed.insert(reuse.worker, !reuse.is_hit) == Some(true);
        let usable = self.estimates.usable();

        if reuse.is_hit {
            let other = self
                .last_hits
                .into_iter()
                .flatten()
                .find(|(id, _)| *id != tenant);
            self.last_hits = [Some((tenant, now_us)), other];
            self.estimates.record_hit(reuse, tuning);
            return;
        }
        self.estimates.hits_until_probe = tuning.hits_before_probe;

        // If decoding takes nearly all the time, smaller batches would cost more than the misses.
        let is_costly = reuse.prefill_share >= PREFILL_SHARE_MIN || usable > 1.0;

        // Some engines always report 0. A tenant can also cause its own misses, which must not delay others (I14).
        let mut hits = self.last_hits.iter().flatten();
        let others_hit = hits.any(|(id, at_us)| *id != tenant && now_us < at_us + HIT_US);
        let is_self_inflicted = others_hit && self.last_miss == Some(tenant);
        let reports_hits = self.last_hits[0].is_some();
        let is_credible =
            ((reports_hits && is_costly) || reuse.has_engine_queue) && !is_self_inflicted;

        // Misses in an overfull cache are expected. So are single ones, for example after a template has changed: a
        // cache that is too small loses many conversations in a row.
        let is_expected = (reuse.fill > usable * tuning.overfull || !follows_miss) && usable <= 1.0;
        if is_credible && !is_expected && now_us >= self.ignores_misses_until_us {
            self.last_miss = Some(tenant);
            self.estimates.set_usable(usable * (1.0 - tuning.miss_step));
        }

        if self.estimates.usable() < USABLE_MIN {
            self.estimates.set_usable(1.0);
            self.ignores_misses_until_us = now_us + IGNORED_US;
        }
    }

    /// Records the new hits of one worker. All devices of the pool hold `pool_tokens`.
    pub(crate) fn record_hits(&mut self, hits: Hits, pool_tokens: f64, tuning: &Tuning) {
        let balance = tuning.loads_per_hit * hits.device_tokens as f64 - hits.loaded_tokens as f64;
        let step = tuning.load_step * (balance / pool_tokens).clamp(-1.0, 1.0);

        let surplus = self.estimates.device_surplus + step;
        self.estimates.device_surplus = surplus.clamp(DEVICE_USABLE_MIN - 1.0, 0.0);
        self.estimates.count_update();
    }

    pub(crate) fn set_service_us(&mut self, us: u64) {
        self.estimates.service_us = Some(us);
        self.estimates.count_update();
    }

    pub(crate) fn estimates(&self) -> Estimates {
        self.estimates
    }

    /// Adopts another gateway's estimates if they are valid and have more updates.
    pub(crate) fn adopt(&mut self, other: &Estimates) {
        let own = &mut self.estimates;
        let is_valid = (USABLE_MIN..=USABLE_MAX).contains(&other.usable())
            && (DEVICE_USABLE_MIN - 1.0..=0.0).contains(&other.device_surplus)
            && (other.tokens + other.returned.iter().sum::<f32>()).is_finite();
        if other.updates > own.updates && is_valid {
            *own = *other;
        }
    }

    /// Recomputes the protection. `refill_us` returns how long a worker takes to prefill its stated cache size.
    pub(crate) fn conclude(
        &mut self,
        tuning: &Tuning,
        is_holding: bool,
        refill_us: impl FnOnce() -> Option<f64>,
    ) {
        let estimates = self.estimates;
        if self.concluded == estimates.updates {
            return;
        }
        self.concluded = estimates.updates;

        let usable = estimates.usable();
        let refill_us = refill_us();
        let horizon_at = |price: f64| match refill_us {
            Some(refill_us) if estimates.requests >= REQUESTS_MIN => {
                estimates.horizon_us(refill_us * usable / price, tuning.gain_min)
            }
            Some(_) | None => 0,
        };
        let horizon_us = match horizon_at(tuning.cache_price) {
            0 if is_holding => horizon_at(tuning.held_cache_price),
            horizon_us => horizon_us,
        };

        self.protection = (horizon_us > 0).then_some(Protection {
            horizon_us,
            usable,
            device_usable: 1.0 + estimates.device_surplus,
        });
    }
}

impl Estimates {
    fn record_hit(&mut self, reuse: LiveReuse, tuning: &Tuning) {
        self.hits_until_probe = self.hits_until_probe.saturating_sub(1);
        let usable = self.usable();

        // A cache can be larger than stated. Trying that ends with a burst of misses, so it is rarely repeated.
        let is_stated_size_confirmed = reuse.has_high_kv_usage && usable < CLEARLY_LARGER;
        if self.hits_until_probe == 0
            && reuse.fill > NEARLY_FULL * usable
            && !is_stated_size_confirmed
        {
            self.set_usable(usable * PROBE_GROWTH);
        } else {
            let recovered = (usable * (1.0 + tuning.miss_step * tuning.misses_per_hit)).min(1.0);
            self.set_usable(recovered.max(usable));
        }
    }

    fn usable(&self) -> f64 {
        1.0 + self.surplus
    }

    fn set_usable(&mut self, usable: f64) {
        self.surplus = usable.min(USABLE_MAX) - 1.0;
        self.count_update();
    }

    fn count_update(&mut self) {
        self.updates = self.updates.wrapping_add(1);
    }

    /// Returns the horizon with the highest gain; 0 if none gains enough. Keeping a token for `break_even_us` costs as
    /// much as computing it.
    fn horizon_us(&self, break_even_us: f64, gain_min: f64) -> u64 {
        let mut best_gain = gain_min;
        let mut best_us = 0.0;
        let mut gain = 0.0;
        let mut pausing = 1.0;
        let mut from_us = 0.0;
        let mut until_us = FIRST_BUCKET_US;

        for tokens in self.returned {
            let returned = f64::from(tokens / self.tokens.max(1.0));
            // Conversations that have ended occupy the cache, too: LRU cannot tell them from the others.
            let occupied_us = (pausing - returned / 2.0) * (until_us - from_us);
            gain += returned - occupied_us / break_even_us;
            if gain > best_gain {
                best_gain = gain;
                best_us = until_us;
            }

            pausing -= returned;
            from_us = until_us;
            until_us *= std::f64::consts::SQRT_2;
        }
        best_us as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the estimator after conversations of ten turns with equal pauses.
    fn after_pauses(pause_us: u64) -> WorkingSet {
        let mut set = WorkingSet::default();
        for turn in 0..100 {
            let returned_tokens = if turn % 10 == 0 { 0 } else { 950 };
            set.record_request(1_000, returned_tokens, pause_us);
        }
        set
    }

    /// A worker computes its cache in 12 s.
    fn protection(set: &mut WorkingSet) -> Option<Protection> {
        set.conclude(&Tuning::DEFAULT, false, || Some(12e6));
        set.protection()
    }

    /// Returns the usable share after reports, each with its tenant and whether it is a hit.
    fn usable_after(fill: f64, reports: impl IntoIterator<Item = (u64, bool)>) -> f64 {
        let mut set = WorkingSet::default();
        for (tenant, is_hit) in reports {
            set.record_reuse(
                LiveReuse {
                    tenant,
                    fill,
                    is_hit,
                    worker: WorkerNo(0),
                    prefill_share: 0.2,
                    has_engine_queue: false,
                    has_high_kv_usage: false,
                },
                &Tuning::DEFAULT,
                1,
            );
        }
        set.estimates().usable()
    }

    #[test]
    fn the_horizon_covers_the_pauses_that_are_cheaper_than_a_prefill() {
        let horizon_ms =
            |pause_us| Some(protection(&mut after_pauses(pause_us))?.horizon_us / 1_000);
        assert_eq!(
            [300_000, 3_000_000, 30_000_000].map(horizon_ms),
            [Some(353), Some(4_000), None]
        );
        let mut of_unknown_size = after_pauses(300_000);
        of_unknown_size.conclude(&Tuning::DEFAULT, false, || None);
        assert_eq!(of_unknown_size.protection(), None);
    }

    #[test]
    fn a_new_gateway_continues_the_estimates_of_a_peer() {
        let mut old = after_pauses(300_000);
        let mut new = WorkingSet::default();

        old.adopt(&new.estimates());
        new.adopt(&old.estimates());
        new.adopt(&Estimates {
            updates: u64::MAX,
            surplus: f64::NAN,
            ..Estimates::default()
        });
        assert!(protection(&mut new).is_some() && protection(&mut new) == protection(&mut old));
    }

    #[test]
    fn only_misses_that_a_small_cache_explains_lower_the_usable_share() {
        let thrashing = || (0..500).map(|nth| (1, nth == 0));
        assert!((0.3..0.45).contains(&usable_after(0.5, thrashing())));
        assert_eq!(
            usable_after(0.01, thrashing()),
            1.0,
            "the cache is nearly empty"
        );
        assert_eq!(
            usable_after(0.5, (0..500).map(|_| (1, false))),
            1.0,
            "the engine reports no hits"
        );
        assert_eq!(
            usable_after(0.5, (0..500).map(|nth| (1, nth % 5 > 0))),
            1.0,
            "single misses"
        );
        let attack = (0..500).map(|nth| {
            if nth % 100 == 0 {
                (1, true)
            } else {
                (2, false)
            }
        });
        assert!(
            usable_after(0.5, attack) > 0.95,
            "one tenant misses on purpose"
        );
    }

    #[test]
    fn only_hits_in_a_full_cache_raise_it_above_the_stated_size() {
        let hits = || (0..3_000).map(|_| (1, true));
        assert!(usable_after(1.5, hits()) > 1.9 && usable_after(0.5, hits()) == 1.0);
    }
}
