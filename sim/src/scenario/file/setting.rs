//! Parses `--set KEY=VALUE` options, and applies them to a scenario file.
//!
//! An option with several values is a *sweep*, which runs the scenario once per value.

use std::fmt;

use serde_json::{Map, Value};

use super::error::{KeyError, KeyResult};
use super::quantity::text_of;

/// Keys whose value is a list. For any other key, a list of values is a sweep.
const LIST_KEYS: [&str; 6] = ["compare", "fault", "group", "groups", "lists", "load"];

/// A command-line override for one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Setting {
    /// The key's dotted path. A table in a list is selected by its index or its `name`, as in `fault.0.for` or
    /// `group.a100.workers`.
    pub key: String,
    /// The new value.
    pub value: Value,
}

/// A `--set` option lacks its key or its value. The user must correct the option.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected KEY=VALUE, such as workers=8, or workers=4,8,16 for a sweep")]
pub struct SettingError;

impl Setting {
    /// Parses `KEY=VALUE` or `KEY=VALUE,VALUE,…`, and returns one setting per value. Quotes around strings are
    /// optional.
    ///
    /// # Errors
    /// Fails if the key or the value is missing.
    pub fn parse_all(text: &str) -> Result<Vec<Self>, SettingError> {
        let (key, values) = text.split_once('=').ok_or(SettingError)?;
        let key = key.trim();
        let mut values = parse_values(values.trim());

        // For a list key, `a,b` is a single list. Only a list of lists is a sweep.
        let last_segment = key.rsplit('.').next().unwrap_or(key);
        if LIST_KEYS.contains(&last_segment) && !values.first().is_some_and(Value::is_array) {
            values = vec![values.into()];
        }
        if !key.starts_with(char::is_alphabetic) || values.is_empty() {
            return Err(SettingError);
        }

        let settings = values.into_iter().map(|value| Self {
            key: key.to_owned(),
            value,
        });
        Ok(settings.collect())
    }

    /// Returns the value without quotes.
    #[must_use]
    pub fn value_text(&self) -> String {
        text_of(&self.value)
    }

    /// Sets the key in a parsed file, creating missing tables on the way.
    ///
    /// Returns the key's canonical path, such as `group[1].workers`, which is the form that validation errors use.
    pub(super) fn apply(&self, document: &mut Value) -> KeyResult<String> {
        let dotted_key = self.key.replace('[', ".").replace(']', "");
        let mut remaining = dotted_key.as_str();
        let mut path = String::new();
        let mut current = document;

        while !remaining.is_empty() {
            match current {
                Value::Object(table) => {
                    let (segment, rest) = remaining.split_once('.').unwrap_or((remaining, ""));
                    if !path.is_empty() {
                        path.push('.');
                    }
                    path += segment;
                    current = table.entry(segment).or_insert_with(|| empty_value(segment));

                    // A single `[workload]` can also be addressed by name, as if it were in a list.
                    remaining = table_name(current)
                        .and_then(|name| strip_name(rest, name))
                        .unwrap_or(rest);
                }
                Value::Array(list) => {
                    let (index, rest) = select_table(list, remaining)?;
                    path += &format!("[{index}]");
                    current = &mut list[index];
                    remaining = rest;
                }
                Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {
                    let problem = format!("`{path}` is not a table; set its whole value");
                    return Err(KeyError::here(problem));
                }
            }
        }

        *current = self.value.clone();
        Ok(path)
    }
}

impl fmt::Display for Setting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}", self.key, self.value_text())
    }
}

/// Parses comma-separated values, with or without surrounding brackets. Anything that is not valid TOML is treated as
/// an unquoted string.
fn parse_values(text: &str) -> Vec<Value> {
    let unbracketed = text
        .strip_prefix('[')
        .and_then(|inner| inner.strip_suffix(']'))
        .unwrap_or(text);

    // The second attempt handles `[a],[b]`, whose outer brackets are not a pair.
    for items in [unbracketed, text] {
        if let Some(Value::Array(values)) = toml_value(&format!("[{items}]")) {
            return values;
        }
    }

    unbracketed
        .split(',')
        .map(|item| toml_value(item).unwrap_or_else(|| item.trim().into()))
        .collect()
}

fn toml_value(text: &str) -> Option<Value> {
    let mut table: Value = toml::from_str(&format!("value = {text}")).ok()?;
    Some(table["value"].take())
}

/// Returns the empty list or table that stands in for a key that the file omits.
fn empty_value(key: &str) -> Value {
    if LIST_KEYS.contains(&key) {
        Value::Array(Vec::new())
    } else {
        Value::Object(Map::new())
    }
}

fn table_name(table: &Value) -> Option<&str> {
    table["name"].as_str().or(table["kind"].as_str())
}

/// Removes a leading name from a dotted path. The name itself may contain dots.
fn strip_name<'a>(path: &'a str, name: &str) -> Option<&'a str> {
    let rest = path.strip_prefix(name)?;
    if rest.is_empty() {
        return Some(rest);
    }
    rest.strip_prefix('.')
}

/// Finds the table whose name or index begins `path`. Returns the table's index and the rest of the path.
fn select_table<'a>(list: &[Value], path: &'a str) -> KeyResult<(usize, &'a str)> {
    if list.is_empty() {
        let problem = "the file has no such table; add the table to the file first";
        return Err(KeyError::here(problem));
    }

    let mut names = Vec::new();
    let mut matches = Vec::new();
    for (index, table) in list.iter().enumerate() {
        let number = index.to_string();
        let name = table_name(table).unwrap_or(&number);
        // An unnamed group is called `group-N`, so accept that as an index too.
        let by_index = strip_name(path.trim_start_matches("group-"), &number);
        if let Some(rest) = strip_name(path, name).or(by_index) {
            matches.push((index, rest));
        }
        names.push(name.to_owned());
    }

    // Names can contain dots, so several may match. The longest one wins.
    let best = matches.into_iter().min_by_key(|(_, rest)| rest.len());
    best.ok_or_else(|| {
        let names = names.join(", ");
        let problem = format!("`{path}` does not start with a table's name or index: {names}");
        KeyError::here(problem)
    })
}
