//! Number formatting and word wrapping for reports.

/// The width at which sentences wrap, in characters.
const LINE_WIDTH: usize = 100;

/// Stands for an infinite time in a table.
pub(super) const NEVER: &str = "never";

/// Word-wraps the sentences at [`LINE_WIDTH`], starting each one on a new line.
pub(super) fn wrap(sentences: &[String]) -> String {
    let mut text = String::new();

    for sentence in sentences {
        let mut column = 0;
        for word in sentence.split(' ') {
            let width = word.chars().count();
            if column > 0 {
                if column + 1 + width <= LINE_WIDTH {
                    text.push(' ');
                    column += 1;
                } else {
                    text.push('\n');
                    column = 0;
                }
            }

            text += word;
            column += width;
        }
        text.push('\n');
    }
    text
}

/// Formats a value, or returns a dash if it is missing.
pub(super) fn or_dash(value: Option<f64>, format: fn(f64) -> String) -> String {
    value.map_or_else(|| "-".to_owned(), format)
}

/// Formats the lowest and the highest value as "A to B", or as "A" if they look the same. Returns `None` without values.
pub(super) fn range(
    values: impl Iterator<Item = f64> + Clone,
    format: fn(f64) -> String,
) -> Option<String> {
    let min = format(values.clone().reduce(f64::min)?);
    let max = format(values.reduce(f64::max)?);
    Some(if min == max {
        min
    } else {
        format!("{min} to {max}")
    })
}

/// Removes trailing zeros from the fraction of a formatted number, so that "1.50 s" becomes "1.5 s".
pub(super) fn trim_zeros(text: &str) -> String {
    let is_unit = |character: char| !character.is_ascii_digit() && character != '.';
    let (number, unit) = text.split_at(text.find(is_unit).unwrap_or(text.len()));
    if !number.contains('.') {
        return text.to_owned();
    }
    number
        .trim_end_matches('0')
        .trim_end_matches('.')
        .to_owned()
        + unit
}

/// Formats a fraction as a percentage with one decimal place.
pub(super) fn percent(fraction: f64) -> String {
    format!("{:.1}%", fraction * 100.0)
}

/// Formats a duration in a unit that suits its magnitude.
pub(crate) fn time(seconds: f64) -> String {
    match seconds {
        ..0.9995 => format!("{:.0} ms", seconds * 1e3),
        ..9.995 => format!("{seconds:.2} s"),
        ..600.0 => format!("{seconds:.1} s"),
        ..7_200.0 => format!("{:.0} min", seconds / 60.0),
        ..172_800.0 => format!("{:.0} h", seconds / 3_600.0),
        _ => format!("{:.0} days", seconds / 86_400.0),
    }
}

/// Like [`time`], but precise enough for the delays within a data center.
pub(super) fn delay(seconds: f64) -> String {
    if seconds.is_infinite() {
        return "infinite".to_owned();
    }
    if seconds > 0.0 && seconds < 0.009_95 {
        return format!("{:.1} ms", seconds * 1e3);
    }
    time(seconds)
}

/// Formats a data rate in a unit that suits its magnitude.
pub(super) fn byte_rate(bytes_per_s: f64) -> String {
    match bytes_per_s {
        ..999.5 => format!("{bytes_per_s:.0} B/s"),
        ..99_950.0 => format!("{:.1} kB/s", bytes_per_s / 1e3),
        ..999_500.0 => format!("{:.0} kB/s", bytes_per_s / 1e3),
        _ => format!("{:.2} MB/s", bytes_per_s / 1e6),
    }
}

/// Formats a count with thousands separators. A mean across seeds can be fractional, and small means keep one decimal
/// place so that a rare error does not appear as 0.
pub(super) fn count(count: f64) -> String {
    if count < 100.0 && count.fract() != 0.0 {
        return format!("{:.1}", count.max(0.1));
    }
    indicatif::HumanCount(count.round() as u64).to_string()
}

/// Formats a rate with about three significant digits.
pub(super) fn rate(per_s: f64) -> String {
    match per_s {
        ..9.995 => format!("{per_s:.2}"),
        ..99.95 => format!("{per_s:.1}"),
        _ => count(per_s.round()),
    }
}

/// Formats a number with a singular or plural noun, such as "1 worker" or "2 workers".
pub(super) fn pluralize(number: usize, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}
