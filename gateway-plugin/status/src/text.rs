//! Formatting helpers for verdicts, incidents and command output.

use covey_mesh::status::Phase;

/// Maximum number of names that a list spells out.
const NAMES_MAX: usize = 4;

/// Formats a list like [`list`], when `names` holds only some of `count` items.
pub(super) fn list_with_total(names: &[impl AsRef<str>], count: usize) -> String {
    let shown: Vec<&str> = names.iter().take(NAMES_MAX).map(AsRef::as_ref).collect();
    match count.saturating_sub(shown.len()) {
        0 => shown.join(", "),
        more => format!("{} and {more} more", shown.join(", ")),
    }
}

/// Formats a list of names, abbreviating a long one as in "a, b, c, d and 3 more".
pub fn list(names: &[impl AsRef<str>]) -> String {
    list_with_total(names, names.len())
}

/// Picks the singular or plural wording for `count`.
pub const fn plural<'a>(count: usize, singular: &'a str, plural_form: &'a str) -> &'a str {
    if count == 1 { singular } else { plural_form }
}

/// Returns "model NAME", or "any model" for the wildcard pool of workers that report no model.
pub(super) fn model_phrase(name: &str) -> String {
    match name {
        "" | "*" => "any model".to_owned(),
        name => format!("model {name}"),
    }
}

/// Formats milliseconds in a suitable unit, such as "250 ms", "1.5 s" or "3 min".
pub fn duration(ms: u64) -> String {
    match ms {
        0..1_000 => format!("{ms} ms"),
        1_000..10_000 => format!("{:.1} s", ms as f64 / 1e3),
        10_000..120_000 => format!("{} s", ms / 1_000),
        120_000..7_200_000 => format!("{} min", ms / 60_000),
        _ => format!("{} h", ms / 3_600_000),
    }
}

/// Describes a replica's phase to users, who need not know the protocol terms "clean" and "dirty".
pub const fn sync_state(phase: Phase) -> &'static str {
    match phase {
        Phase::Joining => "joining",
        Phase::Clean => "in sync",
        Phase::Dirty => "syncing",
    }
}

/// Returns `false` for control characters and for invisible formatting characters, such as zero-width spaces.
#[must_use]
pub fn is_printable(c: char) -> bool {
    let is_invisible = matches!(
        c,
        '\u{ad}' | '\u{61c}' | '\u{180e}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}'
            | '\u{2060}'..='\u{206f}' | '\u{feff}' | '\u{fff9}'..='\u{fffb}' | '\u{e0000}'..='\u{e0fff}'
    );
    !(c.is_control() || is_invisible)
}

/// Replaces unprintable characters with JSON's escapes, so that a terminal shows them instead of obeying them.
#[must_use]
pub fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        if is_printable(c) {
            escaped.push(c);
            continue;
        }
        for unit in c.encode_utf16(&mut [0; 2]) {
            escaped.push_str(&format!("\\u{unit:04x}"));
        }
    }
    escaped
}

/// Formats a Unix time in milliseconds, as in `2027-01-09T15:04:05Z`.
#[must_use]
pub fn utc_time(unix_ms: u64) -> String {
    let time = jiff::Timestamp::from_second((unix_ms / 1_000).cast_signed());
    time.map_or_else(|_| "an invalid time".to_owned(), |time| time.to_string())
}
