//! [`FileError`]: what is wrong with a scenario file, at which line and key, and the nearest valid word.

use std::fmt;
use std::path::Path;

use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::keys::Keys;

/// Similarity from which a known word is suggested for an unknown one, 0 to 1.
const SIMILAR: f64 = 0.7;
/// Most characters of an invalid line that an error quotes.
const QUOTED_CHARS_MAX: usize = 60;
/// The keys whose value is one table.
const TABLES: [&str; 5] = ["workload", "engine", "network", "goodput", "expect"];
/// Advice for a file that looks like a trace.
const TRACE_ADVICE: &str = "if this is a trace, write `--trace` before its name";
/// The key of errors in the trace of the command line.
pub(super) const TRACE_OPTION: &str = "--trace";

/// Reason for rejecting a scenario file. Fault: its author. Nothing has run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileError(String);

impl FileError {
    pub(super) fn io(path: &Path, error: &std::io::Error) -> Self {
        let path = path.display();
        if error.kind() == std::io::ErrorKind::InvalidData {
            return Self(format!("{path} is not text; {TRACE_ADVICE}"));
        }
        Self(format!("{path} cannot be read: {error}"))
    }

    pub(super) fn syntax(path: &Path, text: &str, error: &toml::de::Error) -> Self {
        if text.starts_with('{') {
            let path = path.display();
            return Self(format!("{path} is JSON, not TOML; {TRACE_ADVICE}"));
        }
        let line = line_at(text, error.span().map_or(0, |span| span.start));
        let source = text.lines().nth(line - 1).unwrap_or_default().trim();
        let source: String = source.chars().take(QUOTED_CHARS_MAX).collect();
        let problem = error.message().trim_end().replace('\n', ", ");
        Self(format!(
            "{}, line {line}: `{source}` is not valid TOML: {problem}",
            path.display()
        ))
    }
}

impl fmt::Display for FileError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for FileError {}

/// An invalid key, before its line is known.
#[derive(Debug)]
pub(super) struct Invalid {
    /// Path of the key, such as `fault[1].kill`.
    pub(super) key: String,
    pub(super) problem: String,
}

impl Invalid {
    pub(super) fn new(key: &str, problem: impl fmt::Display) -> Self {
        Self {
            key: key.to_owned(),
            problem: problem.to_string(),
        }
    }

    pub(super) fn in_file(self, path: &Path, text: &str) -> FileError {
        // The problem names the trace, and the scenario has no part in it.
        if self.key == TRACE_OPTION {
            return FileError(self.problem);
        }
        let line =
            line_of(text, &self.key).map_or_else(String::new, |line| format!(", line {line}"));
        let (path, Self { key, problem }) = (path.display(), self);
        FileError(format!("{path}{line}: {key}: {problem}"))
    }
}

/// Checks that the value of a key is within bounds that include both ends.
pub(super) fn within<T>(key: &str, value: T, least: T, most: T) -> Result<T, Invalid>
where
    T: Copy + PartialOrd + fmt::Display,
{
    if (least..=most).contains(&value) {
        return Ok(value);
    }
    let problem = format!("{value} is out of range; write {least} to {most}");
    Err(Invalid::new(key, problem))
}

/// Rejects the values that serde would misread. It takes a list as the fields of a table in their order, and `nan` or `inf` as absent.
pub(super) fn check_values(file: &Value) -> Result<(), Invalid> {
    if let Some(key) = TABLES.iter().find(|key| file[**key].is_array()) {
        let problem = format!("expected one table, not a list; write its header as [{key}]");
        return Err(Invalid::new(key, problem));
    }
    if file.pointer("/workload/speed").is_some_and(Value::is_null) {
        return Err(Invalid::new("workload.speed", "write a finite number"));
    }
    Ok(())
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
fn suggest(unknown: &str, known: &[&str]) -> String {
    let similarity = |word: &str| strsim::jaro_winkler(unknown, word);
    let nearest = known
        .iter()
        .max_by(|one, other| similarity(one).total_cmp(&similarity(other)));
    match nearest.filter(|nearest| similarity(nearest) >= SIMILAR) {
        Some(nearest) => format!("did you mean `{nearest}`?"),
        None => format!("write one of: {}", known.join(", ")),
    }
}

/// Returns the line of a key. If the file omits the key, returns the line of the nearest table around it.
fn line_of(text: &str, key: &str) -> Option<usize> {
    let root = DeTable::parse(text).ok()?;
    let root = Spanned::new(root.span(), DeValue::Table(root.into_inner()));
    let (mut value, mut offset) = (&root, None);
    for part in key.split(['.', '[', ']']).filter(|part| !part.is_empty()) {
        let inner = match part.parse::<usize>() {
            Ok(index) => value.get_ref().get(index),
            Err(_) => value.get_ref().get(part),
        };
        let Some(inner) = inner else { break };
        (value, offset) = (inner, Some(inner.span().start));
    }
    offset.map(|offset| line_at(text, offset))
}

fn line_at(text: &str, offset: usize) -> usize {
    text.get(..offset).unwrap_or(text).matches('\n').count() + 1
}
