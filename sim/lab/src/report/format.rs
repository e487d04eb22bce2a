//! Numbers and sentences as reports show them.

/// Width at which sentences are wrapped.
const COLUMNS: usize = 100;

/// Puts each sentence on its own lines of at most [`COLUMNS`] characters.
pub(super) fn wrap(sentences: &[String]) -> String {
    let mut text = String::new();
    for sentence in sentences {
        let mut column = 0;
        for word in sentence.split(' ') {
            let width = word.chars().count();
            if column > 0 {
                let fits = column + 1 + width <= COLUMNS;
                text.push(if fits { ' ' } else { '\n' });
                column = if fits { column + 1 } else { 0 };
            }
            text += word;
            column += width;
        }
        text.push('\n');
    }
    text
}

pub(super) fn or_dash(value: Option<f64>, show: fn(f64) -> String) -> String {
    value.map_or_else(|| "-".to_owned(), show)
}

pub(super) fn percent(share: f64) -> String {
    format!("{:.1}%", share * 100.0)
}

/// Formats a time in seconds with a suitable unit.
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

/// Formats a count with separators. A small mean keeps a decimal, so that it is not shown as 0.
pub(super) fn count(count: f64) -> String {
    if count < 100.0 && count.fract() != 0.0 {
        return format!("{:.1}", count.max(0.1));
    }
    indicatif::HumanCount(count.round() as u64).to_string()
}

/// Formats a rate with about three digits.
pub(super) fn rate(per_s: f64) -> String {
    match per_s {
        ..9.995 => format!("{per_s:.2}"),
        ..99.95 => format!("{per_s:.1}"),
        _ => count(per_s.round()),
    }
}

/// Returns a number with its noun, such as "1 worker" or "2 workers".
pub(super) fn counted(number: usize, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}
