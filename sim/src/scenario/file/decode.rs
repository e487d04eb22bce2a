//! Converts parsed TOML to its types. Errors use the terms of a file, and name the nearest valid word.

use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::error::Invalid;
use super::keys::Keys;

/// Similarity from which a known word is suggested for an unknown one, 0 to 1.
const SIMILAR: f64 = 0.7;
/// The keys whose value is one table.
const TABLES: [&str; 4] = ["engine", "network", "goodput", "expect"];

/// Rejects the values that serde would misread. It takes a list as the fields of a table in their order, and `nan` or
/// `inf` as absent.
pub(super) fn check_values(file: &Value) -> Result<(), Invalid> {
    if let Some(key) = TABLES.iter().find(|key| file[**key].is_array()) {
        let problem = format!("expected one table, not a list; write its header as [{key}]");
        return Err(Invalid::new(key, problem));
    }
    check_finite(file)
}

fn check_finite(value: &Value) -> Result<(), Invalid> {
    match value {
        Value::Null => Err(Invalid::new("", "write a finite number")),
        Value::Object(table) => table
            .iter()
            .try_for_each(|(key, value)| check_finite(value).map_err(|it| it.under(key))),
        Value::Array(list) => list.iter().enumerate().try_for_each(|(nth, value)| {
            check_finite(value).map_err(|it| it.under(&format!("[{nth}]")))
        }),
        Value::Bool(_) | Value::Number(_) | Value::String(_) => Ok(()),
    }
}

/// Converts a parsed file or table to its type.
pub(super) fn deserialize<T: DeserializeOwned>(value: Value) -> Result<T, Invalid> {
    serde_path_to_error::deserialize(value).map_err(|error| Invalid {
        key: error.path().to_string(),
        problem: explain(&error.inner().to_string()),
    })
}

/// Returns the keys of a table. Serde lists them in its error for an unknown one.
pub(super) fn keys_of<T: DeserializeOwned>() -> Vec<String> {
    let error = serde_json::from_value::<T>(json!({ "?": 0 })).err();
    let message = error.map(|error| error.to_string()).unwrap_or_default();
    quoted(&message).skip(1).map(str::to_owned).collect()
}

/// Returns the words in backticks.
fn quoted(message: &str) -> impl Iterator<Item = &str> {
    message.split('`').skip(1).step_by(2)
}

/// Translates an error of serde into the terms of a file.
fn explain(message: &str) -> String {
    let mut words = quoted(message);
    let (word, known) = (words.next().unwrap_or_default(), words.collect::<Vec<_>>());
    if message.starts_with("unknown field") {
        if word == "duration" && known.contains(&"for") {
            return "unknown key; did you mean `for`?".to_owned();
        }
        if word == "slo" {
            return "unknown key; the SLO is the table [goodput]".to_owned();
        }
        // In TOML, a key belongs to the last table header above it.
        if keys_of::<Keys>().iter().any(|key| key == word) {
            let known = known.join(", ");
            return format!(
                "unknown key in this table, which has {known}; `{word}` belongs above the first table"
            );
        }
        return format!("unknown key; {}", suggest(word, &known));
    }
    if message.starts_with("unknown variant") {
        return format!("unknown value `{word}`; {}", suggest(word, &known));
    }
    match message.rsplit_once(", expected ") {
        Some((found, kind @ ("u32" | "u64" | "usize"))) if found.starts_with("invalid value") => {
            match kind {
                "u32" => format!("{word} is out of range; write 0 to {}", u32::MAX),
                _ => format!("{word} is out of range; write a number that is not negative"),
            }
        }
        Some((found, "u32" | "u64" | "usize")) => {
            format!("{found}, expected a whole number without quotes, such as 8 or 400_000")
        }
        Some((found, "i32")) => format!("{found}, expected a whole number without quotes"),
        Some((found, "a map")) => {
            format!("{found}, expected a table, such as {{ preset = \"NAME\" }} for an engine")
        }
        Some((found, "f64")) => format!("{found}, expected a number without quotes"),
        Some(("invalid type: map", "a sequence")) => {
            "expected a list; write the header of its tables in double brackets, as in [[fault]]"
                .to_owned()
        }
        Some((found, "a sequence")) => format!("{found}, expected a list in brackets"),
        _ => message.to_owned(),
    }
}

/// Names the nearest known word, or all of them if none is near.
pub(super) fn suggest(unknown: &str, known: &[&str]) -> String {
    let similarity = |word: &str| strsim::jaro_winkler(unknown, word);
    let nearest = known
        .iter()
        .max_by(|one, other| similarity(one).total_cmp(&similarity(other)));
    match nearest.filter(|nearest| similarity(nearest) >= SIMILAR) {
        Some(nearest) => format!("did you mean `{nearest}`?"),
        None => format!("write one of: {}", known.join(", ")),
    }
}
