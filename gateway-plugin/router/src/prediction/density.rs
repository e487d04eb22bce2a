//! [`TokenDensity`] learns from usage reports how many tokens a pool's prompts have per four bytes of text.
//!
//! The density is about 1 for English, and higher for code and Chinese. It is local to this gateway, and never affects
//! block hashes or the capacity cut.

use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicU64, Ordering};

use covey_crdt::keyspace::{Keyspace, Unit};
use covey_crdt::limits::BYTES_PER_TOKEN;

/// Prompts with fewer estimated tokens are ignored, because the chat template dominates their length.
const TOKENS_MIN: u64 = 256;
/// The plausible densities, from eight bytes per token to one byte per token plus a template. Outside this range, the
/// engine has dropped or added part of the prompt, which any tenant can provoke.
const PLAUSIBLE: RangeInclusive<f64> = 0.5..=4.5;
/// The weight of the newest prompt in the mean, which is an exponentially weighted moving average (EWMA).
const MEAN_WEIGHT: f64 = 0.1;
/// The weight with which a prompt lowers the peak. The peak rises at once, because an underestimate fails requests.
const PEAK_WEIGHT: f64 = 0.02;

/// The mean and peak density, stored as `f64` bits. Both are 0 before the first report. Concurrent updates may
/// overwrite each other, which only loses a sample.
#[derive(Debug, Default)]
pub(crate) struct TokenDensity {
    mean: AtomicU64,
    peak: AtomicU64,
}

impl TokenDensity {
    /// Returns the mean density of recent prompts, for estimating cache hits and load.
    pub(crate) fn mean(&self) -> f64 {
        learned(&self.mean).unwrap_or(1.0)
    }

    /// Returns the mean number of tokens in one of a keyspace's blocks.
    pub(crate) fn block_tokens(&self, keyspace: &Keyspace) -> f64 {
        let units = f64::from(keyspace.block_units);
        match keyspace.unit {
            Unit::Tokens => units,
            Unit::Bytes => units * self.mean() / BYTES_PER_TOKEN as f64,
        }
    }

    /// Returns the density of the densest recent prompts, for deciding whether a prompt fits a context window.
    pub(crate) fn peak(&self) -> f64 {
        learned(&self.peak).unwrap_or(1.0)
    }

    /// Records a prompt's length as estimated at four bytes per token, and as reported by its worker.
    pub(crate) fn record(&self, estimated_tokens: u64, reported_tokens: u64) {
        let new = reported_tokens as f64 / estimated_tokens as f64;
        if estimated_tokens < TOKENS_MIN || !PLAUSIBLE.contains(&new) {
            return;
        }

        let mean = learned(&self.mean).map_or(new, |old| old + (new - old) * MEAN_WEIGHT);
        let peak = new.max(self.peak() + (new - self.peak()) * PEAK_WEIGHT);
        self.mean.store(mean.to_bits(), Ordering::Relaxed);
        self.peak.store(peak.to_bits(), Ordering::Relaxed);
    }
}

/// Reads a stored density, or returns `None` before the first report.
fn learned(bits: &AtomicU64) -> Option<f64> {
    let density = f64::from_bits(bits.load(Ordering::Relaxed));
    (density > 0.0).then_some(density)
}
