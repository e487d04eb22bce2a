//! Seeded random number generation. Each concern, such as network delays or faults, has an independent stream, so an
//! extra draw in one part of the simulation does not affect the others.

use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// A deterministic random number generator for one concern.
#[derive(Clone, Debug)]
pub struct Random(ChaCha8Rng);

impl Random {
    /// Creates a generator. The `concern` label is hashed into the seed, so renaming it changes the stream.
    #[must_use]
    pub fn new(seed: u64, concern: &str) -> Self {
        let stream_seed = xxh3_64_with_seed(concern.as_bytes(), seed);
        Self(ChaCha8Rng::seed_from_u64(stream_seed))
    }

    /// Returns 64 random bits.
    pub fn next_u64(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// Returns a number below `bound`, or 0 if `bound` is 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        if bound == 0 {
            0
        } else {
            self.next_u64() % bound
        }
    }

    /// Returns an index into a list of this length, or 0 if the list is empty.
    pub fn index(&mut self, length: usize) -> usize {
        self.below(length as u64) as usize
    }

    /// Returns a number in `from..=to`, or `from` if the range is empty.
    pub fn between(&mut self, from: u64, to: u64) -> u64 {
        from + self.below(to.saturating_sub(from) + 1)
    }

    /// Returns `true` with probability `p`.
    pub fn chance(&mut self, p: f64) -> bool {
        self.next_f64() < p
    }

    /// Returns a number in `0.0..1.0`.
    pub fn next_f64(&mut self) -> f64 {
        // An `f64` has 53 bits of precision.
        (self.next_u64() >> 11) as f64 / (1u64 << 53) as f64
    }

    /// Returns an exponentially distributed number.
    pub fn exponential(&mut self, mean: f64) -> f64 {
        -mean * (1.0 - self.next_f64()).ln()
    }

    /// Returns a number from the standard normal distribution, by the Box-Muller transform.
    pub fn normal(&mut self) -> f64 {
        self.exponential(2.0).sqrt() * (std::f64::consts::TAU * self.next_f64()).cos()
    }

    /// Samples `0..count` from an approximate Zipf distribution, in which the probability of `n` is proportional to `1
    /// / (n + 1)^exponent`.
    pub fn zipf(&mut self, count: u64, exponent: f64) -> u64 {
        if exponent == 0.0 {
            return self.below(count);
        }

        // Use inverse transform sampling on the continuous power law, then round to the nearest rank. An exponent of 1
        // is a special case, because the general formula would divide by zero.
        let from = 0.5_f64;
        let to = count as f64 + 0.5;
        let power = 1.0 - exponent;
        let rank = if power.abs() < 1e-6 {
            self.log_uniform(from, to)
        } else {
            (from.powf(power) + self.next_f64() * (to.powf(power) - from.powf(power)))
                .powf(power.recip())
        };

        (rank.round() as u64).clamp(1, count) - 1
    }

    /// Returns a log-uniform number between `from` and `to`, which must be positive.
    pub fn log_uniform(&mut self, from: f64, to: f64) -> f64 {
        (from.ln() + self.next_f64() * (to.ln() - from.ln())).exp()
    }

    /// Returns a log-uniform probability, rounded to millionths so that printing and parsing preserve it.
    pub fn log_uniform_probability(&mut self, from: f64, to: f64) -> f64 {
        (self.log_uniform(from, to) * 1e6).round() / 1e6
    }

    /// Returns a log-uniform integer between `from` and `to`.
    pub fn log_uniform_int(&mut self, from: u64, to: u64) -> u64 {
        self.log_uniform(from as f64, to as f64 + 0.999) as u64
    }

    /// Returns an integer with a log-uniform magnitude between `from` and `to`, and a random sign.
    pub fn log_uniform_signed(&mut self, from: u64, to: u64) -> i64 {
        let value = self.log_uniform_int(from, to) as i64;
        if self.chance(0.5) { value } else { -value }
    }

    /// Shuffles a list with the Fisher-Yates algorithm.
    pub fn shuffle<T>(&mut self, list: &mut [T]) {
        for last in (1..list.len()).rev() {
            list.swap(last, self.index(last + 1));
        }
    }
}
