//! Formats template values like Python's `str`, `repr` and `json.dumps`.
//!
//! Engines render chat templates in Python, so any difference in formatting would change the tokens.

use std::fmt::Write;

use minijinja::value::{Value, ValueKind};
use minijinja::{Error, ErrorKind};

/// The nesting limit, which bounds the recursion.
const DEPTH_MAX: usize = 128;

/// A JSON serializer with the options of Python's `json.dumps`.
#[derive(Clone, Debug)]
pub(super) struct Dumps {
    pub(super) ensure_ascii: bool,
    pub(super) indent: Option<usize>,
    pub(super) item_separator: String,
    pub(super) key_separator: String,
    pub(super) sort_keys: bool,
}

impl Dumps {
    /// Returns the default options. With an indent, no space follows a comma.
    pub(super) fn new(indent: Option<usize>) -> Self {
        let item_separator = if indent.is_some() { "," } else { ", " }.to_owned();
        Self {
            ensure_ascii: false,
            indent,
            item_separator,
            key_separator: ": ".to_owned(),
            sort_keys: false,
        }
    }

    /// Serializes `value`. Fails if it is nested too deeply or has no JSON representation.
    pub(super) fn serialize(&self, value: &Value) -> Result<String, Error> {
        let mut out = String::new();
        self.write(value, 0, &mut out)?;
        Ok(out)
    }

    /// Appends the JSON for `value` to `out`. `depth` is the current nesting level.
    fn write(&self, value: &Value, depth: usize, out: &mut String) -> Result<(), Error> {
        if depth > DEPTH_MAX {
            return Err(Error::new(
                ErrorKind::BadSerialization,
                "the value is nested too deeply",
            ));
        }

        match value.kind() {
            ValueKind::None => out.push_str("null"),
            ValueKind::Bool => out.push_str(if value.is_true() { "true" } else { "false" }),
            ValueKind::Number => out.push_str(&number(value, ["NaN", "Infinity", "-Infinity"])),
            ValueKind::String => self.write_string(value.as_str().unwrap_or_default(), out),
            ValueKind::Seq | ValueKind::Iterable => {
                let items: Vec<Value> = value.try_iter()?.collect();
                self.write_container(['[', ']'], &items, depth, out, |item, out| {
                    self.write(item, depth + 1, out)
                })?;
            }
            ValueKind::Map => {
                let mut keys: Vec<Value> = value.try_iter()?.collect();
                if self.sort_keys {
                    keys.sort();
                }
                self.write_container(['{', '}'], &keys, depth, out, |key, out| {
                    self.write_key(key, out);
                    out.push_str(&self.key_separator);
                    self.write(&value.get_item(key)?, depth + 1, out)
                })?;
            }
            ValueKind::Undefined | ValueKind::Bytes | ValueKind::Plain | ValueKind::Invalid | _ => {
                return Err(Error::new(
                    ErrorKind::BadSerialization,
                    format!(
                        "a value of type {} cannot be converted to JSON",
                        value.kind()
                    ),
                ));
            }
        }

        Ok(())
    }

    /// Writes the brackets, separators and indentation of an array or object, and calls `write_item` for each item.
    fn write_container(
        &self,
        [open, close]: [char; 2],
        items: &[Value],
        depth: usize,
        out: &mut String,
        write_item: impl Fn(&Value, &mut String) -> Result<(), Error>,
    ) -> Result<(), Error> {
        out.push(open);

        for (index, item) in items.iter().enumerate() {
            if index > 0 {
                out.push_str(&self.item_separator);
            }
            self.new_line(depth + 1, out);
            write_item(item, out)?;
        }

        if !items.is_empty() {
            self.new_line(depth, out);
        }
        out.push(close);
        Ok(())
    }

    /// Starts an indented line, if pretty-printing is enabled.
    fn new_line(&self, depth: usize, out: &mut String) {
        if let Some(indent) = self.indent {
            out.push('\n');
            out.extend(std::iter::repeat_n(' ', indent * depth));
        }
    }

    /// Writes an object key. Python converts keys of other types to strings.
    fn write_key(&self, key: &Value, out: &mut String) {
        match key.as_str() {
            Some(text) => self.write_string(text, out),
            None if key.is_none() => self.write_string("null", out),
            None if key.kind() == ValueKind::Bool => {
                self.write_string(&key.is_true().to_string(), out)
            }
            None => self.write_string(&number(key, ["NaN", "Infinity", "-Infinity"]), out),
        }
    }

    /// Writes `text` as a quoted and escaped JSON string.
    fn write_string(&self, text: &str, out: &mut String) {
        out.push('"');
        for character in text.chars() {
            match character {
                '"' => out.push_str("\\\""),
                '\\' => out.push_str("\\\\"),
                '\n' => out.push_str("\\n"),
                '\r' => out.push_str("\\r"),
                '\t' => out.push_str("\\t"),
                '\u{8}' => out.push_str("\\b"),
                '\u{c}' => out.push_str("\\f"),
                character if character < ' ' || (self.ensure_ascii && !character.is_ascii()) => {
                    for unit in character.encode_utf16(&mut [0; 2]) {
                        let _ = write!(out, "\\u{unit:04x}");
                    }
                }
                character => out.push(character),
            }
        }
        out.push('"');
    }
}

/// Returns `str(value)`, which `{{ value }}` prints.
pub(super) fn text(value: &Value) -> String {
    match value.as_str() {
        Some(text) => text.to_owned(),
        None if value.is_undefined() => String::new(),
        None => {
            let mut out = String::new();
            repr(value, 0, &mut out);
            out
        }
    }
}

/// Appends Python's `repr(value)` to `out`. `depth` is the current nesting level.
fn repr(value: &Value, depth: usize, out: &mut String) {
    if depth > DEPTH_MAX {
        out.push_str("...");
        return;
    }

    match value.kind() {
        ValueKind::None => out.push_str("None"),
        ValueKind::Bool => out.push_str(if value.is_true() { "True" } else { "False" }),
        ValueKind::Number => out.push_str(&number(value, ["nan", "inf", "-inf"])),
        ValueKind::String => string_repr(value.as_str().unwrap_or_default(), out),
        ValueKind::Seq | ValueKind::Iterable => {
            out.push('[');
            for (index, item) in value.try_iter().into_iter().flatten().enumerate() {
                out.push_str(if index > 0 { ", " } else { "" });
                repr(&item, depth + 1, out);
            }
            out.push(']');
        }
        ValueKind::Map => {
            out.push('{');
            for (index, key) in value.try_iter().into_iter().flatten().enumerate() {
                out.push_str(if index > 0 { ", " } else { "" });
                repr(&key, depth + 1, out);
                out.push_str(": ");
                repr(&value.get_item(&key).unwrap_or_default(), depth + 1, out);
            }
            out.push('}');
        }
        ValueKind::Undefined => out.push_str("Undefined"),
        ValueKind::Bytes | ValueKind::Plain | ValueKind::Invalid | _ => {
            let _ = write!(out, "{value}");
        }
    }
}

/// Appends the `repr` of a string. Python uses single quotes, unless double quotes avoid the need for escaping.
fn string_repr(text: &str, out: &mut String) {
    let quote = if text.contains('\'') && !text.contains('"') {
        '"'
    } else {
        '\''
    };

    out.push(quote);
    for character in text.chars() {
        match character {
            '\\' => out.push_str("\\\\"),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            character if character == quote => out.extend(['\\', character]),
            // Python escapes the non-printable Latin-1 characters.
            ..'\u{20}' | '\u{7f}'..='\u{a0}' | '\u{ad}' => {
                let _ = write!(out, "\\x{:02x}", u32::from(character));
            }
            character => out.push(character),
        }
    }
    out.push(quote);
}

/// Formats a number, using the given spellings for non-finite values.
fn number(value: &Value, [nan, inf, minus_inf]: [&str; 3]) -> String {
    if value.is_integer() {
        return value.to_string();
    }

    match f64::try_from(value.clone()) {
        Ok(float) if float.is_nan() => nan.to_owned(),
        Ok(float) if float.is_infinite() => if float > 0.0 { inf } else { minus_inf }.to_owned(),
        Ok(float) => float_repr(float),
        Err(_) => value.to_string(),
    }
}

/// Returns Python's `repr` of a finite float, which has the fewest digits that round-trip.
fn float_repr(float: f64) -> String {
    let scientific = format!("{float:e}");
    let (digits, exponent) = scientific
        .split_once('e')
        .expect("scientific notation should have an exponent");
    let exponent: i32 = exponent.parse().expect("the exponent should be an integer");

    // Python uses scientific notation only outside of this range.
    if (-4..16).contains(&exponent) {
        let plain = format!("{float}");
        return if plain.contains('.') {
            plain
        } else {
            plain + ".0"
        };
    }
    format!(
        "{digits}e{}{:02}",
        if exponent < 0 { '-' } else { '+' },
        exponent.abs()
    )
}

/// Returns whether Python's `str.strip()` removes the character. Unlike Unicode, Python treats the four ASCII separator
/// controls as whitespace.
pub(super) fn is_space(character: char) -> bool {
    character.is_whitespace() || ('\u{1c}'..='\u{1f}').contains(&character)
}

#[cfg(test)]
mod tests {
    use minijinja::value::Serde;
    use serde_json::json;

    use super::*;

    fn value(json: serde_json::Value) -> Value {
        Value::from(Serde(json))
    }

    #[test]
    fn json_equals_that_of_python() {
        let of = value(
            json!({"b": [1, 2.0, 1e22, 1.5e-7, -0.0, true, null], "a": "<&'\"\\\n\u{1}\u{7f}é😀", "e": {}, "l": []}),
        );
        let plain = Dumps::new(None).serialize(&of).expect("plain data");
        let expected = "{\"b\": [1, 2.0, 1e+22, 1.5e-07, -0.0, true, null], \"a\": \"<&'\\\"\\\\\\n\\u0001\u{7f}é😀\", \"e\": {}, \"l\": []}";
        assert_eq!(plain, expected);
        let indented = Dumps::new(Some(2))
            .serialize(&value(json!({"a": [1], "b": {}})))
            .expect("plain data");
        assert_eq!(indented, "{\n  \"a\": [\n    1\n  ],\n  \"b\": {}\n}");
        let ascii = Dumps {
            ensure_ascii: true,
            sort_keys: true,
            ..Dumps::new(None)
        };
        let sorted = ascii
            .serialize(&value(json!({"z": "é😀", "a": 1})))
            .expect("plain data");
        assert_eq!(sorted, "{\"a\": 1, \"z\": \"\\u00e9\\ud83d\\ude00\"}");
        assert!(Dumps::new(None).serialize(&Value::UNDEFINED).is_err());
    }

    #[test]
    fn values_are_printed_as_in_python() {
        let of = value(json!([null, true, false, 1, 0.0001, 1e16, "it's", "a\"b'", {"k": [1.0]}]));
        assert_eq!(
            text(&of),
            r#"[None, True, False, 1, 0.0001, 1e+16, "it's", 'a"b\'', {'k': [1.0]}]"#
        );
        assert_eq!(
            (text(&Value::UNDEFINED), text(&Value::from("x'y"))),
            (String::new(), "x'y".to_owned())
        );
    }
}
