//! Estimates the load of requests that do not belong to connected gateways: those of unreachable gateways, and of
//! clients that bypass the gateways.
//!
//! Engines report their number of requests every few seconds, but not the size of prompts. Additional requests are
//! assumed to be as large as the average of this gateway's requests, and the worker to compute them since the report.
//! Ignores gauges that have not changed for 15 s, because a stalled engine keeps reporting its last value.
//!
//! If two threads update it at the same time, values may be mixed.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use covey_mesh::input::Load;

/// Time for which a report is valid, in microseconds.
const VALID_US: u64 = 10_000_000;
/// Time after which an unchanged number is ignored, in microseconds.
const UNCHANGED_US_MAX: u64 = 15_000_000;
/// Weight of the newest sample in the averages.
const SHARE_NEW: f64 = 0.1;
/// Minimum time between two samples, in microseconds.
const SAMPLE_US: u64 = 100_000;
/// Number of tokens per request before this gateway has sent one.
const PRIOR_TOKENS: f64 = 1_024.0;

/// Last report of one worker.
#[derive(Debug, Default)]
pub(crate) struct ExternalLoad {
    /// Reported requests.
    reported: AtomicU32,
    /// Requests that do not belong to connected gateways.
    requests: AtomicU32,
    queued_tokens: AtomicU64,
    /// Time of the report, and time at which its number was reported first.
    at_us: AtomicU64,
    same_since_us: AtomicU64,
}

impl ExternalLoad {
    /// Records a report of `reported` requests. `external_load` of them do not belong to connected gateways, and have
    /// `tokens_each` tokens.
    pub(crate) fn report(&self, reported: u32, external_load: u32, tokens_each: f64, now_us: u64) {
        let before = self.reported.swap(reported, Ordering::Relaxed);
        if before != reported || self.at_us.load(Ordering::Relaxed) == 0 {
            self.same_since_us.store(now_us, Ordering::Relaxed);
        }
        self.requests.store(external_load, Ordering::Relaxed);
        self.queued_tokens.store(
            (f64::from(external_load) * tokens_each) as u64,
            Ordering::Relaxed,
        );
        self.at_us.store(now_us.max(1), Ordering::Relaxed);
    }

    fn is_valid(&self, now_us: u64) -> bool {
        let at_us = self.at_us.load(Ordering::Relaxed);
        let unchanged_us = at_us.saturating_sub(self.same_since_us.load(Ordering::Relaxed));
        at_us > 0 && now_us.saturating_sub(at_us) <= VALID_US && unchanged_us <= UNCHANGED_US_MAX
    }

    /// Returns the remaining load. `accounted` are the queued tokens of connected gateways, and `computed` returns the
    /// tokens that the worker computes in a time.
    pub(crate) fn remaining(
        &self,
        accounted: u64,
        now_us: u64,
        computed: impl Fn(u64) -> u64,
    ) -> Load {
        let requests = self.requests.load(Ordering::Relaxed);
        if requests == 0 || !self.is_valid(now_us) {
            return Load::default();
        }
        let since_us = now_us.saturating_sub(self.at_us.load(Ordering::Relaxed));
        let queued = self.queued_tokens.load(Ordering::Relaxed);
        // The worker computes both parts at the same speed.
        let share = queued as f64 / queued.saturating_add(accounted).max(1) as f64;
        let done = (computed(since_us) as f64 * share) as u64;
        Load {
            requests,
            queued_tokens: queued.saturating_sub(done),
            ..Load::default()
        }
    }

    /// Returns the reported requests, and those that do not belong to connected gateways. Both are 0 if the report is
    /// not valid.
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

/// Averages over all workers, as the bits of an `f64`.
#[derive(Debug, Default)]
pub(crate) struct Averages {
    /// Uncomputed tokens per request of this gateway.
    tokens: AtomicU64,
    /// Share of reported requests that do not belong to connected gateways.
    external_load: AtomicU64,
    sampled_us: AtomicU64,
}

impl Averages {
    /// Returns whether the next sample is due.
    pub(crate) fn is_due(&self, now_us: u64) -> bool {
        let sampled_us = self.sampled_us.load(Ordering::Relaxed);
        let is_due = sampled_us == 0 || now_us.saturating_sub(sampled_us) >= SAMPLE_US;
        if is_due {
            self.sampled_us.store(now_us.max(1), Ordering::Relaxed);
        }
        is_due
    }

    /// Adds a sample: the load of this gateway at all workers, the requests that these report, and those that do not
    /// belong to connected gateways.
    pub(crate) fn sample(&self, own: Load, reported: u32, external_load: u32) {
        let moved = |old: &AtomicU64, now: f64, is_first: bool| {
            let before = f64::from_bits(old.load(Ordering::Relaxed));
            let new = if is_first {
                now
            } else {
                before + SHARE_NEW * (now - before)
            };
            old.store(new.to_bits(), Ordering::Relaxed);
        };
        if own.requests > 0 {
            let now = own.queued_tokens as f64 / f64::from(own.requests);
            moved(&self.tokens, now, self.tokens.load(Ordering::Relaxed) == 0);
        }
        if reported > 0 {
            moved(
                &self.external_load,
                f64::from(external_load) / f64::from(reported),
                false,
            );
        }
    }

    /// Returns the number of uncomputed tokens per request.
    pub(crate) fn tokens(&self) -> f64 {
        match self.tokens.load(Ordering::Relaxed) {
            0 => PRIOR_TOKENS,
            bits => f64::from_bits(bits),
        }
    }

    /// Returns the share of reported requests that do not belong to connected gateways.
    pub(crate) fn external_share(&self) -> f64 {
        f64::from_bits(self.external_load.load(Ordering::Relaxed))
    }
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
        assert_eq!(
            (
                external_load.counts(1_000_000),
                external_load.counts(11_000_001)
            ),
            ((5, 3), (0, 0))
        );
        external_load.report(0, 0, 1_000.0, 4_000_000);
        assert_eq!(external_load.remaining(0, 4_000_000, PACE), Load::default());
    }

    #[test]
    fn unchanged_gauges_are_ignored() {
        let external_load = ExternalLoad::default();
        (1..=16).for_each(|second| external_load.report(106, 106, 1_000.0, second * 1_000_000));
        assert_eq!(external_load.counts(16_000_000), (106, 106));
        external_load.report(106, 106, 1_000.0, 17_000_000);
        assert_eq!(
            (
                external_load.counts(17_000_000),
                external_load.remaining(0, 17_000_000, PACE)
            ),
            ((0, 0), Load::default())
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
        (0..100).for_each(|_| {
            averages.sample(
                Load {
                    requests: 1,
                    queued_tokens: 500,
                    ..Load::default()
                },
                8,
                6,
            )
        });
        assert!(
            (averages.tokens() - 500.0).abs() < 1.0
                && (averages.external_share() - 0.75).abs() < 0.01
        );
        assert!(
            averages.is_due(5) && !averages.is_due(SAMPLE_US) && averages.is_due(SAMPLE_US + 5)
        );
    }
}
