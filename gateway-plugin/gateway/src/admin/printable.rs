//! Sanitizes untrusted text before it is printed to a terminal.
//!
//! Names and messages from the network could otherwise forge output with escape sequences, line breaks or Unicode
//! bidirectional overrides.

use covey_status::text::{escape, is_printable};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

/// The maximum length of a sanitized string, in characters.
const SHOWN_MAX: usize = 500;
/// Marks a truncated string.
const ELLIPSIS: &str = "...";

/// Returns `text` as a single line without unprintable characters, truncated to [`SHOWN_MAX`] characters.
pub(crate) fn printable(text: &str) -> String {
    let line = text.trim().chars().map(|c| {
        if matches!(c, '\n' | '\r' | '\t') {
            ' '
        } else {
            c
        }
    });
    let mut shown: Vec<char> = line
        .filter(|c| is_printable(*c))
        .take(SHOWN_MAX + 1)
        .collect();

    if shown.len() > SHOWN_MAX {
        shown.truncate(SHOWN_MAX - ELLIPSIS.len());
        shown.extend(ELLIPSIS.chars());
    }
    shown.into_iter().collect()
}

/// Returns a copy of `report` with every string sanitized, by round-tripping it through JSON.
pub(crate) fn printable_report<T: Serialize + DeserializeOwned>(report: &T) -> T {
    let json = serde_json::to_value(report).expect("plain data should serialize to JSON");
    serde_json::from_value(printable_json(json))
        .expect("replacing characters should not change any field's type")
}

fn printable_json(value: Value) -> Value {
    match value {
        Value::String(text) => Value::String(printable(&text)),
        Value::Array(items) => items.into_iter().map(printable_json).collect(),
        Value::Object(fields) => fields
            .into_iter()
            .map(|(name, value)| (printable(&name), printable_json(value)))
            .collect(),
        Value::Null | Value::Bool(_) | Value::Number(_) => value,
    }
}

/// Returns the report as one line of JSON in which unprintable characters are escaped.
pub(crate) fn json_line(report: &impl Serialize) -> String {
    let json = serde_json::to_string(report).expect("plain data should serialize to JSON");
    escape(&json) + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escape_sequences_are_removed_from_texts_and_reports() {
        let hostile =
            "\u{1b}]0;title\u{7}\u{1b}[2Jok\r\nverdict:\tfine\u{9b}31m\u{202e}gnp\u{7f}\n";
        let shown = "]0;title[2Jok  verdict: fine31mgnp";
        assert_eq!(printable(hostile), shown);
        assert_eq!(printable(" Größe 42 µs "), "Größe 42 µs");
        let report = vec![(hostile.to_owned(), Some(u64::MAX), false)];
        assert_eq!(
            printable_report(&report),
            [(shown.to_owned(), Some(u64::MAX), false)]
        );
    }

    #[test]
    fn a_long_text_is_cut_and_marked() {
        assert_eq!(printable(&"ä".repeat(SHOWN_MAX)), "ä".repeat(SHOWN_MAX));
        let cut = printable(&"ä".repeat(SHOWN_MAX + 1));
        assert!(
            cut.chars().count() == SHOWN_MAX && cut.ends_with("ä..."),
            "{cut}"
        );
    }

    #[test]
    fn escaped_json_has_the_same_value() {
        let text = "a\u{9b}31m\u{1b}[0m\u{e0041}\u{202e}\n";
        let json = json_line(&text);
        assert!(json.trim_end().chars().all(is_printable), "{json:?}");
        assert_eq!(serde_json::from_str::<String>(&json).expect("JSON"), text);
    }
}
