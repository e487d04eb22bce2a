//! [`Predictions`]: the counters of predicted and reported cached tokens, for the metrics.
//!
//! The counters contain only predictions that should be exact. The cause is found by [`crate::prediction::Detector`].

use std::sync::atomic::{AtomicU64, Ordering};

use strum::EnumCount as _;

use super::detector::Observation;
use crate::index::UnknownRule;

/// Upper bounds of the error histogram in tokens.
pub const ERROR_BUCKETS_TOKENS: [u64; 7] = [0, 16, 64, 256, 1_024, 4_096, 16_384];

/// Results of all comparisons.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PredictionStats {
    /// Numbers of requests with an exact, a too high and a too low prediction.
    pub requests: [u64; 3],
    /// Numbers of tokens that were predicted and reported, only predicted, and only reported.
    pub tokens: [u64; 3],
    /// Number of requests in each bucket of [`ERROR_BUCKETS_TOKENS`]. The last number counts errors above all bounds.
    pub errors: [u64; 8],
    /// Number of decisions for a worker whose KV events cannot be used, for each [`UnknownRule`].
    pub unknown_rules: [u64; UnknownRule::COUNT],
}

/// Counters of the comparisons.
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
        let at = 1 + usize::from(predicted < reported);
        self.requests[if error == 0 { 0 } else { at }].fetch_add(1, Ordering::Relaxed);
        self.tokens[0].fetch_add(predicted.min(reported), Ordering::Relaxed);
        self.tokens[at].fetch_add(error, Ordering::Relaxed);
        let bucket = ERROR_BUCKETS_TOKENS.partition_point(|bound| *bound < error);
        self.errors[bucket].fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the counters.
    #[must_use]
    pub fn snapshot(&self) -> PredictionStats {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        PredictionStats {
            requests: self.requests.each_ref().map(read),
            tokens: self.tokens.each_ref().map(read),
            errors: self.errors.each_ref().map(read),
            unknown_rules: self.unknown_rules.each_ref().map(read),
        }
    }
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
        assert_eq!(
            (outcomes.requests, outcomes.tokens),
            ([1, 2, 1], [128, 100_096, 16])
        );
        assert_eq!(outcomes.errors, [1, 1, 0, 1, 0, 0, 0, 1]);
    }
}
