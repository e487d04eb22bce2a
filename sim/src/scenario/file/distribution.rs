//! Parses the probability distributions in a scenario file, such as `"200..800"` or `{ mean = "2s" }`.

use serde::Deserialize;
use serde_json::Value;

use super::decode::deserialize;
use super::error::{KeyError, KeyResult, Under, in_range};
use super::quantity::{Time, text_of};
use crate::workload::generate::PAUSE_US_MAX;
use crate::workload::{Distribution, DistributionFamily};

/// Parses the value of `key` as a distribution of whole numbers from `min` to `max`.
pub(super) fn parse_count(key: &str, value: &Value, min: u64, max: u64) -> KeyResult<Distribution> {
    Domain::Count { min, max }
        .parse_distribution(value)
        .under(key)
}

/// A distribution's parameters, as written in the file.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct DistributionKeys {
    min: Option<Value>,
    max: Option<Value>,
    mean: Option<Value>,
    median: Option<Value>,
    p99: Option<Value>,
    sigma: Option<f64>,
}

impl DistributionKeys {
    /// Accepts a table, or a single value or `"MIN..MAX"` range as shorthand for `min` and `max`.
    fn from_value(value: &Value) -> KeyResult<Self> {
        if value.is_object() {
            return deserialize(value.clone());
        }

        let text = text_of(value);
        let (min, max) = text.split_once("..").unwrap_or((&text, &text));
        Ok(Self {
            min: Some(min.into()),
            max: Some(max.into()),
            ..Self::default()
        })
    }
}

/// The values that a distribution can take.
#[derive(Clone, Copy)]
pub(super) enum Domain {
    Count { min: u64, max: u64 },
    Duration,
}

impl Domain {
    const SYNTAX_HELP: &str = "expected a single value, a range such as \"200..800\", { mean = 300 }, or { median = 300, p99 = 4000 }";

    /// Parses a distribution. A mean makes it exponential, a median with p99 or sigma makes it log-normal, and bounds
    /// alone make it uniform.
    pub(super) fn parse_distribution(self, value: &Value) -> KeyResult<Distribution> {
        let keys = DistributionKeys::from_value(value)?;
        let parse = |value: Option<Value>| value.map(|value| self.parse_number(value)).transpose();
        let min = parse(keys.min)?;
        let max = parse(keys.max)?;
        let mean = parse(keys.mean)?;
        let median = parse(keys.median)?;
        let p99 = parse(keys.p99)?;

        let family = match (mean, median, p99, keys.sigma) {
            (None, None, None, None) if max.is_some() => DistributionFamily::Uniform,
            (Some(mean), None, None, None) => DistributionFamily::Exponential { mean },
            (None, Some(median), Some(p99), None) if median > 0.0 => {
                DistributionFamily::LogNormal { median, p99 }
            }
            (None, Some(median), None, Some(sigma)) if median > 0.0 => {
                DistributionFamily::log_normal(median, in_range("sigma", sigma, 0.0, 10.0)?)
            }
            _ => return Err(KeyError::here(Self::SYNTAX_HELP)),
        };

        let (default_min, default_max) = match self {
            Self::Count { min, max } => (min, max),
            Self::Duration => (0, PAUSE_US_MAX),
        };
        let min = min.unwrap_or(default_min as f64);
        let max = max.unwrap_or(default_max as f64);
        if min.fract() != 0.0 || max.fract() != 0.0 {
            let problem = "expected whole numbers, or a table such as { mean = 2.5 }";
            return Err(KeyError::here(problem));
        }

        let parameters = [Some(min), mean, median, p99, Some(max)];
        if !parameters.iter().flatten().is_sorted() {
            return Err(KeyError::here(
                "the values contradict each other; min, mean, median, p99 and max must be in ascending order",
            ));
        }

        Ok(Distribution {
            min: min as u64,
            max: max as u64,
            family,
        })
    }

    /// Parses one parameter. Durations are returned in microseconds.
    fn parse_number(self, value: Value) -> KeyResult<f64> {
        match self {
            Self::Duration => {
                let time = Time::try_from(value).map_err(KeyError::here)?;
                Ok(time.us as f64)
            }
            Self::Count { min, max } => {
                let Ok(number) = text_of(&value).replace('_', "").parse() else {
                    let problem = format!("{value} is not a number; {}", Self::SYNTAX_HELP);
                    return Err(KeyError::here(problem));
                };
                in_range("", number, min as f64, max as f64)
            }
        }
    }
}
