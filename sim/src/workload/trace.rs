//! Loads a trace: recorded requests for the simulator to replay.
//!
//! The format is detected from the start of the file. Each submodule converts one format to requests with block IDs.

mod covey;
mod log;
mod mooncake;
#[cfg(test)]
mod tests;
mod text;
mod weka;

use std::collections::{HashMap, HashSet};
use std::io::BufRead as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::error::{TraceError, TraceProblem};
use super::generate::TOKENS_MAX;
use super::lines::{Lines, open_decompressed};
use super::{ClientRequest, Requests};
use crate::kernel::Random;

/// The period over which sessions without start times are spread, which gives each seed its own order.
const UNKNOWN_START_US_MAX: u64 = 1_000_000;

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
    start_times: StartTimes,
}

/// What a trace records about when its sessions started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StartTimes {
    /// Timestamps have microsecond resolution.
    Precise,
    /// Many requests can share a timestamp.
    Coarse,
    /// The trace has only the pauses within each session.
    Unknown,
}

impl Trace {
    /// Reads a request log, `covey trace` output, a Mooncake or CSV trace, recorded prompt texts, or WEKA's sessions.
    /// The file may be compressed with zstd or gzip. WEKA's sessions can also be a folder or a tar archive.
    ///
    /// # Errors
    /// Fails if the file cannot be read, is malformed, or has no successful requests.
    pub fn read(path: &Path) -> Result<Self, TraceError> {
        Self::read_with(path, ReadOptions::default())
    }

    /// Like [`Self::read`], with options for request logs.
    pub(crate) fn read_with(path: &Path, options: ReadOptions<'_>) -> Result<Self, TraceError> {
        let mut warnings = Vec::new();
        let (mut requests, start_times) = if path.is_dir() {
            let requests = weka::read_folder(path, options, &mut warnings)?;
            (requests, StartTimes::Unknown)
        } else {
            read_file(path, options, &mut warnings)?
        };
        if requests.list.is_empty() {
            return Err(TraceError::new(path, TraceProblem::NoRequests));
        }

        normalize_times(&mut requests.list);
        Ok(Self {
            sessions: group_by_session(&mut requests.list).into(),
            path: path.to_owned(),
            model: options.model.map(str::to_owned),
            requests: Arc::new(requests),
            warnings,
            start_times,
        })
    }

    /// Returns whether the trace records when its sessions started. If not, the scenario must provide the load.
    pub(crate) fn has_start_times(&self) -> bool {
        self.start_times != StartTimes::Unknown
    }

    /// Returns the length in tokens of the shortest first turn, including its response.
    pub(crate) fn shortest_first_turn(&self) -> u64 {
        let first_turns = self.sessions.iter().map(|turns| turns[0]);
        first_turns
            .map(|index| self.requests.list[index].context_tokens())
            .min()
            .unwrap_or(0)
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

    /// Schedules every session whose first turn fits into `context_tokens_max`, in each simultaneous copy of the trace.
    /// The result is in reverse chronological order, so that the caller can pop the next start.
    pub(super) fn starts(
        &self,
        copies: u64,
        context_tokens_max: u64,
        random: &mut Random,
    ) -> Vec<Start> {
        let mut starts = Vec::new();
        for (session, turns) in self.sessions.iter().enumerate() {
            let first_turn = &self.requests.list[turns[0]];
            if first_turn.context_tokens() > context_tokens_max {
                continue;
            }

            let at_us = first_turn.at_us;
            let jitter_us_max = self.jitter_us_max(at_us, copies);
            starts.extend((0..copies).map(|copy| Start {
                at_us: at_us + random.below(jitter_us_max),
                session,
                copy,
            }));
        }

        starts.sort_by(|left, right| right.cmp(left));
        starts
    }

    /// Returns by how much a start at `at_us` may be delayed. Copies and coarse timestamps would create artificial
    /// bursts, so such starts are spread over the time until the next recorded request.
    fn jitter_us_max(&self, at_us: u64, copies: u64) -> u64 {
        match self.start_times {
            StartTimes::Unknown => UNKNOWN_START_US_MAX,
            StartTimes::Precise if copies == 1 => 0,
            StartTimes::Precise | StartTimes::Coarse => {
                let requests = &self.requests.list;
                let next_index = requests.partition_point(|request| request.at_us <= at_us);
                requests
                    .get(next_index)
                    .map_or(0, |next| next.at_us - at_us)
            }
        }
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

/// Detects a file's format, and reads its requests.
fn read_file(
    path: &Path,
    options: ReadOptions<'_>,
    warnings: &mut Vec<String>,
) -> Result<(Requests, StartTimes), TraceError> {
    let unreadable = |error| TraceError::new(path, TraceProblem::Io(error));
    let mut content = open_decompressed(path).map_err(unreadable)?;
    if weka::is_recognized(content.fill_buf().map_err(unreadable)?) {
        let requests = weka::read_file(path, content, options, warnings)?;
        return Ok((requests, StartTimes::Unknown));
    }

    let mut lines = Lines::new(path, content);
    if !lines.advance()? {
        return Err(lines.file_error(TraceProblem::Empty));
    }
    let format = Format::detect(path, lines.current().unwrap_or_default());
    lines.put_back();

    if options.model.is_some() && !matches!(format, Format::Log | Format::Csv) {
        return Err(lines.file_error(TraceProblem::ModelNotSelectable));
    }

    let requests = match format {
        Format::Covey => covey::read(&mut lines, warnings)?,
        Format::Mooncake => mooncake::read(&mut lines, warnings)?,
        Format::Text => text::read(&mut lines, warnings)?,
        Format::Csv => log::table::read(&mut lines, options, warnings)?,
        Format::Log => log::read(&mut lines, options, warnings)?,
    };
    if lines.is_truncated {
        warnings.push("the last line is incomplete and was skipped".to_owned());
    }

    let start_times = if format == Format::Mooncake {
        StartTimes::Coarse
    } else {
        StartTimes::Precise
    };
    Ok((requests, start_times))
}

/// The formats that have one request per line.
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
    WithModel {
        #[serde(rename = "path")]
        path: PathBuf,
        #[serde(rename = "model")]
        model: String,
    },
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
