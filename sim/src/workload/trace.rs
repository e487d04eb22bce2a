//! [`Trace`]: recorded requests, one JSON object per line. The first line determines the format.

mod covey;
mod mooncake;
#[cfg(test)]
mod tests;
mod text;

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::generate::TOKENS_MAX;
use super::lines::Lines;
use super::{ClientRequest, Requests};
use crate::kernel::Random;

/// The formats, for a file that has none of them.
const FORMATS: &str = "a trace has one JSON object on each line, plain or compressed with zstd: the lines of `covey trace`, or \
    requests in Mooncake's format with `timestamp` (ms), `input_length`, `output_length` and `hash_ids`";

/// A file of recorded requests. A scenario contains its path, and reading the scenario reads the file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "PathBuf", into = "PathBuf")]
pub struct Trace {
    path: PathBuf,
    requests: Arc<Requests>,
    /// The indexes of the requests of each session. A request without a session is one of its own.
    sessions: Arc<[Vec<usize>]>,
    warnings: Vec<String>,
    /// Whether the times have a resolution of microseconds.
    is_precise: bool,
}

impl Trace {
    /// Reads a file of `covey trace`, one in Mooncake's format, or recorded texts. It can be compressed with zstd.
    ///
    /// # Errors
    /// If the file cannot be read or a line has another format. The text names the line.
    pub fn read(path: &Path) -> Result<Self, String> {
        let (mut lines, mut warnings) = (Lines::open(path)?, Vec::new());
        let first = lines.peek::<Value>();
        let Some(first) = first.map_err(|why| format!("{why}; {FORMATS}"))? else {
            return Err(lines.unreadable(&"it is empty, or ends within its first line"));
        };
        let has = |key| first.get(key).is_some();
        let mut requests = if has("covey_trace") {
            covey::read(&mut lines, &mut warnings)?
        } else if has("hash_ids") {
            mooncake::read(&mut lines, &mut warnings)?
        } else if has("input") {
            text::read(&mut lines, &mut warnings)?
        } else {
            return Err(lines.unreadable(&format!("line 1 has an unknown format; {FORMATS}")));
        };
        if requests.list.is_empty() {
            return Err(lines.unreadable(&"it has no successful requests"));
        }
        if lines.is_truncated {
            warnings.push("its last line is incomplete, and is skipped".to_owned());
        }
        Ok(Self {
            sessions: order(&mut requests.list).into(),
            path: path.to_owned(),
            requests: Arc::new(requests),
            warnings,
            is_precise: !has("hash_ids"),
        })
    }

    /// Returns what the user should know about the file: the requests that it lacks, those that are skipped, and
    /// assumptions.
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

    /// Returns the recorded time by which the requests have had this number of different tokens.
    pub(crate) fn filled_ms(&self, tokens: u64) -> Option<u64> {
        let (mut seen, block_tokens) = (HashSet::new(), self.requests.block_tokens);
        let fills = |request: &&ClientRequest| {
            let blocks = request
                .blocks
                .iter()
                .take((request.prompt_tokens / block_tokens) as usize);
            // An ID identifies its whole prefix, so all blocks before a known one are known.
            blocks
                .rev()
                .take_while(|block| seen.insert(**block))
                .for_each(drop);
            seen.len() as u64 * u64::from(block_tokens) >= tokens
        };
        Some(self.requests.list.iter().find(fills)?.at_us / 1_000)
    }

    pub(super) fn requests(&self) -> &Requests {
        &self.requests
    }

    /// Returns the requests of a session.
    pub(super) fn session(&self, nth: usize) -> Vec<ClientRequest> {
        let turns = self.sessions[nth].iter();
        turns
            .map(|turn| self.requests.list[*turn].clone())
            .collect()
    }

    /// Returns the starts of all sessions of simultaneous copies, the last one first.
    pub(super) fn starts(&self, copies: u64, random: &mut Random) -> Vec<Start> {
        let (list, mut starts) = (&self.requests.list, Vec::new());
        for (session, turns) in self.sessions.iter().enumerate() {
            let at_us = list[turns[0]].at_us;
            // Equal times are distributed until the next recorded time. Some traces have a resolution of seconds.
            let next = list.get(list.partition_point(|request| request.at_us <= at_us));
            let next = next.filter(|_| copies > 1 || !self.is_precise);
            let room_us = next.map_or(0, |next| next.at_us - at_us);
            starts.extend((0..copies).map(|copy| Start {
                at_us: at_us + random.below(room_us),
                session,
                copy,
            }));
        }
        starts.sort_by(|one, other| other.cmp(one));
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

impl TryFrom<PathBuf> for Trace {
    type Error = String;

    fn try_from(path: PathBuf) -> Result<Self, String> {
        Self::read(&path)
    }
}

impl From<Trace> for PathBuf {
    fn from(trace: Trace) -> Self {
        trace.path
    }
}

/// Sorts the requests by their times, moves the first one to time 0, and marks follow-ups. Returns the sessions.
fn order(list: &mut [ClientRequest]) -> Vec<Vec<usize>> {
    list.sort_by_key(|request| request.at_us);
    let start_us = list.first().map_or(0, |first| first.at_us);
    let (mut numbers, mut sessions) = (HashMap::new(), Vec::<Vec<usize>>::new());
    for (nth, request) in list.iter_mut().enumerate() {
        request.at_us -= start_us;
        let next = sessions.len();
        let number = request
            .session
            .map_or(next, |id| *numbers.entry(id).or_insert(next));
        request.is_followup |= number < next;
        match sessions.get_mut(number) {
            Some(turns) => turns.push(nth),
            None => sessions.push(vec![nth]),
        }
    }
    sessions
}
