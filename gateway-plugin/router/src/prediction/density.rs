//! [`TokenDensity`]: the tokens that the texts of a pool have for each four bytes, learned from the reported usage.
//!
//! English has about 1, code and Chinese have more. The value is local: it never enters hashes or the capacity cut.

use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicU64, Ordering};

/// Estimated length from which a prompt shows the density of its text. In shorter ones, the template dominates.
const TOKENS_MIN: u64 = 256;
/// Plausible densities: 8 bytes for each token, down to one byte and a template. With other reports, the engine has
/// ignored or added a part of the prompt, which any client can cause.
const PLAUSIBLE: RangeInclusive<f64> = 0.5..=4.5;
/// Weight of the newest prompt in the mean.
const MEAN_WEIGHT: f64 = 0.1;
/// Weight of a prompt below the peak. One above it applies at once, because an underestimate fails requests.
const PEAK_WEIGHT: f64 = 0.02;

/// Bits of `f64` values, which are 0 before the first report. If two threads update one, an update may be lost.
#[derive(Debug, Default)]
pub(crate) struct TokenDensity {
    mean: AtomicU64,
    peak: AtomicU64,
}

impl TokenDensity {
    /// Returns the mean of recent prompts, for predictions and load.
    pub(crate) fn mean(&self) -> f64 {
        learned(&self.mean).unwrap_or(1.0)
    }

    /// Returns the density of recent dense prompts, for context lengths.
    pub(crate) fn peak(&self) -> f64 {
        learned(&self.peak).unwrap_or(1.0)
    }

    /// Records the length of a text at four bytes for each token, and the one that its worker reported.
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

fn learned(bits: &AtomicU64) -> Option<f64> {
    Some(f64::from_bits(bits.load(Ordering::Relaxed))).filter(|value| *value > 0.0)
}
