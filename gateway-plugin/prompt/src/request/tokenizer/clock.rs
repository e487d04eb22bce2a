//! `strftime_now`: the current date, which some templates write into system prompts.
//!
//! The time zone is UTC, as in the containers of engines. The prompts of an engine with another time zone differ for
//! some hours a day.

use time::OffsetDateTime;
use time::format_description::parse_strftime_borrowed;

/// Returns the current time in a format of `strftime`; `None` if a directive is unknown.
pub(super) fn now(format: &str) -> Option<String> {
    at(OffsetDateTime::now_utc(), format)
}

fn at(time: OffsetDateTime, format: &str) -> Option<String> {
    // Python writes nothing for the time zone of a local time.
    let format = format.replace("%Z", "").replace("%z", "");
    time.format(&parse_strftime_borrowed(&format).ok()?[..])
        .ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_are_written_as_in_python() {
        let at = |unix_s, format| {
            at(
                OffsetDateTime::from_unix_timestamp(unix_s).expect("a time"),
                format,
            )
        };
        let leap = at(
            1_709_208_000,
            "%d %b %Y|%F %T|%A %a %j %y %e %I%p %-d %B %%%Z",
        )
        .expect("known directives");
        assert_eq!(
            leap,
            "29 Feb 2024|2024-02-29 12:00:00|Thursday Thu 060 24 29 12PM 29 February %"
        );
        assert_eq!(
            at(0, "%A %d %B %Y").as_deref(),
            Some("Thursday 01 January 1970")
        );
        assert_eq!(
            at(951_782_400, "%d %B %Y").as_deref(),
            Some("29 February 2000")
        );
        assert_eq!(at(0, "%Q"), None);
    }
}
