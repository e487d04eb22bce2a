//! Merges a scenario file with its `--set` overrides, and remembers where each key came from.
//!
//! Validation errors can then point at the line or the option that the user wrote.

use std::path::{Path, PathBuf};

use covey_status::text::escape;
use serde_json::Value;

use super::error::{FileError, KeyError, strip_path_prefix};
use super::setting::Setting;

/// The sources of a scenario's keys.
#[derive(Debug)]
pub(super) struct Origin {
    path: PathBuf,
    pub(super) text: String,
    overrides: Vec<Override>,
}

/// A `--set` option that was applied.
#[derive(Debug)]
struct Override {
    /// The key's canonical path, with numeric list indices.
    key: String,
    setting: Setting,
}

impl Origin {
    /// Parses a file and applies the overrides in order. Returns the resulting document together with its origin.
    pub(super) fn load(
        text: &str,
        path: &Path,
        settings: &[Setting],
    ) -> Result<(Value, Self), FileError> {
        let mut document: Value =
            toml::from_str(text).map_err(|error| FileError::syntax(path, text, &error))?;
        let mut origin = Self {
            path: path.to_owned(),
            text: text.to_owned(),
            overrides: Vec::new(),
        };

        for setting in settings {
            let key = setting
                .apply(&mut document)
                .map_err(|error| FileError::Setting {
                    setting: setting.to_string(),
                    problem: error.problem,
                })?;
            origin.overrides.push(Override {
                key,
                setting: setting.clone(),
            });
        }

        Ok((escape_texts(document), origin))
    }

    /// Returns whether a `--set` option sets exactly this key.
    pub(super) fn is_overridden(&self, key: &str) -> bool {
        self.overrides.iter().any(|applied| applied.key == key)
    }

    /// Attributes an error to the last `--set` option that affects its key, or else to a line in the file.
    pub(super) fn locate(&self, error: KeyError) -> FileError {
        let culprit = self.overrides.iter().rfind(|applied| {
            strip_path_prefix(&applied.key, &error.key).is_some()
                || strip_path_prefix(&error.key, &applied.key).is_some()
        });
        if let Some(applied) = culprit {
            return FileError::Setting {
                setting: applied.setting.to_string(),
                problem: error.problem,
            };
        }

        error.in_file(&self.path, &self.text)
    }
}

/// Escapes the texts that have control characters. Names appear in reports, where a line break could forge a result.
fn escape_texts(value: Value) -> Value {
    match value {
        Value::String(text) if text.contains(char::is_control) => escape(&text).into(),
        Value::Array(items) => items.into_iter().map(escape_texts).collect(),
        Value::Object(table) => table
            .into_iter()
            .map(|(key, value)| (key, escape_texts(value)))
            .collect(),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => value,
    }
}
