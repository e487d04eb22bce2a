//! [`Setting`]: the value of a key from the command line, which replaces that of the file.

use std::fmt;

use serde_json::{Map, Value};

use super::decode::suggest;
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
        if key.is_empty() || values.is_empty() {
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
        let (mut place, mut path) = (file, String::new());
        for part in self
            .key
            .split(['.', '[', ']'])
            .filter(|part| !part.is_empty())
        {
            place = match place {
                Value::Object(table) => {
                    path += &format!(".{part}");
                    let empty = if LISTS.contains(&part) {
                        Value::Array(Vec::new())
                    } else {
                        Map::new().into()
                    };
                    table.entry(part).or_insert(empty)
                }
                Value::Array(list) => {
                    let nth = position(list, part)?;
                    path += &format!("[{nth}]");
                    &mut list[nth]
                }
                Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {
                    return Err(format!(
                        "`{}` is not a table; set its whole value",
                        &path[1..]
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

/// Returns the table of a list that has this name or number.
fn position(list: &[Value], part: &str) -> Result<usize, String> {
    if list.is_empty() {
        return Err("the file has no such table; add it there".to_owned());
    }
    let name = |(nth, table): (usize, &Value)| {
        table["name"]
            .as_str()
            .map_or_else(|| nth.to_string(), str::to_owned)
    };
    let names: Vec<_> = list.iter().enumerate().map(name).collect();
    let nth = names
        .iter()
        .position(|name| name == part)
        .or_else(|| part.parse().ok());
    nth.filter(|nth| *nth < list.len()).ok_or_else(|| {
        let names: Vec<_> = names.iter().map(String::as_str).collect();
        format!(
            "`{part}` is not the name or the number of a table in this list; {}",
            suggest(part, &names)
        )
    })
}
