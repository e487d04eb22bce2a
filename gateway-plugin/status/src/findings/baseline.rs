//! A [`Baseline`] is the usual mix of successes and failures for a pool or a tenant.
//!
//! Some clients always send a share of invalid requests, so a fixed threshold for 4xx errors would either miss outages
//! or raise false alarms. Instead, recent requests are compared with the baseline by a
//! [G-test](https://en.wikipedia.org/wiki/G-test). The baseline stops learning while failures surge, so an outage never
//! becomes normal.

use serde::{Deserialize, Serialize};
use strum::{EnumCount as _, VariantArray as _};

use crate::results::counts::Counts;
use crate::results::errors::FailureClass;
use crate::results::{MINUTE_MS, Results, STEP_MS, Window};

/// The G statistic that proves a surge. Chance exceeds it in one of 20,000 tests.
const PROVEN_G: f64 = 15.0;
/// The G statistic at which learning pauses until the case is clear.
const SUSPECTED_G: f64 = 5.0;
/// In a surge, the odds that a request fails are at least this multiple of the usual odds.
const ODDS_FACTOR: f64 = 2.0;
/// In a surge, failures per second are at least this multiple of the usual rate. Otherwise, a constant trickle of
/// errors would look like a surge whenever the other traffic ends.
const RATE_FACTOR: f64 = 1.5;
/// To start a surge, the failures must also exceed the usual rate by this many standard deviations.
const RATE_DEVIATIONS: f64 = 5.0;
/// Fewer failures than this could be one person's typos.
const FAILURES_MIN: f64 = 5.0;
/// Failures are learned only after this delay, so that the start of an outage can be recognized first.
const LEARNING_DELAY_MS: u64 = 30_000;
/// How many requests the usual mix is based on. It does not age while there is no traffic.
const MIX_REQUESTS_MAX: f64 = 2_000.0;
/// The shortest period over which a peak rate is measured.
const RATE_SECONDS_MIN: f64 = 10.0;
/// The time constant of the usual rates.
const RATE_SECONDS_MAX: f64 = 120.0;
/// The periods in which a drop in successes is looked for, with the standard deviations that each one discounts. The
/// short period reacts sooner, but gives chance more attempts.
const DROP_PERIODS: [(u64, f64); 2] = [(2 * STEP_MS, 1.0), (MINUTE_MS, 0.0)];

/// Whether one class of failures has become more common.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Surge {
    None,
    /// The failure rate is higher than usual, but that may well be chance.
    Possible,
    Suspected,
    Proven,
}

/// The usual outcomes of one pool's or tenant's requests.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Baseline {
    mix: Tally,
    rates: Tally,
    /// The highest usual success rate so far, which does not fade while the client is idle.
    pub(super) peak_per_s: f64,
    /// Requests from this time on have not been learned yet.
    #[serde(skip)]
    learned_until_ms: u64,
}

/// Weighted request counts.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct Tally {
    seconds: f64,
    pub(super) completed: f64,
    failures: [f64; FailureClass::COUNT],
}

impl Baseline {
    /// Makes the baseline learn only from requests at or after `start_ms`.
    pub(super) const fn starting_at(mut self, start_ms: u64) -> Self {
        self.learned_until_ms = start_ms;
        self
    }

    /// Returns how many successes the baseline is based on.
    pub(super) const fn successes(&self) -> f64 {
        self.mix.completed
    }

    pub(super) fn successes_per_s(&self) -> f64 {
        self.rates.completed / self.rates.seconds.max(1.0)
    }

    /// Sums the requests that have not been learned yet.
    pub(super) fn unlearned(&self, window: &Window, now_ms: u64) -> Tally {
        let period_ms = now_ms.saturating_sub(self.learned_until_ms).min(MINUTE_MS);
        let mut tally = Tally {
            seconds: period_ms as f64 / 1e3,
            ..Tally::default()
        };

        for (at_ms, counts) in &window.buckets {
            if *at_ms >= self.learned_until_ms {
                tally.add(counts);
            }
        }
        tally
    }

    /// Compares one class of failures in the `recent` requests with the baseline.
    pub(super) fn surge(&self, class: FailureClass, recent: &Tally) -> Surge {
        let failures = recent.failures[class as usize];
        let usual_failures = self.mix.failures[class as usize];
        let usual_per_s = self.rates.failures[class as usize] / self.rates.seconds.max(1.0);

        let has_higher_odds =
            failures * self.mix.completed > ODDS_FACTOR * usual_failures * recent.completed;
        let has_higher_rate = failures > RATE_FACTOR * usual_per_s * recent.seconds;
        if !has_higher_odds || !has_higher_rate {
            return Surge::None;
        }

        let expected = usual_per_s * recent.seconds;
        if failures < expected + RATE_DEVIATIONS * expected.sqrt() {
            return Surge::Possible;
        }

        let separate = log_likelihood(failures, recent.completed)
            + log_likelihood(usual_failures, self.mix.completed);
        let pooled = log_likelihood(
            failures + usual_failures,
            recent.completed + self.mix.completed,
        );
        match 2.0 * (separate - pooled) {
            PROVEN_G.. if failures >= FAILURES_MIN => Surge::Proven,
            SUSPECTED_G.. => Surge::Suspected,
            _ => Surge::Possible,
        }
    }

    /// Returns by how many standard deviations the recent successes fall short of the usual rate.
    pub(super) fn success_drop(&self, window: &Window, results: &Results) -> f64 {
        let mut largest_drop: f64 = 0.0;
        for (period_ms, discount) in DROP_PERIODS {
            // Tenants are counted in coarse steps, so the period starts at a step.
            let covered_ms = period_ms - STEP_MS + results.now_ms % STEP_MS + 1;
            let observed = window.sum_last(results.now_ms, covered_ms).completed() as f64;
            let seconds = results.stepped_seconds(period_ms).min(self.rates.seconds);

            let expected = self.successes_per_s() * seconds;
            let drop = (expected - observed) / expected.max(1.0).sqrt();
            largest_drop = largest_drop.max(drop - discount);
        }
        largest_drop
    }

    /// Learns the window's buckets in order, up to the first one that has recent failures or may still grow.
    /// `bucket_ms` is their width.
    pub(super) fn learn(&mut self, window: &Window, bucket_ms: u64, now_ms: u64) {
        // Older requests have left the window, so their time must not dilute the rates.
        let start_ms = self.learned_until_ms.max(now_ms.saturating_sub(MINUTE_MS));
        let mut end_ms = now_ms - now_ms % bucket_ms;

        for (at_ms, counts) in window
            .buckets
            .iter()
            .filter(|(at_ms, _)| *at_ms >= start_ms)
        {
            let has_failures = counts.failures(FailureClass::VARIANTS) > 0;
            let delay_ms = if has_failures {
                LEARNING_DELAY_MS
            } else {
                bucket_ms
            };
            if now_ms < at_ms + delay_ms {
                end_ms = *at_ms;
                break;
            }
            // A trickle of errors through a quiet night says nothing about their share in normal traffic.
            if window.minute.completed() > 0 {
                self.mix.add(counts);
            }
            self.rates.add(counts);
        }

        self.learned_until_ms = end_ms.max(start_ms);
        self.rates.seconds += (self.learned_until_ms - start_ms) as f64 / 1e3;
        self.rates.shrink(RATE_SECONDS_MAX / self.rates.seconds);
        self.mix.shrink(MIX_REQUESTS_MAX / self.mix.completed);
        self.peak_per_s = self
            .peak_per_s
            .max(self.rates.completed / self.rates.seconds.max(RATE_SECONDS_MIN));
    }
}

impl Tally {
    /// Returns the failures of one class as a fraction of those failures and the successes.
    pub(super) fn share(&self, class: FailureClass) -> f64 {
        let failures = self.failures[class as usize];
        failures / (failures + self.completed).max(1.0)
    }

    fn add(&mut self, counts: &Counts) {
        self.completed += counts.completed() as f64;
        for &class in FailureClass::VARIANTS {
            self.failures[class as usize] += counts.failures(&[class]) as f64;
        }
    }

    /// Scales all values by `factor`, if it is below 1.
    fn shrink(&mut self, factor: f64) {
        if factor < 1.0 {
            self.seconds *= factor;
            self.completed *= factor;
            self.failures = self.failures.map(|count| count * factor);
        }
    }
}

/// Returns the log-likelihood of these outcomes, given their own failure rate.
fn log_likelihood(failures: f64, successes: f64) -> f64 {
    let total = failures + successes;
    [failures, successes]
        .into_iter()
        .filter(|count| *count > 0.0)
        .map(|count| count * (count / total).ln())
        .sum()
}
