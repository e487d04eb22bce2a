//! Backward compatibility for renamed or removed scenario keys, and renamed routing methods.
//!
//! Old names are replaced right after the TOML is parsed, so the rest of the parser only sees current names. A *path*
//! identifies a key within a file, such as `workload[1].tenant`. The top level has the empty path.

use std::collections::BTreeSet;
use std::fmt;

use serde_json::{Map, Value};

use super::error::{KeyError, child_path, strip_path_prefix};

/// Every old name that is still accepted.
const RENAMES: &[Rename] = &[
    Rename::key("", "goodput", "slo"),
    Rename::key("slo", "share", "target"),
    Rename::key("slo", "time_per_output_token", "tpot"),
    Rename::key("expect", "cached", "cache_hit_rate"),
    Rename::key("expect", "cached_followups", "followup_cache_hit_rate"),
    Rename::key("expect", "time_per_output_token", "tpot"),
    Rename::key("workload", "key", "tenant"),
    Rename::method("mesh", "covey"),
    Rename::method("mesh-events", "covey-events"),
];

/// Tuning parameters that no longer exist. They are ignored with a warning.
const REMOVED_TUNING_KEYS: [&str; 6] = [
    "miss_step",
    "misses_per_hit",
    "overfull",
    "hits_before_probe",
    "load_step",
    "loads_per_hit",
];
/// JSON pointers to the tuning tables of a scenario file and of a saved plan.
const TUNING_TABLES: [&str; 2] = ["/tuning", "/advanced/serving/tuning"];

/// The keys whose values are routing methods.
const METHOD_PATHS: [&str; 2] = ["compare", "advanced.serving.method"];

/// A deprecated name and its replacement. Displays as a warning for the user.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rename {
    scope: Scope,
    old: &'static str,
    /// Empty for a removed key.
    new: &'static str,
}

/// Where a renamed name can appear.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Scope {
    /// As a key in the table with this path. The path uses current names.
    Table(&'static str),
    /// As a routing method.
    Method,
    /// As a tuning parameter that has no replacement.
    RemovedTuning,
}

impl Rename {
    const fn key(table: &'static str, old: &'static str, new: &'static str) -> Self {
        Self {
            scope: Scope::Table(table),
            old,
            new,
        }
    }

    const fn method(old: &'static str, new: &'static str) -> Self {
        Self {
            scope: Scope::Method,
            old,
            new,
        }
    }

    fn applies_to_table(&self, path: &str) -> bool {
        matches!(self.scope, Scope::Table(table) if table == without_index(path))
    }

    fn applies_to_value(&self, path: &str) -> bool {
        self.scope == Scope::Method && METHOD_PATHS.contains(&without_index(path))
    }
}

impl fmt::Display for Rename {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { scope, old, new } = self;
        match scope {
            Scope::Table("") => write!(f, "the scenario key `{old}`")?,
            Scope::Table(table) => write!(f, "the scenario key `{old}` in [{table}]")?,
            Scope::Method => write!(f, "the method name `{old}`")?,
            Scope::RemovedTuning => {
                return write!(
                    f,
                    "the scenario key `{old}` in [tuning] no longer has an effect; remove it"
                );
            }
        }
        write!(f, " is deprecated; use `{new}` instead")
    }
}

/// Replaces old names with current ones, and remembers the replacements for warnings and error messages.
#[derive(Debug, Default)]
pub(super) struct Migration {
    /// The renames that were applied at least once.
    pub(super) applied: BTreeSet<Rename>,
    /// The renamed keys, with each table before the keys inside it.
    moved_keys: Vec<MovedKey>,
}

/// A key's path before and after it was renamed. The two paths differ only in their last segment.
#[derive(Debug)]
struct MovedKey {
    old_path: String,
    new_path: String,
}

impl Migration {
    /// Recursively replaces all old names in `value`, which is located at `path`.
    ///
    /// # Errors
    /// Fails if a table contains a key under both its old and its new name.
    pub(super) fn migrate(&mut self, value: &mut Value, path: &str) -> Result<(), KeyError> {
        match value {
            Value::Object(table) => {
                self.rename_keys(table, path)?;
                for (key, child) in table {
                    self.migrate(child, &child_path(path, key))?;
                }
            }
            Value::Array(list) => {
                for (index, item) in list.iter_mut().enumerate() {
                    self.migrate(item, &format!("{path}[{index}]"))?;
                }
            }
            Value::String(text) => {
                let rename = RENAMES
                    .iter()
                    .find(|rename| rename.old == text && rename.applies_to_value(path));
                if let Some(rename) = rename {
                    rename.new.clone_into(text);
                    self.applied.insert(*rename);
                }
            }
            Value::Null | Value::Bool(_) | Value::Number(_) => {}
        }
        Ok(())
    }

    /// Drops the tuning parameters that no longer exist from a whole document.
    pub(super) fn drop_removed_keys(&mut self, document: &mut Value) {
        for pointer in TUNING_TABLES {
            let Some(Value::Object(table)) = document.pointer_mut(pointer) else {
                continue;
            };

            for old in REMOVED_TUNING_KEYS {
                if table.remove(old).is_some() {
                    self.applied.insert(Rename {
                        scope: Scope::RemovedTuning,
                        old,
                        new: "",
                    });
                }
            }
        }
    }

    /// Renames the keys directly inside the table at `path`.
    fn rename_keys(&mut self, table: &mut Map<String, Value>, path: &str) -> Result<(), KeyError> {
        for rename in RENAMES
            .iter()
            .filter(|rename| rename.applies_to_table(path))
        {
            let Rename { old, new, .. } = *rename;
            let Some(value) = table.remove(old) else {
                continue;
            };

            let old_path = child_path(path, old);
            if table.contains_key(new) {
                let problem = format!(
                    "`{old}` is the old name of `{new}`, and both are set; keep only `{new}`"
                );
                return Err(KeyError::new(&old_path, problem));
            }

            table.insert(new.to_owned(), value);
            self.applied.insert(*rename);
            self.moved_keys.push(MovedKey {
                old_path,
                new_path: child_path(path, new),
            });
        }
        Ok(())
    }

    /// Returns the current name for a key in the table at `table_path`.
    pub(super) fn migrate_key<'a>(&mut self, table_path: &str, key: &'a str) -> &'a str {
        let rename = RENAMES
            .iter()
            .find(|rename| rename.old == key && rename.applies_to_table(table_path));
        let Some(rename) = rename else { return key };

        self.applied.insert(*rename);
        rename.new
    }

    /// Translates a path back to the names that the user wrote, so that an error can point at the right line.
    pub(super) fn original_path(&self, path: &str) -> String {
        let mut path = path.to_owned();
        for moved in self.moved_keys.iter().rev() {
            if let Some(rest) = strip_path_prefix(&path, &moved.new_path) {
                path = format!("{}{rest}", moved.old_path);
            }
        }
        path
    }
}

/// Removes a trailing list index, so that a rename applies to every item in a list.
fn without_index(path: &str) -> &str {
    match path.rsplit_once('[') {
        Some((list, _)) if path.ends_with(']') => list,
        _ => path,
    }
}
