//! Durations and byte counts in configuration files: a number, or a text with a unit.

use std::time::Duration;

use serde::de::Error;
use serde::{Deserialize, Deserializer};

const TIMES: [(&str, f64); 4] = [("ms", 0.001), ("s", 1.0), ("m", 60.0), ("h", 3600.0)];
const SIZES: [(&str, f64); 3] = [
    ("KiB", 1024.0),
    ("MiB", 1_048_576.0),
    ("GiB", 1_073_741_824.0),
];

#[derive(Deserialize)]
#[serde(untagged)]
enum Quantity {
    Number(f64),
    Text(String),
}

impl Quantity {
    /// Returns the value in the base unit.
    fn value(&self, units: &[(&str, f64)]) -> Option<f64> {
        match self {
            Self::Number(number) => Some(*number),
            Self::Text(text) => {
                let split = |(unit, scale): &(&str, f64)| {
                    text.strip_suffix(unit)
                        .map(|number| (number.trim(), *scale))
                };
                let (number, scale) = units.iter().find_map(split)?;
                number.parse::<f64>().ok().map(|number| number * scale)
            }
        }
    }
}

/// Reads a positive duration: seconds, or a text such as `500ms`.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, String> {
    let quantity = text
        .parse()
        .map_or_else(|_| Quantity::Text(text.to_owned()), Quantity::Number);
    let seconds = quantity
        .value(&TIMES)
        .filter(|seconds| (0.001..=1e9).contains(seconds));
    let seconds = seconds.ok_or_else(|| {
        format!("{text:?} is not a time; write for example 500ms, 30s, 10m or 1h")
    })?;
    Ok(Duration::from_secs_f64(seconds))
}

pub(super) fn time<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
    let text = match Quantity::deserialize(deserializer)? {
        Quantity::Number(seconds) => seconds.to_string(),
        Quantity::Text(text) => text,
    };
    parse_duration(&text).map_err(D::Error::custom)
}

pub(super) fn bytes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    let bytes = Quantity::deserialize(deserializer)?.value(&SIZES);
    let bytes = bytes.filter(|bytes| (0.0..=1_099_511_627_776.0).contains(bytes));
    bytes
        .map(|bytes| bytes as u64)
        .ok_or_else(|| D::Error::custom("not a size; write bytes, or for example 64MiB or 1GiB"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_have_units() {
        assert_eq!(parse_duration("2"), Ok(Duration::from_secs(2)));
        assert_eq!(parse_duration("250ms"), Ok(Duration::from_millis(250)));
        assert_eq!(parse_duration("10m"), Ok(Duration::from_secs(600)));
        for bad in ["0", "-1", "", "s", "1d", "NaN", "inf", "1e30"] {
            assert!(parse_duration(bad).is_err(), "{bad}");
        }
    }
}
