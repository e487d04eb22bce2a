//! [`Predictions`] counts how well predicted cache hits match the reported ones, for metrics.
//!
//! Estimates from text are left out, because they are not expected to be exact. [`Detector`](crate::prediction::Detector) diagnoses
//! the cause of errors.

use std::sync::atomic::{AtomicU64, Ordering};

use strum::EnumCount as _;

use crate::index::UnknownRule;
use crate::prediction::Observation;

/// The upper bounds of the error histogram's buckets.
pub const ERROR_BUCKETS_TOKENS: [u64; 7] = [0, 16, 64, 256, 1_024, 4_096, 16_384];

// Indexes into the `requests` and `tokens` counters.
const CORRECT: usize = 0;
const TOO_HIGH: usize = 1;
const TOO_LOW: usize = 2;

/// A snapshot of the [`Predictions`] counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PredictionStats {
    /// The number of requests whose prediction was exact, too high and too low, in this order.
    pub requests: [u64; 3],
    /// The number of tokens that were both predicted and reported, only predicted, and only reported.
    pub tokens: [u64; 3],
    /// A histogram of requests by absolute error: the buckets of [`ERROR_BUCKETS_TOKENS`] and an overflow bucket.
    pub errors: [u64; 8],
    /// The number of requests routed to a worker whose KV events cannot be used, by [`UnknownRule`].
    pub unknown_rules: [u64; UnknownRule::COUNT],
}

/// The prediction accuracy counters of one router. [`PredictionStats`] describes the fields.
#[derive(Debug, Default)]
pub struct Predictions {
    requests: [AtomicU64; 3],
    tokens: [AtomicU64; 3],
    errors: [AtomicU64; 8],
    unknown_rules: [AtomicU64; UnknownRule::COUNT],
}

impl Predictions {
    /// Records the usage that a worker reported.
    pub(crate) fn record(&self, observation: Observation) {
        if let Some(reported) = observation.reported_tokens
            && !observation.is_estimate
        {
            self.count(observation.predicted_tokens, reported);
        }
    }

    /// Records a decision for a worker whose KV events cannot be used.
    pub(crate) fn count_unknown(&self, unknown: UnknownRule) {
        self.unknown_rules[unknown as usize].fetch_add(1, Ordering::Relaxed);
    }

    fn count(&self, predicted: u64, reported: u64) {
        let error = predicted.abs_diff(reported);
        let direction = if predicted < reported {
            TOO_LOW
        } else {
            TOO_HIGH
        };
        let verdict = if error == 0 { CORRECT } else { direction };

        self.requests[verdict].fetch_add(1, Ordering::Relaxed);
        self.tokens[CORRECT].fetch_add(predicted.min(reported), Ordering::Relaxed);
        self.tokens[direction].fetch_add(error, Ordering::Relaxed);

        let bucket = ERROR_BUCKETS_TOKENS.partition_point(|bound| *bound < error);
        self.errors[bucket].fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the counters.
    #[must_use]
    pub fn snapshot(&self) -> PredictionStats {
        PredictionStats {
            requests: load_all(&self.requests),
            tokens: load_all(&self.tokens),
            errors: load_all(&self.errors),
            unknown_rules: load_all(&self.unknown_rules),
        }
    }
}

fn load_all<const N: usize>(counters: &[AtomicU64; N]) -> [u64; N] {
    counters
        .each_ref()
        .map(|counter| counter.load(Ordering::Relaxed))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_counted_by_sign_and_size() {
        let predictions = Predictions::default();
        for (predicted, reported) in [(64, 64), (160, 64), (0, 16), (100_000, 0)] {
            predictions.count(predicted, reported);
        }

        let outcomes = predictions.snapshot();
        assert_eq!(outcomes.requests, [1, 2, 1]);
        assert_eq!(outcomes.tokens, [128, 100_096, 16]);
        assert_eq!(outcomes.errors, [1, 1, 0, 1, 0, 0, 0, 1]);
    }
}
