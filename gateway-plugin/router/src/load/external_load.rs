//! [`ExternalLoad`] estimates the load that no connected gateway has sent. It comes from unreachable gateways, and from
//! applications that bypass the gateways.
//!
//! Engines report how many requests they have, but not how long the prompts are. External requests are assumed to be as
//! large as this gateway's average request, and to drain at the worker's prefill rate after the report.
//!
//! The fields are updated one by one, so a reader may briefly see a mix of two reports.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use covey_mesh::input::Load;

use crate::clock::{AtomicInstant, Instant};

/// How long a report stays valid.
const REPORT_VALIDITY: Duration = Duration::from_secs(10);
/// A request count that stays the same for longer is ignored, because a stalled engine keeps reporting its last value.
const UNCHANGED_MAX: Duration = Duration::from_secs(15);
/// The weight of the newest sample in the exponentially weighted moving averages (EWMA).
const EWMA_WEIGHT: f64 = 0.1;
/// The minimum time between two samples.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// The assumed tokens per request until this gateway has sent a request.
const PRIOR_TOKENS: f64 = 1_024.0;
/// The earliest time that is recorded, because [`Instant::ZERO`] means that nothing has happened yet.
const EARLIEST: Instant = Instant::from_micros(1);

/// The external load at one worker, as of its last report.
#[derive(Debug, Default)]
pub(crate) struct ExternalLoad {
    /// All requests that the worker reported.
    reported: AtomicU32,
    /// The reported requests that no connected gateway has sent.
    requests: AtomicU32,
    /// The estimated uncomputed tokens of the external requests.
    queued_tokens: AtomicU64,
    /// The time of the report, or [`Instant::ZERO`] before the first.
    reported_at: AtomicInstant,
    /// The time at which `reported` last changed.
    same_since: AtomicInstant,
}

impl ExternalLoad {
    /// Records that the worker has `reported` requests, of which `external` are external with about `tokens_each`
    /// uncomputed tokens.
    pub(crate) fn report(&self, reported: u32, external: u32, tokens_each: f64, now: Instant) {
        let before = self.reported.swap(reported, Ordering::Relaxed);
        if before != reported || self.reported_at.get() == Instant::ZERO {
            self.same_since.set(now);
        }

        let queued_tokens = (f64::from(external) * tokens_each) as u64;
        self.requests.store(external, Ordering::Relaxed);
        self.queued_tokens.store(queued_tokens, Ordering::Relaxed);
        self.reported_at.set(now.max(EARLIEST));
    }

    /// Returns whether there is a recent report whose request count is not stuck.
    fn is_valid(&self, now: Instant) -> bool {
        let reported_at = self.reported_at.get();
        let unchanged_for = reported_at - self.same_since.get();
        reported_at > Instant::ZERO
            && now - reported_at <= REPORT_VALIDITY
            && unchanged_for <= UNCHANGED_MAX
    }

    /// Returns the external load that is probably left by now.
    ///
    /// `accounted` is the number of tokens that connected gateways have queued at the worker. `tokens_in` returns how
    /// many tokens the worker prefills in a given time.
    pub(crate) fn remaining(
        &self,
        accounted: u64,
        now: Instant,
        tokens_in: impl Fn(Duration) -> u64,
    ) -> Load {
        let requests = self.requests.load(Ordering::Relaxed);
        if requests == 0 || !self.is_valid(now) {
            return Load::default();
        }

        let elapsed = now - self.reported_at.get();
        let queued = self.queued_tokens.load(Ordering::Relaxed);
        // The worker divides its time between external and accounted tokens in proportion to their amounts.
        let share = queued as f64 / queued.saturating_add(accounted).max(1) as f64;
        let done = (tokens_in(elapsed) as f64 * share) as u64;

        Load {
            requests,
            queued_tokens: queued.saturating_sub(done),
            ..Load::default()
        }
    }

    /// Returns the number of reported requests and how many of them are external. Both are 0 without a valid report.
    pub(crate) fn counts(&self, now: Instant) -> (u32, u32) {
        if !self.is_valid(now) {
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
    sampled_at: AtomicInstant,
}

impl Averages {
    /// Returns whether a sample is due, and if so, starts the next sampling interval.
    pub(crate) fn is_due(&self, now: Instant) -> bool {
        let sampled_at = self.sampled_at.get();
        let is_due = sampled_at == Instant::ZERO || now - sampled_at >= SAMPLE_INTERVAL;
        if is_due {
            self.sampled_at.set(now.max(EARLIEST));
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

    const PACE: fn(Duration) -> u64 = |elapsed| elapsed.as_millis() as u64;

    fn at(seconds: u64) -> Instant {
        Instant::ZERO + Duration::from_secs(seconds)
    }

    #[test]
    fn reported_load_is_computed_and_expires() {
        let external_load = ExternalLoad::default();
        assert_eq!(external_load.remaining(0, at(0), PACE), Load::default());

        external_load.report(5, 3, 1_000.0, at(1));
        let expired_at = at(11) + Duration::from_micros(1);
        let queued = |now, accounted| {
            let remaining = external_load.remaining(accounted, now, PACE);
            assert_eq!(remaining.requests, 3);
            remaining.queued_tokens
        };
        assert_eq!(
            [1, 3, 9].map(|second| queued(at(second), 0)),
            [3_000, 1_000, 0]
        );
        assert_eq!(
            queued(at(3), 3_000),
            2_000,
            "half of the computed tokens belonged to other requests"
        );
        assert_eq!(
            queued(at(1) - Duration::from_millis(500), 0),
            3_000,
            "the clock went back"
        );
        assert_eq!(
            external_load.remaining(0, expired_at, PACE),
            Load::default()
        );
        assert_eq!(external_load.counts(at(1)), (5, 3));
        assert_eq!(external_load.counts(expired_at), (0, 0));

        external_load.report(0, 0, 1_000.0, at(4));
        assert_eq!(external_load.remaining(0, at(4), PACE), Load::default());
    }

    #[test]
    fn unchanged_gauges_are_ignored() {
        let external_load = ExternalLoad::default();
        for second in 1..=16 {
            external_load.report(106, 106, 1_000.0, at(second));
        }
        assert_eq!(external_load.counts(at(16)), (106, 106));

        external_load.report(106, 106, 1_000.0, at(17));
        assert_eq!(external_load.counts(at(17)), (0, 0));
        assert_eq!(external_load.remaining(0, at(17), PACE), Load::default());

        external_load.report(105, 105, 1_000.0, at(18));
        assert_eq!(external_load.counts(at(18)), (105, 105));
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

        let first = Instant::from_micros(5);
        assert!(averages.is_due(first));
        assert!(!averages.is_due(Instant::ZERO + SAMPLE_INTERVAL));
        assert!(averages.is_due(first + SAMPLE_INTERVAL));
    }
}
