//! Probability distributions for message lengths, turn counts and pauses.

use serde::{Deserialize, Serialize};

use crate::kernel::Random;

/// The 99th percentile of the standard normal distribution.
const Z_99: f64 = 2.326_348;

/// An integer distribution whose samples are clamped to an inclusive range.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Distribution {
    /// The lower bound.
    #[serde(rename = "least")]
    pub min: u64,
    /// The upper bound.
    #[serde(rename = "most")]
    pub max: u64,
    /// The distribution's shape before clamping.
    #[serde(rename = "law")]
    pub family: DistributionFamily,
}

/// A distribution's shape.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub enum DistributionFamily {
    /// Each number within the bounds is equally likely.
    #[serde(rename = "uniform")]
    Uniform,
    /// Exponential above the lower bound.
    #[serde(rename = "exponential")]
    Exponential {
        /// The mean, which must be at least the lower bound.
        #[serde(rename = "mean")]
        mean: f64,
    },
    /// Log-normal, which has the long tail of real prompts and pauses.
    #[serde(rename = "log-normal")]
    LogNormal {
        /// The median, which must be positive.
        #[serde(rename = "median")]
        median: f64,
        /// The 99th percentile, at least the median.
        #[serde(rename = "p99")]
        p99: f64,
    },
}

impl DistributionFamily {
    /// Creates a log-normal distribution whose logarithm has the standard deviation `sigma`.
    #[must_use]
    pub fn log_normal(median: f64, sigma: f64) -> Self {
        Self::LogNormal {
            median,
            p99: median * (sigma * Z_99).exp(),
        }
    }
}

impl Distribution {
    /// Creates a distribution that always returns `number`.
    #[must_use]
    pub const fn constant(number: u64) -> Self {
        Self::uniform(number, number)
    }

    /// Creates a uniform distribution.
    #[must_use]
    pub const fn uniform(min: u64, max: u64) -> Self {
        Self {
            min,
            max,
            family: DistributionFamily::Uniform,
        }
    }

    /// Returns the exponential distribution within the same bounds.
    #[must_use]
    pub const fn with_mean(self, mean: f64) -> Self {
        Self {
            family: DistributionFamily::Exponential { mean },
            ..self
        }
    }

    /// Draws a sample.
    pub fn draw(&self, random: &mut Random) -> u64 {
        let number = match self.family {
            DistributionFamily::Uniform => random.between(self.min, self.max),
            DistributionFamily::Exponential { mean } => {
                // Rounding an exponential sample down gives a geometric distribution. This scale gives the rounded
                // samples the requested mean.
                let scale = 1.0 / (mean - self.min as f64).recip().ln_1p();
                self.min + random.exponential(scale) as u64
            }
            DistributionFamily::LogNormal { median, p99 } => {
                // A normal sample of 0 maps to the median, and a sample of `Z_99` maps to `p99`.
                (median * (p99 / median).powf(random.normal() / Z_99)).round() as u64
            }
        };

        number.min(self.max).max(self.min)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sorted(mut draw: impl FnMut(&mut Random) -> u64) -> Vec<u64> {
        let mut random = Random::new(1, "test");
        let mut numbers: Vec<_> = (0..100_000).map(|_| draw(&mut random)).collect();
        numbers.sort_unstable();
        numbers
    }

    #[test]
    fn numbers_have_the_stated_mean_and_percentiles() {
        let wide = Distribution::uniform(2, 9_000);
        let numbers = sorted(|random| wide.with_mean(3.5).draw(random));
        assert!(numbers.iter().sum::<u64>().abs_diff(350_000) < 3_000);
        let family = DistributionFamily::LogNormal {
            median: 300.0,
            p99: 4_000.0,
        };
        let numbers = sorted(|random| Distribution { family, ..wide }.draw(random));
        assert!(numbers[50_000].abs_diff(300) < 6 && numbers[99_000].abs_diff(4_000) < 200);
        assert_eq!(numbers.last(), Some(&9_000));
    }

    #[test]
    fn popularity_falls_with_the_power_of_the_rank() {
        for exponent in [0.0, 0.8, 1.0, 1.5] {
            let numbers = sorted(|random| random.zipf(20, exponent));
            let count = |number| numbers.iter().filter(|it| **it == number).count() as f64;
            let ratio = count(1) / count(9) / 5_f64.powf(exponent);
            assert!((0.9..1.1).contains(&ratio), "{exponent}: {ratio}");
        }
    }
}
