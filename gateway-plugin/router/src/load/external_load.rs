//! [`ExternalLoad`] estimates the load that no connected gateway has sent. It comes from unreachable gateways, and from
//! applications that bypass the gateways.
//!
//! Engines report how many requests they have, but not how long the prompts are. External requests are assumed to be as
//! large as this gateway's average request, and to drain at the worker's prefill rate after the report.
//!
//! The fields are updated one by one, so a reader may briefly see a mix of two reports.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use covey_mesh::input::Load;

/// How long a report stays valid.
const VALID_US: u64 = 10_000_000;
/// A request count that stays the same for longer is ignored, because a stalled engine keeps reporting its last value.
const UNCHANGED_US_MAX: u64 = 15_000_000;
/// The weight of the newest sample in the exponentially weighted moving averages (EWMA).
const EWMA_WEIGHT: f64 = 0.1;
/// The minimum time between two samples.
const SAMPLE_US: u64 = 100_000;
/// The assumed tokens per request until this gateway has sent a request.
const PRIOR_TOKENS: f64 = 1_024.0;

/// The external load at one worker, as of its last report.
#[derive(Debug, Default)]
pub(crate) struct ExternalLoad {
    /// All requests that the worker reported.
    reported: AtomicU32,
    /// The reported requests that no connected gateway has sent.
    requests: AtomicU32,
    /// The estimated uncomputed tokens of the external requests.
    queued_tokens: AtomicU64,
    /// The time of the report, or 0 before the first.
    at_us: AtomicU64,
    /// The time at which `reported` last changed.
    same_since_us: AtomicU64,
}

impl ExternalLoad {
    /// Records that the worker has `reported` requests, of which `external` are external with about `tokens_each`
    /// uncomputed tokens.
    pub(crate) fn report(&self, reported: u32, external: u32, tokens_each: f64, now_us: u64) {
        let before = self.reported.swap(reported, Ordering::Relaxed);
        if before != reported || self.at_us.load(Ordering::Relaxed) == 0 {
            self.same_since_us.store(now_us, Ordering::Relaxed);
        }

        let queued_tokens = (f64::from(external) * tokens_each) as u64;
        self.requests.store(external, Ordering::Relaxed);
        self.queued_tokens.store(queued_tokens, Ordering::Relaxed);
        self.at_us.store(now_us.max(1), Ordering::Relaxed);
    }

    /// Returns whether there is a recent report whose request count is not stuck.
    fn is_valid(&self, now_us: u64) -> bool {
        let at_us = self.at_us.load(Ordering::Relaxed);
        let unchanged_us = at_us.saturating_sub(self.same_since_us.load(Ordering::Relaxed));
        at_us > 0 && now_us.saturating_sub(at_us) <= VALID_US && unchanged_us <= UNCHANGED_US_MAX
    }

    /// Returns the external load that is probably left by now.
    ///
    /// `accounted` is the number of tokens that connected gateways have queued at the worker. `tokens_in` returns how
    /// many tokens the worker prefills in a given number of microseconds.
    pub(crate) fn remaining(
        &self,
        accounted: u64,
        now_us: u64,
        tokens_in: impl Fn(u64) -> u64,
    ) -> Load {
        let requests = self.requests.load(Ordering::Relaxed);
        if requests == 0 || !self.is_valid(now_us) {
            return Load::default();
        }

        let since_us = now_us.saturating_sub(self.at_us.load(Ordering::Relaxed));
        let queued = self.queued_tokens.load(Ordering::Relaxed);
        // The worker divides its time between external and accounted tokens in proportion to their amounts.
        let share = queued as f64 / queued.saturating_add(accounted).max(1) as f64;
        let done = (tokens_in(since_us) as f64 * share) as u64;

        Load {
            requests,
            queued_tokens: queued.saturating_sub(done),
            ..Load::default()
        }
    }

    /// Returns the number of reported requests and how many of them are external. Both are 0 without a valid report.
    pub(crate) fn counts(&self, now_us: u64) -> (u32, u32) {
        if !self.is_valid(now_us) {
            return (0, 0);
        }

        (
            self.reported.load(Ordering::Relaxed),
            self.requests.load(Ordering::Relaxed),
        )
    }
}

/// Moving averages across workers, stored as `f64` bits.
#[derive(Debug, Default)]
pub(crate) struct Averages {
    /// The uncomputed tokens per request of this gateway.
    tokens: AtomicU64,
    /// The fraction of reported requests that are external.
    external_load: AtomicU64,
    sampled_us: AtomicU64,
}

impl Averages {
    /// Returns whether a sample is due, and if so, starts the next sampling interval.
    pub(crate) fn is_due(&self, now_us: u64) -> bool {
        let sampled_us = self.sampled_us.load(Ordering::Relaxed);
        let is_due = sampled_us == 0 || now_us.saturating_sub(sampled_us) >= SAMPLE_US;
        if is_due {
            self.sampled_us.store(now_us.max(1), Ordering::Relaxed);
        }
        is_due
    }

    /// Adds a sample of three totals across the workers: this gateway's load, the reported requests, and the external
    /// requests among them.
    pub(crate) fn sample(&self, own: Load, reported: u32, external: u32) {
        if own.requests > 0 {
            let tokens_each = own.queued_tokens as f64 / f64::from(own.requests);
            let is_first_sample = self.tokens.load(Ordering::Relaxed) == 0;
            if is_first_sample {
                self.tokens.store(tokens_each.to_bits(), Ordering::Relaxed);
            } else {
                update_ewma(&self.tokens, tokens_each);
            }
        }

        if reported > 0 {
            let share = f64::from(external) / f64::from(reported);
            update_ewma(&self.external_load, share);
        }
    }

    /// Returns the number of uncomputed tokens per request.
    pub(crate) fn tokens(&self) -> f64 {
        match self.tokens.load(Ordering::Relaxed) {
            0 => PRIOR_TOKENS,
            bits => f64::from_bits(bits),
        }
    }

    /// Returns the fraction of reported requests that are external, from 0 to 1.
    pub(crate) fn external_share(&self) -> f64 {
        f64::from_bits(self.external_load.load(Ordering::Relaxed))
    }
}

/// Moves an average that is stored as `f64` bits towards `sample`.
fn update_ewma(average: &AtomicU64, sample: f64) {
    let old = f64::from_bits(average.load(Ordering::Relaxed));
    let new = old + EWMA_WEIGHT * (sample - old);
    average.store(new.to_bits(), Ordering::Relaxed);
}

#[cfg(test)]
mod tests {
    use super::*;

    const PACE: fn(u64) -> u64 = |us| us / 1_000;

    #[test]
    fn reported_load_is_computed_and_expires() {
        let external_load = ExternalLoad::default();
        assert_eq!(external_load.remaining(0, 0, PACE), Load::default());

        external_load.report(5, 3, 1_000.0, 1_000_000);
        let queued = |now_us, accounted| {
            let remaining = external_load.remaining(accounted, now_us, PACE);
            assert_eq!(remaining.requests, 3);
            remaining.queued_tokens
        };
        assert_eq!(
            [1_000_000, 3_000_000, 9_000_000].map(|now_us| queued(now_us, 0)),
            [3_000, 1_000, 0]
        );
        assert_eq!(
            queued(3_000_000, 3_000),
            2_000,
            "half of the computed tokens belonged to other requests"
        );
        assert_eq!(queued(500_000, 0), 3_000, "the clock went back");
        assert_eq!(
            external_load.remaining(0, 11_000_001, PACE),
            Load::default()
        );
        assert_eq!(external_load.counts(1_000_000), (5, 3));
        assert_eq!(external_load.counts(11_000_001), (0, 0));

        external_load.report(0, 0, 1_000.0, 4_000_000);
        assert_eq!(external_load.remaining(0, 4_000_000, PACE), Load::default());
    }

    #[test]
    fn unchanged_gauges_are_ignored() {
        let external_load = ExternalLoad::default();
        for second in 1..=16 {
            external_load.report(106, 106, 1_000.0, second * 1_000_000);
        }
        assert_eq!(external_load.counts(16_000_000), (106, 106));

        external_load.report(106, 106, 1_000.0, 17_000_000);
        assert_eq!(external_load.counts(17_000_000), (0, 0));
        assert_eq!(
            external_load.remaining(0, 17_000_000, PACE),
            Load::default()
        );

        external_load.report(105, 105, 1_000.0, 18_000_000);
        assert_eq!(external_load.counts(18_000_000), (105, 105));
    }

    #[test]
    fn averages_follow_the_samples() {
        let averages = Averages::default();
        assert!(
            (averages.tokens() - PRIOR_TOKENS).abs() < 1e-9 && averages.external_share() == 0.0
        );

        averages.sample(
            Load {
                requests: 4,
                queued_tokens: 8_000,
                ..Load::default()
            },
            0,
            0,
        );
        assert!((averages.tokens() - 2_000.0).abs() < 1e-9);
        averages.sample(Load::default(), 0, 0);
        assert!((averages.tokens() - 2_000.0).abs() < 1e-9);

        let own = Load {
            requests: 1,
            queued_tokens: 500,
            ..Load::default()
        };
        for _ in 0..100 {
            averages.sample(own, 8, 6);
        }
        assert!((averages.tokens() - 500.0).abs() < 1.0);
        assert!((averages.external_share() - 0.75).abs() < 0.01);

        assert!(averages.is_due(5));
        assert!(!averages.is_due(SAMPLE_US));
        assert!(averages.is_due(SAMPLE_US + 5));
    }
}
