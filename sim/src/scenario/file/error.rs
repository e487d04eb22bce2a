//! Scenario file errors, and the code that finds the line that an error refers to.
//!
//! Validation works on parsed values, and reports a [`KeyError`] with a key *path* such as `fault[1].kill`. Looking
//! that path up in the source text turns it into a [`FileError`].

use std::path::{Path, PathBuf};
use std::{fmt, io};

use toml::Spanned;
use toml::de::{DeTable, DeValue};

/// How many characters of an invalid line to quote.
const EXCERPT_CHARS_MAX: usize = 60;
/// The minimum Jaro-Winkler similarity for a "did you mean" suggestion.
const SIMILARITY_MIN: f64 = 0.7;
/// Advice for a file that looks like a trace.
const TRACE_ADVICE: &str = "if this is a trace, pass it with `--trace`";
/// A pseudo key for errors in a trace that was given on the command line.
pub(super) const TRACE_OPTION: &str = "--trace";

/// Why a scenario was rejected. Nothing has run yet, and the user must correct the file or the command line.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FileError {
    /// The file cannot be read.
    #[error("{path} cannot be read: {reason}")]
    Unreadable {
        /// The scenario file.
        path: PathBuf,
        /// The operating system's error message.
        reason: String,
    },
    /// The file is not valid UTF-8, and may be a compressed trace.
    #[error("{0} is not text; {TRACE_ADVICE}")]
    NotText(PathBuf),
    /// The file contains JSON, and may be a trace.
    #[error("{0} is JSON, not TOML; {TRACE_ADVICE}")]
    Json(PathBuf),
    /// The file is not valid TOML.
    #[error("{path}, line {line}: `{excerpt}` is not valid TOML: {problem}")]
    Syntax {
        /// The scenario file.
        path: PathBuf,
        /// The line number, starting from 1.
        line: usize,
        /// The beginning of the invalid line.
        excerpt: String,
        /// The TOML parser's message.
        problem: String,
    },
    /// A key is unknown or has an invalid value.
    #[error("{path}{}: {key}: {problem}", line_suffix(*line))]
    Key {
        /// The scenario file.
        path: PathBuf,
        /// The line of the key or its enclosing table, or `None` if the file contains neither.
        line: Option<usize>,
        /// The key's path.
        key: String,
        /// What is wrong, and how to fix it.
        problem: String,
    },
    /// A `--set` option is invalid.
    #[error("--set {setting}: {problem}")]
    Setting {
        /// The option's `KEY=VALUE` argument.
        setting: String,
        /// What is wrong, and how to fix it.
        problem: String,
    },
    /// The trace given with `--trace` is invalid.
    #[error("{problem}")]
    Trace {
        /// What is wrong, including the trace's path.
        problem: String,
    },
}

impl FileError {
    pub(super) fn io(path: &Path, error: &io::Error) -> Self {
        let path = path.to_owned();
        if error.kind() == io::ErrorKind::InvalidData {
            return Self::NotText(path);
        }
        Self::Unreadable {
            path,
            reason: error.to_string(),
        }
    }

    /// Converts a TOML parse error to a one-line error that quotes the offending line.
    pub(super) fn syntax(path: &Path, text: &str, error: &toml::de::Error) -> Self {
        let path = path.to_owned();
        if text.starts_with('{') {
            return Self::Json(path);
        }

        let line = line_at(text, error.span().map_or(0, |span| span.start));
        let line_text = text.lines().nth(line - 1).unwrap_or_default().trim();
        Self::Syntax {
            path,
            line,
            excerpt: line_text.chars().take(EXCERPT_CHARS_MAX).collect(),
            problem: error.message().trim_end().replace('\n', ", "),
        }
    }
}

/// The result of validating a part of a scenario file.
pub(super) type KeyResult<T> = Result<T, KeyError>;

/// An invalid key that has not been located in the source text yet.
#[derive(Debug)]
pub(super) struct KeyError {
    /// The key's path, relative to the value that is being validated.
    pub(super) key: String,
    pub(super) problem: String,
}

impl KeyError {
    pub(super) fn new(key: &str, problem: impl fmt::Display) -> Self {
        Self {
            key: key.to_owned(),
            problem: problem.to_string(),
        }
    }

    /// Creates an error about the current value as a whole. The caller supplies its path with [`Self::under`].
    pub(super) fn here(problem: impl fmt::Display) -> Self {
        Self::new("", problem)
    }

    /// Prepends the enclosing table's path to the key.
    pub(super) fn under(mut self, table: &str) -> Self {
        self.key = match self.key.as_str() {
            TRACE_OPTION => return self,
            "" | "." => table.to_owned(),
            key if key.starts_with('[') => format!("{table}{key}"),
            key => format!("{table}.{key}"),
        };
        self
    }

    /// Adds the file name and line number. An error in a command-line trace gets neither, because the scenario file is
    /// not at fault.
    pub(super) fn in_file(self, path: &Path, text: &str) -> FileError {
        let Self { key, problem } = self;
        if key == TRACE_OPTION {
            return FileError::Trace { problem };
        }

        FileError::Key {
            path: path.to_owned(),
            line: find_line(text, &key),
            key,
            problem,
        }
    }
}

/// Makes [`KeyError::under`] available on results.
pub(super) trait Under {
    /// Prepends the enclosing table's path to the key of an error.
    fn under(self, table: &str) -> Self;
}

impl<T> Under for KeyResult<T> {
    fn under(self, table: &str) -> Self {
        self.map_err(|error| error.under(table))
    }
}

/// Returns `value` if it is in `min..=max`, and an error for `key` otherwise.
pub(super) fn in_range<T>(key: &str, value: T, min: T, max: T) -> KeyResult<T>
where
    T: Copy + PartialOrd + fmt::Display,
{
    if (min..=max).contains(&value) {
        return Ok(value);
    }

    let problem = format!("{value} is out of range; expected {min} to {max}");
    Err(KeyError::new(key, problem))
}

/// Like [`str::strip_prefix`], but only matches whole path segments.
pub(super) fn strip_path_prefix<'a>(path: &'a str, prefix: &str) -> Option<&'a str> {
    let rest = path.strip_prefix(prefix)?;
    (rest.is_empty() || rest.starts_with(['.', '['])).then_some(rest)
}

/// Returns the line on which a key is set. If the file omits the key, returns the line of the nearest enclosing table.
fn find_line(text: &str, key: &str) -> Option<usize> {
    let root = DeTable::parse(text).ok()?;
    let root = Spanned::new(root.span(), DeValue::Table(root.into_inner()));

    let mut current = &root;
    let mut offset = None;
    let segments = key.split(['.', '[', ']']);
    for segment in segments.filter(|segment| !segment.is_empty()) {
        let child = match segment.parse::<usize>() {
            Ok(index) => current.get_ref().get(index),
            Err(_) => current.get_ref().get(segment),
        };
        let Some(child) = child else { break };
        current = child;
        offset = Some(child.span().start);
    }

    offset.map(|offset| line_at(text, offset))
}

/// Converts a byte offset to a line number, starting from 1.
fn line_at(text: &str, offset: usize) -> usize {
    text.get(..offset).unwrap_or(text).matches('\n').count() + 1
}

fn line_suffix(line: Option<usize>) -> String {
    line.map_or_else(String::new, |line| format!(", line {line}"))
}

/// Suggests the most similar known word, or lists all of them if none is close.
pub(super) fn suggest(unknown: &str, known: &[&str]) -> String {
    let similarity = |word: &str| strsim::jaro_winkler(unknown, word);
    let nearest = known
        .iter()
        .max_by(|left, right| similarity(left).total_cmp(&similarity(right)));

    match nearest {
        Some(word) if similarity(word) >= SIMILARITY_MIN => format!("did you mean `{word}`?"),
        _ => format!("expected one of: {}", known.join(", ")),
    }
}
