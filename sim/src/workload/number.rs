//! Parses numbers as spreadsheets write them: with a decimal point or comma, and with thousands separators.

/// The separators that group digits in any locale. The point or comma that is not the decimal mark does so too.
const SEPARATORS: [char; 6] = [' ', '\u{a0}', '\u{202f}', '\'', '’', '_'];

/// The character that starts a number's fraction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DecimalMark {
    Point,
    Comma,
}

/// Returns `None` if the text is not a number with this decimal mark, such as `1,5` with a decimal point.
pub(super) fn parse_number(text: &str, mark: DecimalMark) -> Option<f64> {
    let (mark, separator) = match mark {
        DecimalMark::Point => ('.', ','),
        DecimalMark::Comma => (',', '.'),
    };
    if text.is_empty() || text.contains(':') {
        return None;
    }
    if !text.contains(separator)
        && let Ok(number) = text.parse()
    {
        return Some(number);
    }

    let (whole, fraction) = text.split_once(mark).unwrap_or((text, "0"));
    let groups: Vec<_> = whole
        .split(|c| c == separator || SEPARATORS.contains(&c))
        .collect();
    if let [first, middle @ .., last] = &groups[..] {
        // Indian numbers have groups of two, as in 1,00,000.
        let is_grouped = (1..=3).contains(&first.len())
            && !first.starts_with('0')
            && middle.iter().all(|group| (2..=3).contains(&group.len()))
            && last.len() == 3;
        if !is_grouped {
            return None;
        }
    }
    format!("{}.{fraction}", groups.concat()).parse().ok()
}
