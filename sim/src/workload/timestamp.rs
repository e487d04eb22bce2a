//! [`Timestamp`]: parses a request's arrival time, in the forms that loggers and spreadsheets write.

use jiff::civil::{Date, DateTime, Time};
use jiff::fmt::strtime;
use jiff::fmt::temporal::Pieces;
use jiff::tz::Offset;

pub(super) const SECOND_US: i64 = 1_000_000;
pub(super) const DAY_US: i64 = 86_400 * SECOND_US;

/// The units that can follow the name of a time field or column, in microseconds.
pub(super) const UNITS: [(&str, f64); 7] = [
    ("s", 1e6),
    ("sec", 1e6),
    ("seconds", 1e6),
    ("ms", 1e3),
    ("us", 1.0),
    ("ns", 1e-3),
    ("days", DAY_US as f64),
];
/// Dates such as 20260317090001. As Unix time in milliseconds, they would be five centuries away.
const COMPACT_DATES: std::ops::Range<f64> = 2.0e13..2.1e13;
/// Dates that have only one meaning. Their punctuation has been replaced by spaces.
const DATE_FORMATS: [&str; 6] = [
    "%Y %m %d",
    "%d %b %Y",
    "%d %B %Y",
    "%b %d %Y",
    "%B %d %Y",
    "%a %d %b %Y",
];
const CLOCK_FORMATS: [&str; 6] = [
    "%H:%M:%S%.f",
    "%H:%M:%S%.f %z",
    "%H:%M:%S%.f %:::z",
    "%I:%M:%S%.f %p",
    "%H:%M",
    "%I:%M %p",
];

/// An arrival time.
#[derive(Clone, Copy, Default)]
pub(super) struct Timestamp {
    /// Microseconds since the Unix epoch, or since any other start.
    pub(super) us: i64,
    pub(super) form: Form,
}

/// What a timestamp's spelling leaves open, or reveals about the others in its file.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Form {
    #[default]
    Certain,
    /// A number that is too small for its size to reveal the unit. It was read as seconds.
    Unitless,
    DayFirst,
    MonthFirst,
    /// A date such as 03/04/2026. It was read with the day first, and is this many days later otherwise.
    EitherOrder(i32),
}

impl Timestamp {
    /// Parses a number or a date. `unit_us` is the unit that the format or the field's name states, if any.
    pub(super) fn parse(text: &str, unit_us: Option<f64>) -> Option<Self> {
        match text.parse() {
            Ok(number) => Self::from_number(number, unit_us),
            Err(_) => Self::from_date(text),
        }
    }

    /// Converts Unix time or a relative time. For any date after 1973, the magnitude identifies the unit.
    pub(super) fn from_number(number: f64, unit_us: Option<f64>) -> Option<Self> {
        if COMPACT_DATES.contains(&number) {
            let date = DateTime::strptime("%Y%m%d%H%M%S%.f", number.to_string()).ok()?;
            return Self::new(date.date(), date.time(), None, Form::Certain);
        }

        let (unit_us, form) = match (number, unit_us) {
            (0.0..1e11, None) => (1e6, Form::Unitless),
            (-1e11..1e11, Some(unit_us)) => (unit_us, Form::Certain),
            (1e11..1e14, _) => (unit_us.unwrap_or(1e3).min(1e3), Form::Certain),
            (1e14..1e17, _) => (unit_us.unwrap_or(1.0).min(1.0), Form::Certain),
            (1e17..1e20, _) => (1e-3, Form::Certain),
            _ => return None,
        };

        // Spreadsheets save days with eight decimals, which is a resolution of a millisecond.
        let resolution_us = if unit_us > 1e6 { 1e3 } else { 1.0 };
        let us = (number * unit_us / resolution_us).round() * resolution_us;
        (us.abs() < 1e18).then_some(Self {
            us: us as i64,
            form,
        })
    }

    /// Parses a date with a time of day. Without an offset, the time is in UTC.
    pub(super) fn from_date(text: &str) -> Option<Self> {
        let text = text.trim().trim_end_matches(" UTC");
        if let Ok(iso) = Pieces::parse(text) {
            let offset = iso.to_numeric_offset();
            return Self::new(iso.date(), iso.time()?, offset, Form::Certain);
        }

        // The hour ends at the first colon that does not follow a year, as one does in nginx's 17/Mar/2026:09:00:01.
        let mut colons = text.match_indices(':').map(|(colon, _)| {
            let before_hour = text[..colon].trim_end_matches(|c: char| c.is_ascii_digit());
            (before_hour.len(), colon)
        });
        let (hour, _) = colons.find(|(hour, colon)| colon - hour <= 2)?;
        let (date, clock) = text.split_at(hour);

        let clock = clock.trim_end_matches(" GMT").trim_end_matches(['Z', ' ']);
        let clock = clock.replace(',', ".").replace('\u{202f}', " ");
        let mut formats = CLOCK_FORMATS.iter();
        let clock = formats.find_map(|format| strtime::parse(format, &clock).ok())?;

        let (date, form) = parse_day(date)?;
        Self::new(date, clock.to_time().ok()?, clock.offset(), form)
    }

    fn new(date: Date, time: Time, offset: Option<Offset>, form: Form) -> Option<Self> {
        let offset = offset.unwrap_or(Offset::UTC);
        let instant = offset.to_timestamp(date.to_datetime(time)).ok()?;
        let us = instant.as_microsecond();
        (us >= 0).then_some(Self { us, form })
    }
}

/// Parses a date without its time of day.
fn parse_day(text: &str) -> Option<(Date, Form)> {
    let words = text.trim_end_matches('T');
    let words = words.replace(['/', '-', '.', ',', ':'], " ");
    let parse = |format: &str| {
        let date = Date::strptime(format, words.trim()).ok()?;
        match date.year() {
            year @ 0..100 if format.ends_with('Y') => date.with().year(2000 + year).build().ok(),
            ..1970 => None,
            _ => Some(date),
        }
    };
    if let Some(date) = DATE_FORMATS.into_iter().find_map(parse) {
        return Some((date, Form::Certain));
    }

    // A date such as 26-03-17 can also start with the year.
    if text.contains('-') && words.split(' ').all(|number| number.len() <= 2) {
        return None;
    }

    // No country puts the month first in a date with points.
    let month_first = parse("%m %d %Y").filter(|_| !text.contains('.'));
    match (parse("%d %m %Y"), month_first) {
        (Some(date), Some(other)) => Some((date, Form::EitherOrder((other - date).get_days()))),
        (Some(date), None) => Some((date, Form::DayFirst)),
        (None, other) => Some((other?, Form::MonthFirst)),
    }
}
