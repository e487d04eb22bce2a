//! Errors from reading a trace, which is a file of recorded requests.

use std::io;
use std::path::{Path, PathBuf};

use covey_crdt::limits::BLOCK_UNITS_MAX;
use covey_status::trace::VERSION;

use super::generate::TOKENS_MAX;

/// The size limit for a line, which bounds the memory needed to parse it.
pub(super) const LINE_MIB_MAX: usize = 32;

/// Help text for a file in an unrecognized format.
const FORMATS: &str = "a trace has one JSON object on each line or an array of them, plain or compressed with zstd or gzip: \
    OpenAI-style request bodies with a `timestamp`, LiteLLM's standard logging payload, the output of `covey trace`, or \
    requests in Mooncake's format with `timestamp` (ms), `input_length`, `output_length` and `hash_ids`. \
    It can also be a CSV file with a header such as `timestamp,prompt_tokens,output_tokens`, \
    or a folder or tar archive with WEKA's Claude Code sessions";

/// A trace cannot be used. The message identifies the file, and the line if a single line is at fault.
#[derive(Debug, thiserror::Error)]
#[error("{} cannot be read as a trace: {}{problem}", path.display(), line_prefix(*line))]
pub struct TraceError {
    pub(super) path: PathBuf,
    pub(super) line: Option<usize>,
    pub(super) problem: TraceProblem,
}

impl TraceError {
    /// Creates an error that concerns the whole file.
    pub(super) fn new(path: &Path, problem: impl Into<TraceProblem>) -> Self {
        Self {
            path: path.to_owned(),
            line: None,
            problem: problem.into(),
        }
    }

    /// Creates an error from parsing a whole file as JSON.
    pub(super) fn in_json_file(path: &Path, error: serde_json::Error) -> Self {
        if error.is_io() {
            return Self::new(path, io::Error::from(error));
        }
        Self {
            line: Some(error.line()),
            ..Self::new(path, TraceProblem::Json(error))
        }
    }

    /// Returns whether a compressed file ended prematurely.
    pub(super) fn is_unexpected_end(&self) -> bool {
        matches!(&self.problem, TraceProblem::Io(error) if error.kind() == io::ErrorKind::UnexpectedEof)
    }
}

/// What is wrong with a trace.
#[derive(Debug, thiserror::Error)]
pub(super) enum TraceProblem {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("{}", describe_json_error(.0))]
    Json(serde_json::Error),
    #[error("no line has a request to replay: {reasons}; {FORMATS}")]
    NoUsableLines { reasons: String },
    #[error(
        "{bad} of {total} requests cannot be read, so the rest would give a wrong result ({details}); correct or remove them"
    )]
    TooManyBadLines {
        bad: usize,
        total: usize,
        details: String,
    },
    #[error(
        "line {line}: the date could have the day or the month first, and no other date settles it; write the year first, as in 2026-03-04"
    )]
    AmbiguousDate { line: usize },
    #[error(
        "line {line}: a number such as 2.000 could have a decimal mark or a thousands separator, and no other number settles it; save the file without either"
    )]
    AmbiguousNumber { line: usize },
    #[error(
        "timestamps such as {first} look like a spreadsheet's serial dates, which count days, but could be seconds; name the column `timestamp_days` or `timestamp_s`"
    )]
    SerialDates { first: f64 },
    #[error(
        "the CSV header has no column for the {content}; start the file with a line such as \
         `timestamp,prompt_tokens,output_tokens`. The column can be named {}",
        names.join(", ")
    )]
    MissingColumn {
        content: &'static str,
        names: &'static [&'static str],
    },
    #[error("the line is longer than {LINE_MIB_MAX} MiB")]
    LineTooLong,
    #[error(
        "no request is for the model {selected:?}; set `trace_model` to a model in the log ({models})"
    )]
    UnknownModel { selected: String, models: String },
    #[error("`trace_model` needs a format that names its models; remove the key")]
    ModelNotSelectable,
    #[error("the file is empty")]
    Empty,
    #[error("the file has no successful requests")]
    NoRequests,
    #[error("all prompts are empty")]
    NoPrompts,
    #[error(
        "format version {found} is from a later release, and this one reads up to version {VERSION}; upgrade Covey"
    )]
    LaterVersion { found: u32 },
    #[error("a field in the `covey_trace` header has the wrong type")]
    InvalidHeader,
    #[error("line {line}: a quote is not closed, so the rows after it would be lost")]
    UnclosedQuote { line: usize },
    #[error("the `covey_trace` header has no `version`")]
    NoVersion,
    #[error(
        "a second recording starts here, with incompatible hashes; record all gateways with one `covey trace`"
    )]
    SecondRecording,
    #[error("no earlier line defines the `parent` block; lines must not be removed or reordered")]
    UnknownParent,
    #[error(
        "no block size fits: `hash_ids` must have one ID for each block of `input_length` tokens"
    )]
    UnknownBlockSize,
    #[error("a prompt or a response is too long; each can have at most {TOKENS_MAX} tokens")]
    RequestTooLong,
    #[error(
        "it has no sessions. A folder or an archive must contain the JSON files from `traces` in \
         https://github.com/callanjfox/kv-cache-tester. For any other format, pass the file itself"
    )]
    NoSessions,
    #[error(
        "`block_size` is {found}, but it must be the same in all sessions, and between 2 and {BLOCK_UNITS_MAX}"
    )]
    InvalidBlockSize { found: u32 },
    #[error("a request has no `in`, which is the length of its prompt in tokens")]
    NoPromptLength,
}

fn line_prefix(line: Option<usize>) -> String {
    line.map_or_else(String::new, |line| format!("line {line}: "))
}

/// Formats a JSON error without its line number, which [`TraceError`] shows.
fn describe_json_error(error: &serde_json::Error) -> String {
    let text = error.to_string();
    let message = text
        .rsplit_once(" at line ")
        .map_or(&*text, |(message, _)| message);
    format!("{message} (column {})", error.column())
}
