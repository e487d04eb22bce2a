//! Counts the lines of a trace that are not replayed. Messages never quote a line, since prompts are private.

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;

use crate::workload::error::TraceProblem;
use crate::workload::generate::TOKENS_MAX;
use crate::workload::records::Damage;

/// The maximum number of line numbers to list per reason.
const LISTED_LINES_MAX: usize = 20;
/// The percentage of malformed lines above which the rest would give a misleading result. One such line is always
/// tolerated, because the last one may be cut off.
const BAD_PERCENT_MAX: usize = 10;

/// Why a line is not replayed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub(super) enum SkipReason {
    #[error("invalid JSON")]
    InvalidJson,
    #[error("invalid UTF-8")]
    InvalidUtf8,
    #[error("incomplete JSON")]
    Incomplete,
    #[error("a field is missing or has another type than in the format of the first line")]
    WrongFields,
    #[error(transparent)]
    Damaged(Damage),
    #[error("the number of fields differs from the header")]
    WrongFieldCount,
    #[error("a length is not a whole number of tokens")]
    InvalidLength,
    #[error("no valid `messages`, `prompt` or `input`")]
    NoPrompt,
    #[error("no `timestamp`")]
    NoTimestamp,
    #[error("the timestamp is neither a number nor a date with a time of day")]
    InvalidTimestamp,
    #[error("a spreadsheet has rounded the timestamp, as in 1.77374E+12")]
    RoundedTimestamp,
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

/// Parses a JSON record.
pub(super) fn parse_json<T: DeserializeOwned>(record: &[u8]) -> Result<T, SkipReason> {
    serde_json::from_slice(record).map_err(|error| {
        if error.is_eof() {
            SkipReason::Incomplete
        } else if error.is_data() {
            SkipReason::WrongFields
        } else if str::from_utf8(record).is_err() {
            SkipReason::InvalidUtf8
        } else {
            SkipReason::InvalidJson
        }
    })
}

/// The skipped lines, by reason.
#[derive(Default)]
pub(super) struct SkippedLines {
    by_reason: BTreeMap<SkipReason, LineNumbers>,
    /// Whether the numbers count JSON values instead of lines.
    pub(super) are_items: bool,
}

impl SkippedLines {
    pub(super) fn add(&mut self, line_number: usize, reason: SkipReason) {
        let lines = self.by_reason.entry(reason).or_default();
        lines.count += 1;
        if lines.first.len() < LISTED_LINES_MAX {
            lines.first.push(line_number);
        }
    }

    /// Returns one warning for all malformed lines, and one for each other reason. Fails unless the `kept` lines can
    /// stand for the file.
    pub(super) fn report(&self, kept: usize) -> Result<Vec<String>, TraceProblem> {
        let noun = if self.are_items { "item" } else { "line" };
        let mut bad = 0;
        let mut details = Vec::new();
        let mut warnings = Vec::new();
        for (reason, lines) in &self.by_reason {
            let numbers = lines.describe(noun);
            if reason.is_bad_line() {
                bad += lines.count;
                details.push(format!("{numbers}: {reason}"));
            } else {
                warnings.push(format!("{reason} are skipped: {} ({numbers})", lines.count));
            }
        }

        let details = details.join("; ");
        if bad > 0 {
            let nouns = format!("{noun}{}", if bad == 1 { "" } else { "s" });
            warnings.insert(0, format!("skipped {bad} bad {nouns} ({details})"));
        }

        let total = kept + bad;
        match (kept, warnings.join("; ")) {
            (0, reasons) if reasons.is_empty() => Err(TraceProblem::NoRequests),
            (0, reasons) => Err(TraceProblem::NoUsableLines { reasons }),
            _ if bad > 1 && 100 * bad > BAD_PERCENT_MAX * total => {
                Err(TraceProblem::TooManyBadLines {
                    bad,
                    total,
                    details,
                })
            }
            _ => Ok(warnings),
        }
    }
}

#[derive(Default)]
struct LineNumbers {
    count: usize,
    first: Vec<usize>,
}

impl LineNumbers {
    fn describe(&self, noun: &str) -> String {
        let numbers: Vec<_> = self.first.iter().map(usize::to_string).collect();
        let numbers = numbers.join(", ");
        match self.count {
            1 => format!("{noun} {numbers}"),
            2..=LISTED_LINES_MAX => format!("{noun}s {numbers}"),
            count => format!("{noun}s {numbers} and {} more", count - LISTED_LINES_MAX),
        }
    }
}
