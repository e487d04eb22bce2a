//! Deserializes a scenario file, and rewrites serde's errors for the file's author, with suggestions for typos.
//!
//! The TOML is first parsed into a JSON [`Value`], so that it can be modified before it is deserialized.

use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::error::{KeyError, KeyResult, Under, suggest};
use super::keys::Keys;

/// Top-level keys whose value must be a single table.
const TABLES: [&str; 5] = ["engine", "limits", "network", "slo", "expect"];

/// Rejects values that serde would silently misread. Serde treats a list as a struct's fields in order, and `nan` or
/// `inf` as a missing value.
pub(super) fn check_values(file: &Value) -> KeyResult<()> {
    if let Some(key) = TABLES.iter().find(|key| file[**key].is_array()) {
        let problem = format!("expected one table, not a list; write its header as [{key}]");
        return Err(KeyError::new(key, problem));
    }
    check_finite(file)
}

/// Recursively rejects nulls. TOML has no null, so they can only come from `nan` or `inf`.
fn check_finite(value: &Value) -> KeyResult<()> {
    match value {
        Value::Null => return Err(KeyError::here("must be a finite number")),
        Value::Object(table) => {
            for (key, value) in table {
                check_finite(value).under(key)?;
            }
        }
        Value::Array(list) => {
            for (index, value) in list.iter().enumerate() {
                check_finite(value).under(&format!("[{index}]"))?;
            }
        }
        Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
    Ok(())
}

/// Deserializes a file or a table. An error includes the path of the offending key.
pub(super) fn deserialize<T: DeserializeOwned>(value: Value) -> KeyResult<T> {
    serde_path_to_error::deserialize(value).map_err(|error| KeyError {
        key: error.path().to_string(),
        problem: explain(&error.inner().to_string()),
    })
}

/// Returns the keys that `T` accepts, by provoking an "unknown field" error that lists them.
pub(super) fn keys_of<T: DeserializeOwned>() -> Vec<String> {
    let error = serde_json::from_value::<T>(json!({ "?": 0 })).err();
    let message = error.map(|error| error.to_string()).unwrap_or_default();
    quoted(&message).skip(1).map(str::to_owned).collect()
}

/// Returns the words in backticks.
fn quoted(message: &str) -> impl Iterator<Item = &str> {
    message.split('`').skip(1).step_by(2)
}

/// Rewrites a serde error message in terms of TOML rather than Rust types.
fn explain(message: &str) -> String {
    // Serde quotes the offending key or value first, followed by the valid alternatives.
    let mut words = quoted(message);
    let offender = words.next().unwrap_or_default();
    let valid: Vec<_> = words.collect();

    if message.starts_with("unknown field") {
        return explain_unknown_key(offender, &valid);
    }
    if message.starts_with("unknown variant") {
        return format!("unknown value `{offender}`; {}", suggest(offender, &valid));
    }

    let Some((found, expected)) = message.rsplit_once(", expected ") else {
        return message.to_owned();
    };
    let is_out_of_range = found.starts_with("invalid value");
    match expected {
        "u32" if is_out_of_range => {
            format!("{offender} is out of range; expected 0 to {}", u32::MAX)
        }
        "u64" | "usize" if is_out_of_range => {
            format!("{offender} is out of range; expected a non-negative number")
        }
        "u32" | "u64" | "usize" => {
            format!("{found}, expected a whole number without quotes, such as 8 or 400_000")
        }
        "i32" => format!("{found}, expected a whole number without quotes"),
        "f64" => format!("{found}, expected a number without quotes"),
        "a map" => {
            format!("{found}, expected a table, such as {{ preset = \"NAME\" }} for an engine")
        }
        "a sequence" if found == "invalid type: map" => {
            "expected a list; put each table header in double brackets, as in [[fault]]".to_owned()
        }
        "a sequence" => format!("{found}, expected a list in brackets"),
        _ => message.to_owned(),
    }
}

/// Explains an unknown key, given the keys that are valid in its table.
fn explain_unknown_key(key: &str, valid: &[&str]) -> String {
    if key == "duration" && valid.contains(&"for") {
        return "unknown key; did you mean `for`?".to_owned();
    }

    // In TOML, a top-level key that is written below a table header becomes part of that table.
    if keys_of::<Keys>().iter().any(|top_level| top_level == key) {
        let valid = valid.join(", ");
        return format!(
            "unknown key in this table, which accepts {valid}; `{key}` belongs above the first table"
        );
    }

    format!("unknown key; {}", suggest(key, valid))
}
