//! [`Correction`]: lowers the predictions for a worker that keeps reporting far fewer cached tokens.
//!
//! It is local to this gateway. Reports never remove replicated coverage, because a client can cause them.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

/// Number of far too high predictions in a row from which predictions are lowered. Single ones result from evictions.
const MISSES_MIN: u32 = 3;
/// Smallest error that counts, in tokens, if the blocks of the engine are not larger. Text is compared in blocks, too.
const ERROR_TOKENS_MIN: u64 = 64;

/// The factor for the predictions of one worker.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Correction {
    /// Reported tokens for each predicted one, 0 to 1.
    pub factor: f64,
    /// Whether the worker has ever reported a cached token. If not, the factor does not affect routing: SGLang without
    /// `--enable-cache-report` reports 0 in the responses API although its cache works.
    pub is_certain: bool,
}

impl Default for Correction {
    fn default() -> Self {
        Self {
            factor: 1.0,
            is_certain: false,
        }
    }
}

/// The recent far too high predictions of one worker. If two threads update it, an update may be lost.
#[derive(Debug, Default)]
pub(crate) struct Misses {
    in_a_row: AtomicU32,
    /// Mean of their reported tokens for each predicted one, as the bits of an `f32`.
    ratio: AtomicU32,
    has_reported_a_hit: AtomicBool,
}

impl Misses {
    pub(crate) fn correction(&self) -> Correction {
        let ratio = f64::from(f32::from_bits(self.ratio.load(Ordering::Relaxed)));
        let applies = self.in_a_row.load(Ordering::Relaxed) >= MISSES_MIN;
        Correction {
            factor: if applies { ratio } else { 1.0 },
            is_certain: self.has_reported_a_hit.load(Ordering::Relaxed),
        }
    }

    /// Records a prediction without the correction, and the report. `block_tokens` is the engine's block size, or 0.
    pub(crate) fn record(&self, claimed_tokens: u64, reported_tokens: u64, block_tokens: u32) {
        if reported_tokens > 0 {
            self.has_reported_a_hit.store(true, Ordering::Relaxed);
        }
        let error_min = ERROR_TOKENS_MIN.max(block_tokens.into());
        if claimed_tokens <= error_min {
            return;
        }
        if reported_tokens.saturating_mul(2) >= claimed_tokens {
            return self.in_a_row.store(0, Ordering::Relaxed);
        }
        if claimed_tokens - reported_tokens > error_min {
            let count = (self.in_a_row.load(Ordering::Relaxed) + 1).min(MISSES_MIN);
            let old = f32::from_bits(self.ratio.load(Ordering::Relaxed));
            let new = reported_tokens as f32 / claimed_tokens as f32;
            let mean = old + (new - old) / count as f32;
            self.ratio.store(mean.to_bits(), Ordering::Relaxed);
            self.in_a_row.store(count, Ordering::Relaxed);
        }
    }

    /// Forgets the misses, because the engine has restarted.
    pub(crate) fn forget(&self) {
        self.in_a_row.store(0, Ordering::Relaxed);
    }
}
