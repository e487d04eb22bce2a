//! Durations as operators write them in settings, flags and scenario files, such as `500ms` or `1h30m`.

use std::time::Duration;

use jiff::SignedDuration;

const SECOND_NS: u128 = 1_000_000_000;
const DAY_NS: u128 = 86_400 * SECOND_NS;

/// Parses a sum of terms, each a number and a unit. Returns `None` if the text is malformed or too long a time. Only
/// zero needs no unit.
///
/// Users' scenario files depend on this grammar, which is that of the `humantime` crate. jiff's parser cannot replace
/// it, because it rejects `1.5d` and `30m1h`.
pub fn parse(text: &str) -> Option<Duration> {
    let mut rest = text.trim();
    if rest == "0" {
        return Some(Duration::ZERO);
    }

    let mut total_ns: u128 = 0;
    loop {
        let (number, tail) = rest.split_at(rest.find(char::is_alphabetic)?);
        rest = tail.trim_start_matches(char::is_alphabetic);
        let unit = &tail[..tail.len() - rest.len()];
        total_ns = total_ns.checked_add(multiply(number, unit_ns(unit)?)?)?;

        if rest.is_empty() {
            let seconds = u64::try_from(total_ns / SECOND_NS).ok()?;
            return Some(Duration::new(seconds, (total_ns % SECOND_NS) as u32));
        }
    }
}

/// Formats a duration in a form that [`parse`] reads, such as `1h 30m`.
pub fn format(duration: Duration) -> String {
    let duration = SignedDuration::try_from(duration).unwrap_or(SignedDuration::MAX);
    format!("{duration:#}")
}

/// Returns a unit's length in nanoseconds. A month has 30.44 days, and a year has 365.25.
fn unit_ns(unit: &str) -> Option<u128> {
    Some(match unit {
        "ns" | "nsec" | "nanos" => 1,
        "us" | "µs" | "usec" => 1_000,
        "ms" | "msec" | "millis" => 1_000_000,
        "s" | "sec" | "secs" | "second" | "seconds" => SECOND_NS,
        "m" | "min" | "mins" | "minute" | "minutes" => 60 * SECOND_NS,
        "h" | "hr" | "hrs" | "hour" | "hours" => 3_600 * SECOND_NS,
        "d" | "day" | "days" => DAY_NS,
        "w" | "wk" | "wks" | "week" | "weeks" => 7 * DAY_NS,
        "M" | "month" | "months" => 3_044 * DAY_NS / 100,
        "y" | "yr" | "yrs" | "year" | "years" => 36_525 * DAY_NS / 100,
        _ => return None,
    })
}

/// Multiplies a decimal number, which may contain spaces, by a unit. Integers keep `0.1s` exact.
fn multiply(number: &str, unit_ns: u128) -> Option<u128> {
    let number: String = number.split_whitespace().collect();
    let (whole, fraction) = number.split_once('.').unwrap_or((&number, "0"));
    let is_digits = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
    if !is_digits(whole) || !is_digits(fraction) {
        return None;
    }

    let numerator: u128 = format!("{whole}{fraction}").parse().ok()?;
    let denominator = 10_u128.checked_pow(fraction.len().try_into().ok()?)?;
    Some(numerator.checked_mul(unit_ns)? / denominator)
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
            ("30m1h", 5_400_000),
            ("1.5m 30s", 120_000),
            ("1.5d", 129_600_000),
            ("1 000ms", 1_000),
            ("1M", 2_630_016_000),
            ("1y", 31_557_600_000),
        ] {
            let expected = Duration::from_millis(ms);
            assert_eq!(parse(text), Some(expected), "{text}");
            assert_eq!(parse(&format(expected)), Some(expected), "{text}");
        }
    }

    #[test]
    fn fractions_of_a_millisecond_survive_formatting() {
        for ns in [1, 1_001, 61_001_002_003] {
            let duration = Duration::from_nanos(ns);
            assert_eq!(parse(&format(duration)), Some(duration));
        }
    }

    #[test]
    fn overflows_are_rejected() {
        for digits in [20, 38, 60] {
            assert_eq!(parse(&format!("{}s", "9".repeat(digits))), None);
        }
    }

    #[test]
    fn negative_durations_and_bare_numbers_are_rejected() {
        for text in [
            "-1s", "1s ago", "5", "", "s", "12:00:00", "1m30", "1.s", "+1s", "1,5s",
        ] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
