//! [`ConvergenceTimes`]: the distribution of the time to converge over the seeds of a swarm, and its limits.
//!
//! The bound of I10 allows for the worst sequence of timeouts, so it cannot notice that usual runs have become slower.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// Percentiles and their limits in virtual milliseconds. The seeds 0..500 had 1,626, 5,832 and 7,238 when they were
/// set. The margins cover the variation between batches of 300 seeds, in which p99 would depend on only three.
const LIMITS_MS: [(usize, u64); 3] = [(50, 2_000), (90, 7_000), (98, 12_000)];
/// Number of slow seeds in the text.
const SLOWEST: usize = 5;

/// Virtual milliseconds from the end of the faults to convergence, each with its seed.
#[derive(Clone, Debug, Default)]
pub struct ConvergenceTimes(BTreeSet<(u64, u64)>);

impl ConvergenceTimes {
    pub(super) fn record(&mut self, seed: u64, ms: u64) {
        self.0.insert((ms, seed));
    }

    /// Returns the time within which this percentage of the seeds has converged; 0 without seeds.
    fn percentile_ms(&self, percent: usize) -> u64 {
        let rank = (self.0.len() * percent).div_ceil(100).saturating_sub(1);
        self.0.iter().nth(rank).map_or(0, |(ms, _)| *ms)
    }

    /// Returns the percentiles that have a limit, by names such as `p90`, and the maximum as `max`.
    #[must_use]
    pub fn summary_ms(&self) -> BTreeMap<String, u64> {
        let named = LIMITS_MS.map(|(percent, _)| (format!("p{percent}"), percent));
        let all = named.into_iter().chain([("max".to_owned(), 100)]);
        all.map(|(name, percent)| (name, self.percentile_ms(percent)))
            .collect()
    }

    /// Describes the percentiles that exceed their limits. The result is significant only for some hundred seeds.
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
        let slowest = self.0.iter().rev().take(SLOWEST);
        let slowest: Vec<_> = slowest
            .map(|(ms, seed)| format!("{ms} (seed {seed})"))
            .collect();
        write!(
            f,
            "slowest convergence in virtual ms: {}",
            slowest.join(", ")
        )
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
