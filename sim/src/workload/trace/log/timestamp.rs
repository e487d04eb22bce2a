//! Finds and parses the arrival time in a line of a request log.

use serde_json::Value;
use time::OffsetDateTime;
use time::format_description::well_known::{Iso8601, Rfc3339};

use super::skipped::SkipReason;

/// The fields that can hold the time. Start times come first, because a line is usually written when its request ends.
const FIELDS: [&str; 10] = [
    "startTime",
    "start_time",
    "started_at",
    "timestamp_ms",
    "timestamp",
    "@timestamp",
    "time",
    "ts",
    "created_at",
    "created",
];

/// Returns the first valid timestamp in `objects`, in microseconds since the Unix epoch.
pub(super) fn find_us(objects: &[&Value]) -> Result<u64, SkipReason> {
    let mut reason = SkipReason::NoTimestamp;
    for object in objects {
        for field in FIELDS {
            let unit_us = field.ends_with("_ms").then_some(1e3);
            let at_us = match &object[field] {
                Value::Null => continue,
                Value::String(text) => parse_us(text, unit_us),
                Value::Number(number) => number
                    .as_f64()
                    .and_then(|number| number_us(number, unit_us)),
                Value::Bool(_) | Value::Array(_) | Value::Object(_) => None,
            };
            match at_us {
                Some(at_us) => return Ok(at_us),
                None => reason = SkipReason::InvalidTimestamp,
            }
        }
    }
    Err(reason)
}

/// Parses a date or a number. `named_unit_us` is the unit that the field's name states, if any.
pub(super) fn parse_us(text: &str, named_unit_us: Option<f64>) -> Option<u64> {
    match text.parse() {
        Ok(number) => number_us(number, named_unit_us),
        Err(_) => date_us(text),
    }
}

/// Converts Unix time in seconds, milliseconds, microseconds or nanoseconds. For any date after 1973, the magnitude
/// identifies the unit. Relative times are smaller, so their unit must be named unless it is seconds.
fn number_us(number: f64, named_unit_us: Option<f64>) -> Option<u64> {
    let unit_us_max: f64 = match number {
        0.0..1e11 => 1e6,
        1e11..1e14 => 1e3,
        1e14..1e17 => 1.0,
        1e17..1e20 => 1e-3,
        _ => return None,
    };
    let unit_us = unit_us_max.min(named_unit_us.unwrap_or(unit_us_max));
    Some((number * unit_us).round() as u64)
}

/// Parses RFC 3339 or ISO 8601. The variants of Python, Go and SQL databases are accepted too: they have spaces between
/// the parts, and end with an offset, `UTC` or no zone.
fn date_us(text: &str) -> Option<u64> {
    let mut text = text
        .trim()
        .trim_end_matches(" UTC")
        .replacen(' ', "T", 1)
        .replace(' ', "");

    // `strftime` writes offsets as +0200, but ISO 8601 requires +02:00 if the time has colons.
    if text.contains(':')
        && matches!(
            text.as_bytes(),
            [.., b'+' | b'-', _, _, b'0'..=b'9', b'0'..=b'9']
        )
    {
        text.insert(text.len() - 2, ':');
    }

    let date = OffsetDateTime::parse(&text, &Rfc3339)
        .or_else(|_| OffsetDateTime::parse(&text, &Iso8601::DEFAULT))
        .or_else(|_| OffsetDateTime::parse(&format!("{text}Z"), &Iso8601::DEFAULT))
        .ok()?;
    u64::try_from(date.unix_timestamp_nanos() / 1_000).ok()
}
