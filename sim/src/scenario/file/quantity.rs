//! Times and rates in scenario files and on the command line. Each needs its unit.

use std::time::Duration;

use serde::Deserialize;
use serde_json::Value;

/// Longest time. Longer ones overflow in sums of microseconds.
const DURATION_MAX: Duration = Duration::from_secs(1_000_000_000);

/// A length of time: `"500ms"`, `"1.5s"`, `"1h30m"`.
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

    pub(super) const fn ms(self) -> u64 {
        self.us.div_ceil(1_000)
    }
}

impl TryFrom<Value> for Time {
    type Error = String;

    fn try_from(value: Value) -> Result<Self, String> {
        let us = duration(&text_of(&value))?.as_micros() as u64;
        Ok(Self { us })
    }
}

/// A time with a sign: `"2m"`, `"-1h"`.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(try_from = "Value")]
pub(super) struct Offset {
    pub(super) ms: i64,
}

impl TryFrom<Value> for Offset {
    type Error = String;

    fn try_from(value: Value) -> Result<Self, String> {
        let text = text_of(&value);
        let sign = if text.starts_with('-') { -1 } else { 1 };
        let ms = duration(text.trim_start_matches(['-', '+']))?.as_millis() as i64;
        Ok(Self { ms: sign * ms })
    }
}

/// A number per time: `"600/s"`, `"90/min"`, `"5/10s"`.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(try_from = "Value")]
pub(super) struct Rate {
    pub(super) per_s: f64,
}

impl TryFrom<Value> for Rate {
    type Error = String;

    fn try_from(value: Value) -> Result<Self, String> {
        rate_per_s(&text_of(&value)).map(|per_s| Self { per_s })
    }
}

/// A share from 0 to 1. A file has it in percent: `"90%"`.
#[derive(Clone, Copy, Debug, PartialEq, Deserialize)]
#[serde(try_from = "Value")]
pub struct Share(pub f64);

impl TryFrom<Value> for Share {
    type Error = String;

    fn try_from(value: Value) -> Result<Self, String> {
        let percent = match value.as_bool() {
            Some(is_all) => Some(if is_all { 100.0 } else { 0.0 }),
            None => text_of(&value).strip_suffix('%').and_then(number),
        };
        let share = percent
            .filter(|percent| *percent <= 100.0)
            .map(|percent| Self(percent / 100.0));
        share.ok_or_else(|| format!(r#"{value} is not a share; write "0%" to "100%""#))
    }
}

/// Parses a duration with its unit.
///
/// # Errors
/// If the text is no duration. The error shows the valid form.
pub fn duration(text: &str) -> Result<Duration, String> {
    let parsed = humantime::parse_duration(text).ok();
    let parsed = parsed.filter(|duration| *duration <= DURATION_MAX);
    parsed.ok_or_else(|| match number(text) {
        Some(_) => format!("{text} needs a unit: write for example \"{text}s\" or \"{text}ms\""),
        None => format!("{text:?} is not a time with a unit, such as \"500ms\", \"30s\" or \"5m\""),
    })
}

/// Parses a rate with its unit.
pub(super) fn rate_per_s(text: &str) -> Result<f64, String> {
    if number(text).is_some() {
        return Err(format!(
            "{text} needs a unit: write for example \"{text}/s\""
        ));
    }
    let parsed = text.split_once('/').and_then(|(count, unit)| {
        let unit = unit.trim();
        let has_number = unit.starts_with(|c: char| c.is_ascii_digit());
        let one = if has_number { "" } else { "1" };
        let per = duration(&format!("{one}{unit}")).ok()?;
        Some(number(count)? / per.as_secs_f64()).filter(|per_s| per_s.is_finite())
    });
    parsed.ok_or_else(|| format!("{text:?} is not a rate, such as \"20/s\" or \"90/min\""))
}

/// Parses a finite number that is not negative.
pub(super) fn number(text: &str) -> Option<f64> {
    let number: f64 = text.trim().parse().ok()?;
    (number.is_finite() && number >= 0.0).then_some(number)
}

/// Returns a string without its quotes, and any other value as text. An error can then ask for the unit of a number.
pub(super) fn text_of(value: &Value) -> String {
    // The parser wraps TOML's dates and times of day in a table.
    let text = value.get("$__toml_private_datetime").unwrap_or(value);
    text.as_str()
        .map_or_else(|| value.to_string(), |text| text.trim().to_owned())
}
