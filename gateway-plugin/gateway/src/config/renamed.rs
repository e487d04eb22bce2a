//! Backward compatibility for renamed settings: an old key still works, with a warning.
//!
//! Old keys are renamed in the parsed TOML document before it is deserialized, so the rest of the code only sees the
//! current names. Keys and values keep their source positions, and later errors still point to the right line.

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::error::{ConfigError, line_number};

/// Every renamed key. A renamed table must be listed before the renamed keys inside it.
const RENAMES: &[Rename] = &[
    Rename::new(&[], "admission", "admission_control"),
    Rename::new(&[], "goodput", "slo"),
    Rename::new(&["slo"], "share", "target"),
    Rename::new(&["slo"], "time_per_output_token", "tpot"),
    Rename::new(&["slo", "by_model", ANY_KEY], "share", "target"),
    Rename::new(
        &["slo", "by_model", ANY_KEY],
        "time_per_output_token",
        "tpot",
    ),
];

/// A path segment that matches every key of a table.
const ANY_KEY: &str = "*";

/// Replaces the old keys in `document`, which was parsed from `text`. Returns one warning per old key, starting with its
/// line number.
///
/// # Errors
/// [`ConfigError`] if a table contains both the old and the new name of a key.
pub(super) fn migrate(document: &mut DeTable<'_>, text: &str) -> Result<Vec<String>, ConfigError> {
    let mut warnings = Vec::new();
    for rename in RENAMES {
        for table in tables_at(document, rename.table_path) {
            warnings.extend(rename.apply(table, text)?);
        }
    }
    Ok(warnings)
}

struct Rename {
    /// Path to the table that contains the key, using current names. Empty for a top-level key.
    table_path: &'static [&'static str],
    old: &'static str,
    new: &'static str,
}

impl Rename {
    const fn new(
        table_path: &'static [&'static str],
        old: &'static str,
        new: &'static str,
    ) -> Self {
        Self {
            table_path,
            old,
            new,
        }
    }

    /// Renames the key in `table` and returns the warning, or `None` if the table does not use the old name.
    fn apply(&self, table: &mut DeTable<'_>, text: &str) -> Result<Option<String>, ConfigError> {
        let Self { old, new, .. } = *self;
        let Some((old_key, value)) = table.remove_entry(old) else {
            return Ok(None);
        };
        let line = line_number(text, old_key.span().start);

        if let Some((new_key, _)) = table.get_key_value(new) {
            let new_line = line_number(text, new_key.span().start);
            let problem = format!(
                "`{old}` was renamed to `{new}`, which is also set on line {new_line}; keep only `{new}`"
            );
            return Err(ConfigError::at_line(line, problem));
        }

        table.insert(Spanned::new(old_key.span(), new.into()), value);
        Ok(Some(format!(
            "line {line}: `{old}` is deprecated; rename it to `{new}`"
        )))
    }
}

/// Returns the tables that match `path`. Values of other types are skipped, and left for deserialization to report.
fn tables_at<'a, 'text>(
    root: &'a mut DeTable<'text>,
    path: &[&str],
) -> Vec<&'a mut DeTable<'text>> {
    let Some((&segment, rest)) = path.split_first() else {
        return vec![root];
    };

    let mut tables = Vec::new();
    for (key, value) in root.iter_mut() {
        let is_match = segment == ANY_KEY || key.get_ref() == segment;
        if is_match && let DeValue::Table(table) = value.get_mut() {
            tables.extend(tables_at(table, rest));
        }
    }
    tables
}
