//! [`ModelCounters`]: requests, tokens and latencies by model.
//!
//! Upholds I9: only names that workers or settings provide become labels, and their number is bounded.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::tokens::TokenCounts;

/// Label of requests whose model does not exist or was not read.
pub(crate) const UNKNOWN: &str = "(unknown)";
/// Label of the models beyond [`MODELS_MAX`].
const OTHER: &str = "(other)";
const MODELS_MAX: usize = 1_024;
/// Time after its last request for which a model that no longer exists keeps its series.
const RETENTION: Duration = Duration::from_secs(3_600);

/// Upper bounds of the time to first token, in seconds. A cold start takes minutes.
const FIRST_TOKEN_BOUNDS: [f64; 16] = [
    0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 0.75, 1.0, 2.5, 5.0, 10.0, 20.0, 60.0, 180.0, 600.0,
];
/// Upper bounds of the time per output token, in seconds.
const PER_TOKEN_BOUNDS: [f64; 13] = [
    0.0025, 0.005, 0.01, 0.015, 0.02, 0.03, 0.05, 0.075, 0.1, 0.15, 0.25, 0.5, 1.0,
];

/// The counters of all models that had requests.
#[derive(Debug, Default)]
pub(crate) struct ModelCounters(Mutex<BTreeMap<String, ModelCounts>>);

impl ModelCounters {
    /// Changes the counters of a model.
    pub(crate) fn update(&self, model: &str, change: impl FnOnce(&mut ModelCounts)) {
        let mut models = self.0.lock();
        let has_room = models.len() < MODELS_MAX || model == UNKNOWN || models.contains_key(model);
        let counts = models
            .entry(if has_room { model } else { OTHER }.to_owned())
            .or_default();
        counts.updated = Instant::now();
        change(counts);
    }

    /// Returns the counters, and drops those of models that were removed long ago.
    pub(crate) fn snapshot(&self, exists: impl Fn(&str) -> bool) -> BTreeMap<String, ModelCounts> {
        let mut models = self.0.lock();
        models.retain(|model, counts| {
            model == UNKNOWN || exists(model) || counts.updated.elapsed() < RETENTION
        });
        models.clone()
    }
}

/// The counters of one model.
#[derive(Clone, Debug)]
pub(crate) struct ModelCounts {
    /// Number of requests by status code, of which fewer than 1,000 exist.
    pub(crate) requests: BTreeMap<u16, u64>,
    pub(crate) tokens: TokenCounts,
    /// The cached tokens that this gateway knew of only through other gateways.
    pub(crate) through_mesh_tokens: u64,
    pub(crate) first_token: Buckets,
    pub(crate) per_output_token: Buckets,
    updated: Instant,
}

impl Default for ModelCounts {
    fn default() -> Self {
        Self {
            requests: BTreeMap::new(),
            tokens: TokenCounts::default(),
            through_mesh_tokens: 0,
            first_token: Buckets::new(&FIRST_TOKEN_BOUNDS),
            per_output_token: Buckets::new(&PER_TOKEN_BOUNDS),
            updated: Instant::now(),
        }
    }
}

/// A histogram of durations with fixed bounds.
#[derive(Clone, Debug)]
pub(crate) struct Buckets {
    /// Upper bounds in seconds, each with a count that does not include smaller buckets.
    pub(crate) counts: Vec<(f64, u64)>,
    pub(crate) sum_seconds: f64,
}

impl Buckets {
    fn new(bounds: &[f64]) -> Self {
        let bounds = bounds.iter().copied().chain([f64::INFINITY]);
        Self {
            counts: bounds.map(|bound| (bound, 0)).collect(),
            sum_seconds: 0.0,
        }
    }

    pub(crate) fn record(&mut self, duration: Duration) {
        let seconds = duration.as_secs_f64();
        let at = self.counts.partition_point(|(bound, _)| *bound < seconds);
        self.counts[at].1 += 1;
        self.sum_seconds += seconds;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adapters_that_come_and_go_cause_a_bounded_number_of_series() {
        let counters = ModelCounters::default();
        for nth in 0..MODELS_MAX + 50 {
            counters.update(&format!("adapter-{nth}"), |counts| {
                counts.tokens.cached += 1
            });
        }
        let snapshot = counters.snapshot(|_| false);
        assert_eq!(
            (snapshot.len(), snapshot[OTHER].tokens.cached),
            (MODELS_MAX + 1, 50)
        );
    }
}
