//! Loads a trace: a JSON Lines or CSV file of recorded requests for the simulator to replay.
//!
//! The format is detected from the first line. Each submodule converts one format to requests with block IDs.

mod covey;
mod log;
mod mooncake;
#[cfg(test)]
mod tests;
mod text;

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::error::{TraceError, TraceProblem};
use super::generate::TOKENS_MAX;
use super::lines::Lines;
use super::{ClientRequest, Requests};
use crate::kernel::Random;

/// Recorded requests, grouped into sessions. A trace serializes as its path, and deserializing it reads the file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "SavedTrace", into = "SavedTrace")]
pub struct Trace {
    path: PathBuf,
    /// See [`ReadOptions::model`].
    model: Option<String>,
    requests: Arc<Requests>,
    /// Each session's request indices. A request without a session ID forms a session by itself.
    sessions: Arc<[Vec<usize>]>,
    warnings: Vec<String>,
    /// Whether the timestamps have microsecond resolution.
    is_precise: bool,
}

impl Trace {
    /// Reads a request log, `covey trace` output, a Mooncake or CSV trace, or recorded prompt texts. The file may be
    /// compressed with zstd or gzip.
    ///
    /// # Errors
    /// Fails if the file cannot be read, is malformed, or has no successful requests.
    pub fn read(path: &Path) -> Result<Self, TraceError> {
        Self::read_with(path, ReadOptions::default())
    }

    /// Like [`Self::read`], with options for request logs.
    pub(crate) fn read_with(path: &Path, options: ReadOptions<'_>) -> Result<Self, TraceError> {
        let mut lines = Lines::open(path)?;
        if !lines.advance()? {
            return Err(lines.file_error(TraceProblem::Empty));
        }
        let format = Format::detect(path, lines.current().unwrap_or_default());
        lines.put_back();

        if options.model.is_some() && !matches!(format, Format::Log | Format::Csv) {
            return Err(lines.file_error(TraceProblem::ModelNotSelectable));
        }

        let mut warnings = Vec::new();
        let mut requests = match format {
            Format::Covey => covey::read(&mut lines, &mut warnings)?,
            Format::Mooncake => mooncake::read(&mut lines, &mut warnings)?,
            Format::Text => text::read(&mut lines, &mut warnings)?,
            Format::Csv => log::table::read(&mut lines, options, &mut warnings)?,
            Format::Log => log::read(&mut lines, options, &mut warnings)?,
        };

        if requests.list.is_empty() {
            return Err(lines.file_error(TraceProblem::NoRequests));
        }
        if lines.is_truncated {
            warnings.push("the last line is incomplete and was skipped".to_owned());
        }

        normalize_times(&mut requests.list);
        Ok(Self {
            sessions: group_by_session(&mut requests.list).into(),
            path: path.to_owned(),
            model: options.model.map(str::to_owned),
            requests: Arc::new(requests),
            warnings,
            is_precise: format != Format::Mooncake,
        })
    }

    /// Returns warnings about missing or skipped requests, and about assumptions made while reading the file.
    #[must_use]
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// Returns the path of the file.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the time from the first to the last request in milliseconds, rounded up.
    #[must_use]
    pub fn duration_ms(&self) -> u64 {
        self.requests
            .list
            .last()
            .map_or(0, |last| last.at_us / 1_000 + 1)
    }

    /// Returns how long the trace's prompts take to fill a cache of `tokens`, or `None` if they never do.
    pub(crate) fn time_to_fill_ms(&self, tokens: u64) -> Option<u64> {
        let block_tokens = self.requests.block_tokens;
        let mut seen = HashSet::new();

        for request in &self.requests.list {
            // An ID identifies its whole prefix, so scanning backwards can stop at the first known block.
            let prompt_blocks = (request.prompt_tokens / block_tokens) as usize;
            for block in request.blocks.iter().take(prompt_blocks).rev() {
                if !seen.insert(*block) {
                    break;
                }
            }

            if seen.len() as u64 * u64::from(block_tokens) >= tokens {
                return Some(request.at_us / 1_000);
            }
        }
        None
    }

    /// Returns the ID of the first block in the trace.
    pub(super) fn first_block(&self) -> Option<u64> {
        self.requests
            .list
            .iter()
            .find_map(|request| request.blocks.first().copied())
    }

    pub(super) fn requests(&self) -> &Requests {
        &self.requests
    }

    /// Returns the requests of a session.
    pub(super) fn session(&self, index: usize) -> Vec<ClientRequest> {
        let turns = self.sessions[index].iter();
        turns
            .map(|turn| self.requests.list[*turn].clone())
            .collect()
    }

    /// Schedules every session in each simultaneous copy of the trace. The result is in reverse chronological order, so
    /// that the caller can pop the next start.
    pub(super) fn starts(&self, copies: u64, random: &mut Random) -> Vec<Start> {
        // Copies and coarse timestamps would create artificial bursts. Jitter spreads such starts over the time until
        // the next recorded request.
        let needs_jitter = copies > 1 || !self.is_precise;
        let requests = &self.requests.list;

        let mut starts = Vec::new();
        for (session, turns) in self.sessions.iter().enumerate() {
            let at_us = requests[turns[0]].at_us;
            let next_index = requests.partition_point(|request| request.at_us <= at_us);
            let jitter_us_max = match requests.get(next_index) {
                Some(next) if needs_jitter => next.at_us - at_us,
                _ => 0,
            };
            starts.extend((0..copies).map(|copy| Start {
                at_us: at_us + random.below(jitter_us_max),
                session,
                copy,
            }));
        }

        starts.sort_by(|left, right| right.cmp(left));
        starts
    }
}

/// The start of a recorded session in a replay.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Start {
    pub(super) at_us: u64,
    pub(super) session: usize,
    pub(super) copy: u64,
}

/// Options for reading a request log.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ReadOptions<'a> {
    /// The model whose requests to replay, or `*` for all. The default is the busiest model.
    pub(crate) model: Option<&'a str>,
    /// Receives progress messages and a summary of the bad lines.
    pub(crate) progress: Option<fn(&str)>,
}

impl ReadOptions<'_> {
    fn report(self, message: &str) {
        if let Some(progress) = self.progress {
            progress(message);
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Format {
    Covey,
    Mooncake,
    Text,
    Csv,
    Log,
}

impl Format {
    /// Identifies a format. Anything unrecognized counts as a request log, whose first line may be damaged.
    fn detect(path: &Path, first_line: &[u8]) -> Self {
        let line: Value = serde_json::from_slice(first_line).unwrap_or_default();
        let has_texts = ["input", "output", "session_id"]
            .iter()
            .all(|field| line[field].is_string());

        if line.get("covey_trace").is_some() {
            Self::Covey
        } else if line.get("hash_ids").is_some() {
            Self::Mooncake
        } else if has_texts && line["timestamp"].is_number() {
            Self::Text
        } else if log::table::is_table(path, first_line) {
            Self::Csv
        } else {
            Self::Log
        }
    }
}

/// How a saved plan refers to a trace.
#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum SavedTrace {
    Path(PathBuf),
    WithModel { path: PathBuf, model: String },
}

impl TryFrom<SavedTrace> for Trace {
    type Error = TraceError;

    fn try_from(saved: SavedTrace) -> Result<Self, TraceError> {
        match saved {
            SavedTrace::Path(path) => Self::read(&path),
            SavedTrace::WithModel { path, model } => {
                let options = ReadOptions {
                    model: Some(&model),
                    progress: None,
                };
                Self::read_with(&path, options)
            }
        }
    }
}

impl From<Trace> for SavedTrace {
    fn from(Trace { path, model, .. }: Trace) -> Self {
        match model {
            Some(model) => Self::WithModel { path, model },
            None => Self::Path(path),
        }
    }
}

/// Sorts requests chronologically, and shifts them so that the first one arrives at time 0.
fn normalize_times(requests: &mut [ClientRequest]) {
    requests.sort_by_key(|request| request.at_us);
    let start_us = requests.first().map_or(0, |first| first.at_us);
    for request in requests {
        request.at_us -= start_us;
    }
}

/// Returns each session's request indices, and marks every request after a session's first as a follow-up.
fn group_by_session(requests: &mut [ClientRequest]) -> Vec<Vec<usize>> {
    let mut sessions = Vec::<Vec<usize>>::new();
    let mut session_by_id = HashMap::new();

    for (index, request) in requests.iter_mut().enumerate() {
        let new_session = sessions.len();
        let session = match request.session {
            Some(id) => *session_by_id.entry(id).or_insert(new_session),
            None => new_session,
        };

        if session == new_session {
            sessions.push(vec![index]);
        } else {
            request.is_followup = true;
            sessions[session].push(index);
        }
    }
    sessions
}
