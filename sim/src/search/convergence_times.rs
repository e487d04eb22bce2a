//! The distribution of convergence times over a batch of seeds, and regression limits for its percentiles.
//!
//! Invariant I10 requires the replicas to converge within a deadline after the last fault. That deadline allows for the
//! worst sequence of timeouts, so it cannot detect that typical runs have become slower. These limits can.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// Pairs of a percentile and its limit in virtual milliseconds.
///
/// When the limits were chosen, seeds 0..500 measured 1,626, 5,832 and 7,238 ms. The margins cover the variation
/// between batches of 300 seeds. There is no limit for p99, which would depend on only three seeds of such a batch.
const LIMITS_MS: [(usize, u64); 3] = [(50, 2_000), (90, 7_000), (98, 12_000)];
/// How many of the slowest seeds the report lists.
const SLOWEST_SEEDS_SHOWN: usize = 5;

/// The time from the last fault to convergence, as `(virtual milliseconds, seed)` pairs from fastest to slowest.
#[derive(Clone, Debug, Default)]
pub struct ConvergenceTimes(BTreeSet<(u64, u64)>);

impl ConvergenceTimes {
    pub(super) fn record(&mut self, seed: u64, ms: u64) {
        self.0.insert((ms, seed));
    }

    /// Returns a nearest-rank percentile, or 0 if no seed was recorded.
    fn percentile_ms(&self, percent: usize) -> u64 {
        let index = (self.0.len() * percent).div_ceil(100).saturating_sub(1);
        self.0.iter().nth(index).map_or(0, |(ms, _)| *ms)
    }

    /// Returns the percentiles that have a limit, under keys such as `p90`, and the maximum under `max`.
    #[must_use]
    pub fn summary_ms(&self) -> BTreeMap<String, u64> {
        let mut summary = BTreeMap::new();
        for (percent, _) in LIMITS_MS {
            summary.insert(format!("p{percent}"), self.percentile_ms(percent));
        }
        summary.insert("max".to_owned(), self.percentile_ms(100));
        summary
    }

    /// Describes each percentile that exceeds its limit. The result is only meaningful for a few hundred seeds or more.
    #[must_use]
    pub fn exceeded(&self) -> Vec<String> {
        let exceeded = LIMITS_MS.into_iter().filter_map(|(percent, limit_ms)| {
            let ms = self.percentile_ms(percent);
            (ms > limit_ms).then(|| format!("p{percent} is {ms} ms, above {limit_ms} ms"))
        });
        exceeded.collect()
    }
}

impl fmt::Display for ConvergenceTimes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let percentiles = LIMITS_MS.map(|(percent, limit_ms)| {
            let ms = self.percentile_ms(percent);
            format!("p{percent} {ms} (limit {limit_ms})")
        });
        writeln!(f, "convergence in virtual ms: {}", percentiles.join(", "))?;

        let slowest = self.0.iter().rev().take(SLOWEST_SEEDS_SHOWN);
        let slowest: Vec<_> = slowest
            .map(|(ms, seed)| format!("{ms} (seed {seed})"))
            .collect();
        let slowest = slowest.join(", ");
        write!(f, "slowest convergence in virtual ms: {slowest}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_limit_is_exceeded_by_one_slow_seed_too_many() {
        for (percent, limit_ms) in LIMITS_MS {
            let exceeded = |fast_seeds: usize| {
                let mut times = ConvergenceTimes::default();
                for seed in 0..100 {
                    times.record(
                        seed as u64,
                        if seed < fast_seeds { 0 } else { limit_ms + 1 },
                    );
                }
                times.exceeded().len()
            };
            assert_eq!((exceeded(percent), exceeded(percent - 1)), (0, 1));
        }
    }
}
