//! [`KvUsageHistory`] derives from recent scrapes an upper bound on the KV cache tokens that an engine has used lately.
//!
//! Placements estimate the same quantity from request bodies. The bound keeps a request with a misleading size from
//! making a cache look full of live conversations (I17).

use std::collections::VecDeque;

use crate::clock::Instant;

const SAMPLES_MAX: usize = 128;
/// The bound is this many times the measurement, because engines differ in when and how they count tokens.
const SAFETY_FACTOR: u64 = 2;

/// The token counts of one scrape.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sample {
    /// The scrape includes everything before this time.
    pub(crate) as_of: Instant,
    /// The scrape includes nothing after this time.
    pub(crate) received_at: Instant,
    /// The KV cache tokens that running requests occupy.
    pub(crate) used_tokens: u64,
    /// The prompt and output tokens since the engine started.
    pub(crate) processed_tokens: u64,
}

/// The latest samples of one engine process, oldest first.
#[derive(Debug, Default)]
pub(crate) struct KvUsageHistory(VecDeque<Sample>);

impl KvUsageHistory {
    pub(super) fn record(&mut self, sample: Sample) {
        // Counters fall when an engine restarts, or when two gateways' scrapes arrive out of order.
        while self
            .latest()
            .is_some_and(|latest| latest.processed_tokens > sample.processed_tokens)
        {
            self.0.pop_back();
        }

        if self.0.len() == SAMPLES_MAX {
            self.0.pop_front();
        }
        self.0.push_back(sample);
    }

    pub(crate) fn latest(&self) -> Option<Sample> {
        self.0.back().copied()
    }

    /// Returns the most tokens that can have been in use between `since` and the latest sample. Returns `None` if
    /// the history does not reach back that far.
    pub(crate) fn used_since_max(&self, since: Instant) -> Option<u64> {
        let older = self.0.partition_point(|sample| sample.received_at <= since);
        let first = self.0[older.checked_sub(1)?];
        let last = self.latest()?;

        // A request in this period was running at its start or its end, or else was counted in between.
        let tokens = (last.processed_tokens - first.processed_tokens)
            .saturating_add(first.used_tokens)
            .saturating_add(last.used_tokens);
        Some(tokens.saturating_mul(SAFETY_FACTOR))
    }
}
