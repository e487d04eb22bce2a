//! Loads a trace: recorded requests for the simulator to replay.
//!
//! Every trace takes the same path. One of the `formats` turns bytes into an `entry` per request. `entries` then
//! chooses and times them, and `replay` links their turns and gives them block IDs. Only WEKA's sessions skip these
//! steps, because they state their conversations and have no arrival times.

mod conversations;
mod entries;
mod entry;
mod formats;
mod prefix_tree;
mod replay;
mod skipped;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use self::conversations::Conversations;
use self::entries::Entries;
use self::formats::weka;
use super::error::{TraceError, TraceProblem};
use super::lines::{open_decompressed, peek};
use super::{ClientRequest, RecordedFleet};
use crate::kernel::Random;

/// The period over which sessions without start times are spread, which gives each seed its own order.
const UNKNOWN_START_US_MAX: u64 = 1_000_000;

/// Recorded requests, grouped into sessions. A trace serializes as its path, and deserializing it reads the file.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "SavedTrace", into = "SavedTrace")]
pub struct Trace {
    path: PathBuf,
    /// See [`ReadOptions::model`].
    model: Option<String>,
    conversations: Arc<Conversations>,
    start_times: StartTimes,
    fleet: Option<Arc<RecordedFleet>>,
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
    /// Reads a request log, `covey trace` output, a Mooncake or CSV trace, or WEKA's sessions.
    /// The file may be compressed with zstd or gzip. WEKA's sessions can also be a folder or a tar archive.
    ///
    /// # Errors
    /// Fails if the file cannot be read, is malformed, or has no successful requests.
    pub fn read(path: &Path) -> Result<Self, TraceError> {
        Self::read_with(path, ReadOptions::default())
    }

    /// Like [`Self::read`], with options for request logs.
    pub(crate) fn read_with(path: &Path, options: ReadOptions<'_>) -> Result<Self, TraceError> {
        let in_file = |problem| TraceError::new(path, problem);
        let mut trace = Self {
            path: path.to_owned(),
            model: options.model.map(str::to_owned),
            conversations: Arc::default(),
            start_times: StartTimes::Unknown,
            fleet: None,
        };

        let conversations = if path.is_dir() {
            weka::read_folder(path, options)?
        } else {
            let opened = open_decompressed(path).and_then(peek);
            let (head, content) = opened.map_err(|error| in_file(TraceProblem::Io(error)))?;
            if head.trim_ascii().is_empty() {
                return Err(in_file(TraceProblem::Empty));
            }

            if weka::is_recognized(&head) {
                weka::read_file(path, &head, content, options)?
            } else {
                let entries = formats::read(path, &head, content, options)?;
                trace.convert(entries, options).map_err(in_file)?
            }
        };

        if conversations.requests.is_empty() {
            return Err(in_file(TraceProblem::NoRequests));
        }
        trace.conversations = Arc::new(conversations);
        Ok(trace)
    }

    /// Applies the steps that all formats with arrival times share.
    fn convert(
        &mut self,
        mut entries: Entries,
        options: ReadOptions<'_>,
    ) -> Result<Conversations, TraceProblem> {
        entries.resolve_times()?;
        let skipped = entries.skipped.report(entries.list.len())?;
        if let Some(summary) = skipped.first().filter(|text| text.starts_with("skipped")) {
            options.report(&format!("warning: {}: {summary}", self.path.display()));
        }

        let model = entries.select_model(options.model)?;
        entries.schedule();

        let recording = entries.fleet.take();
        self.fleet = recording.map(|fleet| Arc::new(fleet.finish(model.as_deref())));
        self.start_times = match entries.block_tokens {
            Some(_) => StartTimes::Coarse,
            None => StartTimes::Precise,
        };
        entries.warnings.splice(..0, skipped);
        Ok(replay::to_conversations(entries))
    }

    /// Returns the fleet that served the requests, if `covey trace` has recorded it.
    #[must_use]
    pub fn fleet(&self) -> Option<&RecordedFleet> {
        self.fleet.as_deref()
    }

    /// Returns whether the trace records when its sessions started. If not, the scenario must provide the load.
    pub(crate) fn has_start_times(&self) -> bool {
        self.start_times != StartTimes::Unknown
    }

    /// Returns the length in tokens of the shortest first turn, including its response.
    pub(crate) fn shortest_first_turn(&self) -> u64 {
        let first_turns = self.conversations.first_turns();
        first_turns
            .map(ClientRequest::context_tokens)
            .min()
            .unwrap_or(0)
    }

    /// Returns warnings about missing or skipped requests, and about assumptions made while reading the file.
    #[must_use]
    pub fn warnings(&self) -> &[String] {
        &self.conversations.warnings
    }

    /// Returns the path of the file.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the time from the first to the last request in milliseconds, rounded up.
    #[must_use]
    pub fn duration_ms(&self) -> u64 {
        self.requests()
            .last()
            .map_or(0, |last| last.at_us / 1_000 + 1)
    }

    /// Returns the ID of the first block in the trace.
    pub(super) fn first_block(&self) -> Option<u64> {
        self.requests()
            .iter()
            .find_map(|request| request.blocks.first().copied())
    }

    pub(super) fn block_tokens(&self) -> u32 {
        self.conversations.block_tokens
    }

    pub(super) fn requests(&self) -> &[ClientRequest] {
        &self.conversations.requests
    }

    /// Returns the requests of a session.
    pub(super) fn session(&self, index: usize) -> Vec<ClientRequest> {
        self.conversations.turns(index).cloned().collect()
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
        for (session, first_turn) in self.conversations.first_turns().enumerate() {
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
                let requests = self.requests();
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
