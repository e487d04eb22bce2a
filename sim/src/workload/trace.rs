//! [`Trace`]: recorded requests, one JSON object per line. The first line determines the format.
//!
//! Requests arrive at their recorded times, also if the previous response of their session is late.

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

use super::lines::Lines;
use super::{ClientRequest, Requests};
use crate::kernel::Random;

/// Longest prompt or response. The simulator holds the tokens of a request in memory.
const TOKENS_MAX: u64 = 1 << 24;
/// The formats, for a file that has none of them.
const FORMATS: &str = "a trace has one JSON object on each line, plain or compressed with zstd: the lines of `covey trace`, or \
    requests in Mooncake's format with `timestamp` (ms), `input_length`, `output_length` and `hash_ids`";

/// A file of recorded requests. A scenario contains its path, and reading the scenario reads the file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "PathBuf", into = "PathBuf")]
pub struct Trace {
    path: PathBuf,
    requests: Arc<Requests>,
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
        order(&mut requests.list);
        Ok(Self {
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

    /// Returns simultaneous copies of the requests, `speed` times as fast. The copies share only the first block.
    pub(super) fn replay(&self, copies: u64, speed: f64, seed: u64) -> Requests {
        let recorded = &self.requests.list;
        let shared = recorded
            .iter()
            .find_map(|request| request.blocks.first().copied());
        let mut list = Vec::with_capacity(recorded.len() * copies as usize);
        for copy in 0..copies {
            let mask = copy.wrapping_mul(0x9e37_79b9_7f4a_7c15);
            let id = |block: &u64| {
                if shared == Some(*block) {
                    *block
                } else {
                    block ^ mask
                }
            };
            // Requests that share a list of blocks also share its copy.
            let mut copied = HashMap::new();
            for request in recorded {
                let blocks =
                    (copied.entry(Arc::as_ptr(&request.blocks))).or_insert_with(|| match copy {
                        0 => Arc::clone(&request.blocks),
                        _ => request.blocks.iter().map(id).collect(),
                    });
                list.push(ClientRequest {
                    blocks: Arc::clone(blocks),
                    session: request.session.map(|session| session ^ mask),
                    ..request.clone()
                });
            }
        }
        list.sort_by_key(|request| request.at_us);
        if copies > 1 || !self.is_precise {
            spread(&mut list, seed);
        }
        for request in &mut list {
            request.at_us = (request.at_us as f64 / speed) as u64;
        }
        Requests {
            block_tokens: self.requests.block_tokens,
            list,
        }
    }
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

/// Sorts the requests by their times, moves the first one to time 0, and marks follow-ups.
fn order(list: &mut [ClientRequest]) {
    list.sort_by_key(|request| request.at_us);
    let start_us = list.first().map_or(0, |first| first.at_us);
    let mut sessions = HashSet::new();
    for request in list {
        request.at_us -= start_us;
        request.is_followup |= request.session.is_some_and(|one| !sessions.insert(one));
    }
}

/// Distributes requests with equal times randomly until the next recorded time. Some traces have a resolution of
/// seconds.
fn spread(list: &mut [ClientRequest], seed: u64) {
    let mut random = Random::new(seed, "trace ticks");
    let mut times: Vec<_> = list.iter().map(|request| request.at_us).collect();
    times.dedup();
    for request in &mut *list {
        let next = times.partition_point(|time| *time <= request.at_us);
        request.at_us += random.below(times.get(next).map_or(0, |next_us| next_us - request.at_us));
    }
    list.sort_by_key(|request| request.at_us);
}
