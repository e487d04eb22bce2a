//! Parses durations, rates and percentages in scenario files and on the command line. A unit is always required.

use std::time::Duration;

use serde::Deserialize;
use serde_json::Value;

/// The longest accepted duration. The limit keeps sums of microseconds from overflowing.
const DURATION_MAX: Duration = Duration::from_secs(1_000_000_000);

/// The user wrote a malformed quantity. Each variant holds the rejected text, and its message shows the valid form.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum QuantityError {
    /// A duration was given as a bare number.
    #[error("{0} needs a unit, as in \"{0}s\" or \"{0}ms\"")]
    DurationWithoutUnit(String),
    /// The text is not a duration, or the duration is too long.
    #[error("{0:?} is not a time with a unit, such as \"500ms\", \"30s\" or \"5m\"")]
    InvalidDuration(String),
    /// A rate was given as a bare number.
    #[error("{0} needs a unit, as in \"{0}/s\"")]
    RateWithoutUnit(String),
    /// The text is not a finite rate.
    #[error("{0:?} is not a rate, such as \"20/s\" or \"90/min\"")]
    InvalidRate(String),
    /// The value is not a percentage between 0 and 100.
    #[error("{0} is not a percentage; expected \"0%\" to \"100%\"")]
    InvalidPercentage(String),
    /// The text is not a positive bandwidth.
    #[error("{0:?} is not a bandwidth, such as \"10Mbit/s\" or \"500kB/s\"")]
    InvalidBandwidth(String),
}

/// A duration, such as `"500ms"`, `"1.5s"` or `"1h30m"`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "Value")]
pub struct Time {
    /// The time in microseconds.
    pub us: u64,
}

impl Time {
    pub(super) const fn from_ms(ms: u64) -> Self {
        Self { us: ms * 1_000 }
    }

    /// Returns the duration in milliseconds, rounded up.
    pub(super) const fn ms(self) -> u64 {
        self.us.div_ceil(1_000)
    }
}

impl TryFrom<Value> for Time {
    type Error = QuantityError;

    fn try_from(value: Value) -> Result<Self, QuantityError> {
        let us = duration(&text_of(&value))?.as_micros() as u64;
        Ok(Self { us })
    }
}

/// A signed duration, such as `"2m"` or `"-1h"`.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(try_from = "Value")]
pub(super) struct Offset {
    pub(super) ms: i64,
}

impl TryFrom<Value> for Offset {
    type Error = QuantityError;

    fn try_from(value: Value) -> Result<Self, QuantityError> {
        let text = text_of(&value);
        let sign = if text.starts_with('-') { -1 } else { 1 };
        let ms = duration(text.trim_start_matches(['-', '+']))?.as_millis() as i64;
        Ok(Self { ms: sign * ms })
    }
}

/// A rate, such as `"600/s"`, `"90/min"` or `"5/10s"`.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(try_from = "Value")]
pub(super) struct Rate {
    pub(super) per_s: f64,
}

impl TryFrom<Value> for Rate {
    type Error = QuantityError;

    fn try_from(value: Value) -> Result<Self, QuantityError> {
        rate_per_s(&text_of(&value)).map(|per_s| Self { per_s })
    }
}

/// A data rate in bits or bytes per second, such as `"10Mbit/s"`, `"10Mbps"` or `"500kB/s"`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "Value")]
pub(super) struct Bandwidth {
    pub(super) bytes_per_s: u64,
}

impl TryFrom<Value> for Bandwidth {
    type Error = QuantityError;

    fn try_from(value: Value) -> Result<Self, QuantityError> {
        let text = text_of(&value);
        let units = [("bit/s", 8), ("bps", 8), ("b/s", 8), ("B/s", 1)];
        let bytes_per_s = units.into_iter().find_map(|(unit, units_per_byte)| {
            let amount: bytesize::ByteSize =
                format!("{}B", text.strip_suffix(unit)?).parse().ok()?;
            Some(amount.as_u64() / units_per_byte)
        });

        match bytes_per_s {
            Some(bytes_per_s) if (1..=1 << 40).contains(&bytes_per_s) => Ok(Self { bytes_per_s }),
            _ => Err(QuantityError::InvalidBandwidth(text)),
        }
    }
}

/// A fraction from 0 to 1, written as a percentage such as `"90%"`. `true` and `false` mean 100 % and 0 %.
#[derive(Clone, Copy, Debug, PartialEq, Deserialize)]
#[serde(try_from = "Value")]
pub struct Fraction(pub f64);

impl TryFrom<Value> for Fraction {
    type Error = QuantityError;

    fn try_from(value: Value) -> Result<Self, QuantityError> {
        let percent = match value.as_bool() {
            Some(true) => Some(100.0),
            Some(false) => Some(0.0),
            None => text_of(&value).strip_suffix('%').and_then(number),
        };

        match percent {
            Some(percent) if percent <= 100.0 => Ok(Self(percent / 100.0)),
            _ => Err(QuantityError::InvalidPercentage(value.to_string())),
        }
    }
}

/// Parses a duration such as `500ms` or `1h30m`.
///
/// # Errors
/// Fails if the text is malformed, has no unit, or exceeds a billion seconds.
pub fn duration(text: &str) -> Result<Duration, QuantityError> {
    match covey_status::duration::parse(text) {
        Some(duration) if duration <= DURATION_MAX => Ok(duration),
        _ if number(text).is_some() => Err(QuantityError::DurationWithoutUnit(text.to_owned())),
        _ => Err(QuantityError::InvalidDuration(text.to_owned())),
    }
}

/// Parses a rate such as `90/min` or `5/10s`, and converts it to events per second.
pub(super) fn rate_per_s(text: &str) -> Result<f64, QuantityError> {
    if number(text).is_some() {
        return Err(QuantityError::RateWithoutUnit(text.to_owned()));
    }

    let invalid = || QuantityError::InvalidRate(text.to_owned());
    let (count, interval) = text.split_once('/').ok_or_else(invalid)?;
    let count = number(count).ok_or_else(invalid)?;

    // A bare unit such as `min` is short for `1min`.
    let mut interval = interval.trim().to_owned();
    if !interval.starts_with(|first: char| first.is_ascii_digit()) {
        interval.insert(0, '1');
    }
    let interval = duration(&interval).map_err(|_| invalid())?;

    let per_s = count / interval.as_secs_f64();
    if !per_s.is_finite() {
        return Err(invalid());
    }
    Ok(per_s)
}

/// Parses a finite, non-negative number.
pub(super) fn number(text: &str) -> Option<f64> {
    let number: f64 = text.trim().parse().ok()?;
    (number.is_finite() && number >= 0.0).then_some(number)
}

/// Renders any value as text, without quotes around strings. A bare number then gets a helpful "needs a unit" error
/// instead of a type error.
pub(super) fn text_of(value: &Value) -> String {
    // The parser wraps TOML's dates and times of day in a table.
    let text = value.get("$__toml_private_datetime").unwrap_or(value);
    text.as_str()
        .map_or_else(|| value.to_string(), |text| text.trim().to_owned())
}

/// Returns the items of a list. Any other value counts as a list of one.
pub(super) fn items_of(value: &Value) -> &[Value] {
    value
        .as_array()
        .map_or(std::slice::from_ref(value), Vec::as_slice)
}
