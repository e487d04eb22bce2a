//! [`ReuseHorizon`] estimates how long a pool's conversations stay live.
//!
//! Keeping a conversation through a pause occupies memory, and saves a prefill if it returns. The *horizon* is the
//! pause with the highest net gain, as in the [five-minute rule](https://doi.org/10.1145/38714.38755). Single requests
//! and chats with long pauses gain nothing, so their caches are not protected.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::clock::micros;
use crate::tuning::Tuning;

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

/// What admission needs to measure the headroom in a cache.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Protection {
    /// Time after its last use for which a block is live.
    pub(crate) horizon: Duration,
    /// The fraction of prompt tokens that return within the horizon, apart from shared prefixes.
    pub(crate) returning_share: f64,
}

/// What a request shows about how soon conversations return.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReuseSample {
    /// The prompt without its shared prefix.
    pub(super) tokens: u64,
    /// The part of `tokens` that an earlier request contained.
    pub(super) returned_tokens: u64,
    /// The time from the last use of those tokens to the request's arrival.
    pub(super) pause: Duration,
}

impl ReuseSample {
    /// Returns whether the request continues a conversation after a noticeable pause.
    pub(crate) fn has_pause(&self) -> bool {
        self.returned_tokens > 0 && self.bucket() > 0
    }

    /// Returns the index in the pause histogram, which is out of range for a very long pause.
    fn bucket(&self) -> usize {
        let squared = (micros(self.pause) as f64 / FIRST_BUCKET_US).powi(2) as u64;
        squared.checked_ilog2().map_or(0, |log| log as usize + 1)
    }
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
    /// Mean request duration. A worker's owner needs this even if it serves no requests itself.
    service_us: Option<u64>,
}

/// The estimator of one pool.
#[derive(Debug, Default)]
pub(crate) struct ReuseHorizon {
    /// The conclusion from the estimates, or `None` if the caches are not protected.
    protection: Option<Protection>,
    estimates: Estimates,
    /// The update count from which `protection` was computed.
    concluded: u64,
}

impl ReuseHorizon {
    /// Returns `None` if holding requests would gain nothing.
    pub(crate) fn protection(&self) -> Option<Protection> {
        self.protection
    }

    /// Counts a request that gets a worker. Waiting requests do not count: a surge of new conversations must not hide
    /// that they return.
    pub(crate) fn record_request(&mut self, sample: ReuseSample) {
        let estimates = &mut self.estimates;
        estimates.count_update();
        estimates.requests = estimates.requests.wrapping_add(1);

        let weight = estimates.weight(sample);
        estimates.tokens += weight * sample.tokens as f32;
        if let Some(sum) = estimates.returned.get_mut(sample.bucket()) {
            *sum += weight * sample.returned_tokens as f32;
        }

        if estimates.requests.is_multiple_of(HALF_LIFE_REQUESTS) {
            estimates.tokens /= 2.0;
            for sum in &mut estimates.returned {
                *sum /= 2.0;
            }
        }
    }

    /// Moves a recorded request to the shortest pause.
    pub(crate) fn retract_pause(&mut self, sample: ReuseSample) {
        let estimates = &mut self.estimates;
        let weight = estimates.weight(sample);
        let Some(sum) = estimates.returned.get_mut(sample.bucket()) else {
            return;
        };

        // In the meantime, the sums may have been halved, or replaced by those of a peer.
        let moved = sum.min(weight * sample.returned_tokens as f32);
        *sum -= moved;
        estimates.returned[0] += moved;
        estimates.count_update();
    }

    pub(crate) fn set_service_time(&mut self, service_time: Duration) {
        self.estimates.service_us = Some(micros(service_time));
        self.estimates.count_update();
    }

    pub(crate) fn estimates(&self) -> Estimates {
        self.estimates
    }

    /// Adopts another gateway's estimates if they are valid and have more updates.
    pub(crate) fn adopt(&mut self, other: &Estimates) {
        let own = &mut self.estimates;
        let is_valid = (other.tokens + other.returned.iter().sum::<f32>()).is_finite();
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

        let refill_us = refill_us();
        let protection_at = |price: f64| estimates.protection(refill_us? / price, tuning.gain_min);

        self.protection = match protection_at(tuning.cache_price) {
            None if is_holding => protection_at(tuning.held_cache_price),
            protection => protection,
        };
    }
}

impl Estimates {
    /// Returns the mean request duration, if any gateway has measured it.
    pub(crate) fn service_time(&self) -> Option<Duration> {
        self.service_us.map(Duration::from_micros)
    }

    fn count_update(&mut self) {
        self.updates = self.updates.wrapping_add(1);
    }

    /// Returns the factor for a sample's tokens. A few huge prompts must not outweigh all others (I14).
    fn weight(&self, sample: ReuseSample) -> f32 {
        let tokens_max = (self.tokens * REQUEST_SHARE_MAX).max(REQUEST_TOKENS_UNLIMITED);
        (tokens_max / sample.tokens as f32).min(1.0)
    }

    /// Returns the horizon with the highest gain, or `None` if none gains enough. Keeping a token for `break_even_us`
    /// costs as much as computing it.
    fn protection(&self, break_even_us: f64, gain_min: f64) -> Option<Protection> {
        if self.requests < REQUESTS_MIN {
            return None;
        }

        let mut best_gain = gain_min;
        let mut best = None;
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
                best = Some(Protection {
                    horizon: Duration::from_micros(until_us as u64),
                    returning_share: 1.0 - pausing + returned,
                });
            }

            pausing -= returned;
            from_us = until_us;
            until_us *= std::f64::consts::SQRT_2;
        }
        best
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the estimator after conversations of ten turns with equal pauses.
    fn after_pauses(pause: Duration) -> ReuseHorizon {
        let mut set = ReuseHorizon::default();
        for turn in 0..100 {
            let returned_tokens = if turn % 10 == 0 { 0 } else { 950 };
            set.record_request(ReuseSample {
                tokens: 1_000,
                returned_tokens,
                pause,
            });
        }
        set
    }

    /// A worker computes its cache in 12 s.
    fn protection(set: &mut ReuseHorizon) -> Option<Protection> {
        set.conclude(&Tuning::DEFAULT, false, || Some(12e6));
        set.protection()
    }

    #[test]
    fn the_horizon_covers_the_pauses_that_are_cheaper_than_a_prefill() {
        let horizon_ms = |pause| Some(protection(&mut after_pauses(pause))?.horizon.as_millis());
        assert_eq!(
            [300, 3_000, 30_000]
                .map(Duration::from_millis)
                .map(horizon_ms),
            [Some(353), Some(4_000), None]
        );
        let mut of_unknown_size = after_pauses(Duration::from_millis(300));
        of_unknown_size.conclude(&Tuning::DEFAULT, false, || None);
        assert_eq!(of_unknown_size.protection(), None);
    }

    #[test]
    fn retracting_pauses_never_creates_returning_tokens() {
        let sample = ReuseSample {
            tokens: 1_000,
            returned_tokens: 950,
            pause: Duration::from_secs(30),
        };
        let mut set = after_pauses(sample.pause);
        assert_eq!(protection(&mut set), None);

        for _ in 0..1_000 {
            set.retract_pause(sample);
        }

        assert_eq!(
            protection(&mut set),
            protection(&mut after_pauses(Duration::ZERO))
        );
    }

    #[test]
    fn a_new_gateway_continues_the_estimates_of_a_peer() {
        let mut old = after_pauses(Duration::from_millis(300));
        let mut new = ReuseHorizon::default();

        old.adopt(&new.estimates());
        new.adopt(&old.estimates());
        new.adopt(&Estimates {
            updates: u64::MAX,
            tokens: f32::NAN,
            ..Estimates::default()
        });
        assert!(protection(&mut new).is_some() && protection(&mut new) == protection(&mut old));
    }
}
