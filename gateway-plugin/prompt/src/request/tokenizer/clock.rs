//! Implements `strftime_now`, which some chat templates use to put the current date into the system prompt.
//!
//! The time zone is UTC, as in the engines' container images. An engine in another time zone renders a different date
//! for a few hours each day.

use time::OffsetDateTime;
use time::format_description::parse_strftime_borrowed;

/// Formats the current time with a `strftime` format. Returns `None` if the format has an unknown directive.
pub(super) fn now(format: &str) -> Option<String> {
    format_time(OffsetDateTime::now_utc(), format)
}

fn format_time(time: OffsetDateTime, format: &str) -> Option<String> {
    // Python prints an empty time zone for a naive `datetime`.
    let format = format.replace("%Z", "").replace("%z", "");
    time.format(&parse_strftime_borrowed(&format).ok()?[..])
        .ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_are_written_as_in_python() {
        let format_time = |unix_s, format| {
            format_time(
                OffsetDateTime::from_unix_timestamp(unix_s).expect("a time"),
                format,
            )
        };
        let leap = format_time(
            1_709_208_000,
            "%d %b %Y|%F %T|%A %a %j %y %e %I%p %-d %B %%%Z",
        )
        .expect("known directives");
        assert_eq!(
            leap,
            "29 Feb 2024|2024-02-29 12:00:00|Thursday Thu 060 24 29 12PM 29 February %"
        );
        assert_eq!(
            format_time(0, "%A %d %B %Y").as_deref(),
            Some("Thursday 01 January 1970")
        );
        assert_eq!(
            format_time(951_782_400, "%d %B %Y").as_deref(),
            Some("29 February 2000")
        );
        assert_eq!(format_time(0, "%Q"), None);
    }
}
