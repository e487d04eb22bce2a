//! [`FileError`]: what is wrong with a scenario file, and at which line and key.

use std::fmt;
use std::path::Path;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

/// Most characters of an invalid line that an error quotes.
const QUOTED_CHARS_MAX: usize = 60;
/// Advice for a file that looks like a trace.
const TRACE_ADVICE: &str = "if this is a trace, write `--trace` before its name";
/// The key of errors in the trace of the command line.
pub(super) const TRACE_OPTION: &str = "--trace";

/// Reason for rejecting a scenario file. Fault: its author. Nothing has run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileError(pub(super) String);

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

    /// Puts the path of the enclosing table before the key.
    pub(super) fn under(mut self, table: &str) -> Self {
        self.key = match self.key.as_str() {
            TRACE_OPTION => return self,
            "" | "." => table.to_owned(),
            key if key.starts_with('[') => format!("{table}{key}"),
            key => format!("{table}.{key}"),
        };
        self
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
