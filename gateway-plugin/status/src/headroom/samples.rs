//! [`Samples`] is a pool's recent history, from which moving averages are taken.

use std::collections::VecDeque;

/// How long samples are kept.
pub(super) const HISTORY_MS: u64 = 240_000;

/// A pool's state at one moment.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Sample {
    pub(crate) at_ms: u64,
    /// The number of workers that can take requests.
    pub(crate) workers: f64,
    /// The number of requests queued in gateways and engines.
    pub(crate) waiting: f64,
    /// The number of requests that engines are running.
    pub(crate) running: f64,
    /// The number of workers that have any requests.
    pub(crate) busy_workers: f64,
    /// The number of caches that the live conversations would fill.
    pub(crate) full_caches: f64,
    /// The number of conversations that started in the preceding minute.
    pub(crate) conversations: f64,
}

/// The samples of the last [`HISTORY_MS`], oldest first.
#[derive(Debug, Default)]
pub(super) struct Samples(VecDeque<Sample>);

impl Samples {
    pub(super) fn push(&mut self, sample: Sample) {
        self.0.retain(|old| sample.at_ms - old.at_ms <= HISTORY_MS);
        self.0.push_back(sample);
    }

    /// Returns the values in the last `period_ms`, which always include the latest one.
    pub(super) fn last(
        &self,
        period_ms: u64,
        read: fn(&Sample) -> f64,
    ) -> impl Iterator<Item = f64> {
        let latest_ms = self.0.back().map_or(0, |sample| sample.at_ms);
        let newest_first = self.0.iter().rev();
        newest_first
            .take_while(move |sample| latest_ms - sample.at_ms <= period_ms)
            .map(read)
    }

    /// Averages a value over the last `period_ms`. Returns 0 without samples.
    pub(super) fn mean(&self, period_ms: u64, read: fn(&Sample) -> f64) -> f64 {
        let count = self.last(period_ms, read).count().max(1);
        self.last(period_ms, read).sum::<f64>() / count as f64
    }
}
