//! [`Setting`]: the value of a key from the command line, which replaces that of the file.

use std::fmt;

use serde_json::{Map, Value};

use super::quantity::text_of;

/// Keys whose value is a list. For any other key, a list is a sweep.
const LISTS: [&str; 5] = ["compare", "fault", "group", "groups", "load"];

/// One key with one value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Setting {
    /// Path of the key. A table in a list is named by its number or its `name`: `fault.0.for`, `group.a100.workers`.
    pub key: String,
    /// Its value.
    pub value: Value,
}

impl Setting {
    /// Parses `KEY=VALUE`, or `KEY=VALUE,VALUE,…` into one setting for each value. Strings need no quotes.
    ///
    /// # Errors
    /// If the key or the value is missing.
    pub fn parse_all(text: &str) -> Result<Vec<Self>, String> {
        const FORM: &str = "write KEY=VALUE, such as workers=8, or workers=4,8,16 for a sweep";
        let (key, text) = text.split_once('=').ok_or(FORM)?;
        let (key, text) = (key.trim(), text.trim());
        let items = text
            .strip_prefix('[')
            .and_then(|it| it.strip_suffix(']'))
            .unwrap_or(text);
        let mut values =
            match toml_value(&format!("[{items}]")).or_else(|| toml_value(&format!("[{text}]"))) {
                Some(Value::Array(values)) => values,
                _ => items
                    .split(',')
                    .map(|item| toml_value(item).unwrap_or_else(|| item.trim().into()))
                    .collect(),
            };
        let is_list = key
            .rsplit('.')
            .next()
            .is_some_and(|last| LISTS.contains(&last));
        if is_list && !values.first().is_some_and(Value::is_array) {
            values = vec![values.into()];
        }
        if !key.starts_with(char::is_alphabetic) || values.is_empty() {
            return Err(FORM.to_owned());
        }
        Ok(values
            .into_iter()
            .map(|value| Self {
                key: key.to_owned(),
                value,
            })
            .collect())
    }

    /// Returns the value without quotes.
    #[must_use]
    pub fn value_text(&self) -> String {
        text_of(&self.value)
    }

    /// Changes a parsed file. Returns the path of the key as errors have it.
    pub(super) fn apply(&self, file: &mut Value) -> Result<String, String> {
        let key = self.key.replace('[', ".").replace(']', "");
        let (mut place, mut path, mut rest) = (file, String::new(), key.as_str());
        while !rest.is_empty() {
            place = match place {
                Value::Object(table) => {
                    let part;
                    (part, rest) = rest.split_once('.').unwrap_or((rest, ""));
                    path += &format!(".{part}");
                    let empty = if LISTS.contains(&part) {
                        Value::Array(Vec::new())
                    } else {
                        Map::new().into()
                    };
                    let inner = table.entry(part).or_insert(empty);
                    // The only workload can be named, too.
                    rest = name_of(inner)
                        .and_then(|name| after(rest, name))
                        .unwrap_or(rest);
                    inner
                }
                Value::Array(list) => {
                    let nth;
                    (nth, rest) = position(list, rest)?;
                    path += &format!("[{nth}]");
                    &mut list[nth]
                }
                Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {
                    return Err(format!(
                        "`{}` is not a table; set its whole value",
                        path.trim_start_matches('.')
                    ));
                }
            };
        }
        *place = self.value.clone();
        Ok(path.trim_start_matches('.').to_owned())
    }
}

impl fmt::Display for Setting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}", self.key, self.value_text())
    }
}

fn toml_value(text: &str) -> Option<Value> {
    let mut table: Value = toml::from_str(&format!("value = {text}")).ok()?;
    Some(table["value"].take())
}

fn name_of(table: &Value) -> Option<&str> {
    table["name"].as_str().or(table["kind"].as_str())
}

/// Returns the rest of a path that starts with a name. Names can contain dots.
fn after<'a>(path: &'a str, name: &str) -> Option<&'a str> {
    let rest = path.strip_prefix(name)?;
    rest.strip_prefix('.').or(rest.is_empty().then_some(rest))
}

/// Returns the table of a list with whose name or number a path starts, and the rest of the path.
fn position<'a>(list: &[Value], path: &'a str) -> Result<(usize, &'a str), String> {
    if list.is_empty() {
        return Err("the file has no such table; add it there".to_owned());
    }
    let name = |(nth, table)| name_of(table).map_or_else(|| format!("{nth}"), str::to_owned);
    let names: Vec<String> = list.iter().enumerate().map(name).collect();
    let rest = |nth: usize| {
        after(path, &names[nth])
            .or_else(|| after(path.trim_start_matches("group-"), &nth.to_string()))
    };
    let found = (0..list.len()).filter_map(|nth| Some((nth, rest(nth)?)));
    found.min_by_key(|(_, rest)| rest.len()).ok_or_else(|| {
        format!(
            "`{path}` does not start with the name or the number of a table: {}",
            names.join(", ")
        )
    })
}
