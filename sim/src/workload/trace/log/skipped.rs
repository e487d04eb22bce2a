//! Counts the lines of a request log that are not replayed. Messages never quote a line, since prompts are private.

use std::collections::BTreeMap;

use crate::workload::error::LINE_MIB_MAX;
use crate::workload::generate::TOKENS_MAX;

/// The maximum number of line numbers to list per reason.
const LISTED_LINES_MAX: usize = 20;

/// Why a line is not replayed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub(super) enum SkipReason {
    #[error("invalid JSON")]
    InvalidJson,
    #[error("invalid UTF-8")]
    InvalidUtf8,
    #[error("incomplete JSON")]
    Incomplete,
    #[error("the file is cut off")]
    CutOff,
    #[error("the number of fields differs from the header")]
    WrongFieldCount,
    #[error("a length is not a whole number of tokens")]
    InvalidLength,
    #[error("longer than {LINE_MIB_MAX} MiB")]
    TooLong,
    #[error("no valid `messages`, `prompt` or `input`")]
    NoPrompt,
    #[error("no `timestamp`")]
    NoTimestamp,
    #[error("the timestamp is neither Unix time nor RFC 3339")]
    InvalidTimestamp,
    #[error("the timestamp is over a year from the others")]
    StrayTimestamp,
    #[error("more than {TOKENS_MAX} tokens, or too many sequences")]
    TooLarge,
    #[error("failed requests")]
    Failed,
    #[error("hits in the proxy's response cache")]
    CacheHit,
    #[error("embeddings and other calls that generate no text")]
    NotGeneration,
}

impl SkipReason {
    /// Returns whether the line is malformed, rather than a valid record that is irrelevant to the replay.
    const fn is_bad_line(self) -> bool {
        !matches!(self, Self::Failed | Self::CacheHit | Self::NotGeneration)
    }
}

/// The skipped lines, by reason.
#[derive(Default)]
pub(super) struct SkippedLines(BTreeMap<SkipReason, LineNumbers>);

impl SkippedLines {
    pub(super) fn add(&mut self, line_number: usize, reason: SkipReason) {
        let lines = self.0.entry(reason).or_default();
        lines.count += 1;
        if lines.first.len() < LISTED_LINES_MAX {
            lines.first.push(line_number);
        }
    }

    /// Describes the malformed lines, if there are any.
    pub(super) fn bad_line_summary(&self) -> Option<String> {
        let mut count = 0;
        let mut details = Vec::new();
        for (reason, lines) in self.0.iter().filter(|(reason, _)| reason.is_bad_line()) {
            count += lines.count;
            details.push(format!("{}: {reason}", lines.describe()));
        }

        let noun = if count == 1 { "line" } else { "lines" };
        (count > 0).then(|| format!("skipped {count} bad {noun} ({})", details.join("; ")))
    }

    /// Returns one warning for all malformed lines, and one for each other reason.
    pub(super) fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::from_iter(self.bad_line_summary());
        for (reason, lines) in self.0.iter().filter(|(reason, _)| !reason.is_bad_line()) {
            warnings.push(format!(
                "{reason} are skipped: {} ({})",
                lines.count,
                lines.describe()
            ));
        }
        warnings
    }
}

#[derive(Default)]
struct LineNumbers {
    count: usize,
    first: Vec<usize>,
}

impl LineNumbers {
    fn describe(&self) -> String {
        let numbers: Vec<_> = self.first.iter().map(usize::to_string).collect();
        let numbers = numbers.join(", ");
        match self.count {
            1 => format!("line {numbers}"),
            2..=LISTED_LINES_MAX => format!("lines {numbers}"),
            count => format!("lines {numbers} and {} more", count - LISTED_LINES_MAX),
        }
    }
}
