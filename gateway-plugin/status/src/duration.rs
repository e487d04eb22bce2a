//! Durations as operators write them in settings, flags and scenario files, such as `500ms` or `1h30m`.

use std::time::Duration;

use jiff::civil::Date;
use jiff::{SignedDuration, Span};

/// Months and years vary in length, so they are counted from this day.
const CALENDAR_START: Date = Date::constant(1970, 1, 1);

/// Parses a duration. Returns `None` if the text is malformed or negative. Only zero needs no unit.
pub fn parse(text: &str) -> Option<Duration> {
    let text = text.trim();
    if text == "0" {
        return Some(Duration::ZERO);
    }
    // jiff also reads `12:00:00`, which looks like a time of day.
    if text.contains(':') {
        return None;
    }

    let span: Span = text.parse().ok()?;
    span.to_duration(CALENDAR_START).ok()?.try_into().ok()
}

/// Formats a duration in a form that [`parse`] reads, such as `1h 30m`.
pub fn format(duration: Duration) -> String {
    let duration = SignedDuration::try_from(duration).unwrap_or(SignedDuration::MAX);
    format!("{duration:#}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_spellings_are_read_and_survive_formatting() {
        for (text, ms) in [
            ("0", 0),
            ("250ms", 250),
            (" 1.5 s ", 1_500),
            ("2min", 120_000),
            ("90 seconds", 90_000),
            ("1h 30m", 5_400_000),
            ("1.5hr", 5_400_000),
            ("7d", 604_800_000),
            ("1week", 604_800_000),
            ("1y", 31_536_000_000),
        ] {
            let expected = Duration::from_millis(ms);
            assert_eq!(parse(text), Some(expected), "{text}");
            assert_eq!(parse(&format(expected)), Some(expected), "{text}");
        }
    }

    #[test]
    fn negative_durations_and_bare_numbers_are_rejected() {
        for text in ["-1s", "1s ago", "5", "", "s", "12:00:00"] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
