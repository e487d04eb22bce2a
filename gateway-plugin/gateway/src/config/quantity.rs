//! Parses durations and sizes in settings and flags: either a string with a unit, or a bare number of seconds or bytes.

use std::time::Duration;

use bytesize::ByteSize;
use serde::de::Error;
use serde::{Deserialize, Deserializer};

/// Upper bound on durations, so that adding one to the current time cannot overflow.
const DURATION_MAX: Duration = Duration::from_secs(1_000_000_000);
const BYTES_MAX: u64 = 1 << 40;

#[derive(Deserialize)]
#[serde(
    untagged,
    expecting = "expected a number, or a string with a unit such as \"30s\" or \"64MiB\""
)]
enum Quantity {
    Number(f64),
    Text(String),
}

fn text<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    Ok(match Quantity::deserialize(deserializer)? {
        Quantity::Number(number) => number.to_string(),
        Quantity::Text(text) => text,
    })
}

pub(crate) fn parse_duration_or_zero(text: &str) -> Result<Duration, String> {
    let duration = match text.parse() {
        Ok(seconds) => Duration::try_from_secs_f64(seconds).ok(),
        Err(_) => covey_status::duration::parse(text),
    };
    duration
        .filter(|duration| *duration <= DURATION_MAX)
        .ok_or_else(|| format!("{text:?} is not a duration; for example, use 500ms, 30s or 1h30m"))
}

/// Parses a duration of at least one millisecond.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, String> {
    let duration = parse_duration_or_zero(text)?;
    if duration < Duration::from_millis(1) {
        return Err(format!(
            "{text:?} is too short; it must be at least 1ms, or omitted to use the default"
        ));
    }
    Ok(duration)
}

fn parse_bytes(text: &str) -> Result<u64, String> {
    let bytes = text.parse().ok().map(|size: ByteSize| size.as_u64());
    // A bare fraction such as 1.5 was not meant as a number of bytes.
    let lacks_unit = text.contains('.') && text.parse::<f64>().is_ok();

    bytes
        .filter(|bytes| *bytes <= BYTES_MAX && !lacks_unit)
        .ok_or_else(|| format!("{text:?} is not a size up to 1TiB; for example, use 64MiB or 1GB"))
}

pub(super) fn duration<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
    parse_duration(&text(deserializer)?).map_err(D::Error::custom)
}

pub(super) fn duration_or_zero<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Duration, D::Error> {
    parse_duration_or_zero(&text(deserializer)?).map_err(D::Error::custom)
}

pub(super) fn optional_duration<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Duration>, D::Error> {
    duration(deserializer).map(Some)
}

pub(super) fn bytes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    parse_bytes(&text(deserializer)?).map_err(D::Error::custom)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_units() {
        for (text, ms) in [
            ("2", 2_000),
            ("250ms", 250),
            ("1.5s", 1_500),
            ("1h30m", 5_400_000),
        ] {
            assert_eq!(parse_duration(text), Ok(Duration::from_millis(ms)));
        }
        for bad in [
            "0", "0s", "-1", "", "s", "soon", "NaN", "inf", "1e30", "99years",
        ] {
            assert!(parse_duration(bad).is_err(), "{bad}");
        }
        assert_eq!(parse_duration_or_zero("0s"), Ok(Duration::ZERO));
    }

    #[test]
    fn sizes_have_decimal_or_binary_units() {
        for (text, bytes) in [
            ("0", 0),
            ("512", 512),
            ("1GB", 1_000_000_000),
            ("1GiB", 1 << 30),
        ] {
            assert_eq!(parse_bytes(text), Ok(bytes));
        }
        for bad in ["-1", "", "GB", "1 parsec", "1.5", "2TiB"] {
            assert!(parse_bytes(bad).is_err(), "{bad}");
        }
    }
}
