//! Seeded random numbers. Each part of the simulation has its own stream, so an extra draw in one part does not affect
//! the others.

use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// A sequence of random numbers.
#[derive(Debug)]
pub(super) struct SeededRng(ChaCha8Rng);

impl SeededRng {
    /// Creates the stream labelled `concern`.
    pub(super) fn new(seed: u64, concern: &str) -> Self {
        Self(ChaCha8Rng::seed_from_u64(xxh3_64_with_seed(
            concern.as_bytes(),
            seed,
        )))
    }

    /// Returns a number below `n`, or 0 if `n` is 0.
    pub(super) fn below(&mut self, n: u64) -> u64 {
        self.0.next_u64() % n.max(1)
    }

    /// Returns a number from `low` to `high`, both included.
    pub(super) fn between(&mut self, low: u64, high: u64) -> u64 {
        low + self.below(high - low + 1)
    }

    /// Like `between`, with equal probability for each power of two. `low` is at least 1.
    pub(super) fn log_between(&mut self, low: u64, high: u64) -> u64 {
        let from = u64::from(low.ilog2());
        let to = u64::from(high.ilog2());
        let magnitude = 1u64 << self.between(from, to);
        (magnitude + self.below(magnitude)).clamp(low, high)
    }

    /// Returns `true` with the given probability.
    pub(super) fn happens(&mut self, permille: u64) -> bool {
        self.below(1_000) < permille
    }

    /// Returns one of the items.
    pub(super) fn one_of<T: Copy>(&mut self, items: &[T]) -> T {
        items[usize::try_from(self.below(items.len() as u64)).expect("an index")]
    }

    /// Fills `bytes` with random numbers.
    pub(super) fn fill(&mut self, bytes: &mut [u8]) {
        self.0.fill_bytes(bytes);
    }
}
