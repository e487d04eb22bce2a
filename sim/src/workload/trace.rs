//! [`Trace`]: recorded requests in Mooncake's format, one JSON object per line.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use xxhash_rust::xxh3::xxh3_64;

use super::{Request, Requests, lines};
use crate::kernel::Random;

/// Tokens in a block of Mooncake's traces.
const BLOCK_TOKENS: u32 = 512;

/// A file of recorded requests. A scenario contains its path, and reading the scenario reads the file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "PathBuf", into = "PathBuf")]
pub struct Trace {
    path: PathBuf,
    requests: Arc<Requests>,
}

#[derive(Deserialize)]
struct Line {
    timestamp: f64,
    input_length: u32,
    #[serde(default)]
    output_length: u32,
    hash_ids: Vec<u64>,
    #[serde(default)]
    session: Option<Value>,
}

impl Trace {
    /// Reads a file, plain or compressed with zstd.
    ///
    /// # Errors
    /// If the file cannot be read or a line has another format. The text names the line.
    pub fn read(path: &Path) -> Result<Self, String> {
        let mut lines = lines::read::<Line>(path)?;
        let at_us = |line: &Line| (line.timestamp.max(0.0) * 1_000.0) as u64;
        lines.sort_by_key(at_us);
        let Some(start_us) = lines.first().map(at_us) else {
            return Err(lines::unreadable(path, &"it has no requests"));
        };
        let mut sessions = HashSet::new();
        let list = lines.into_iter().map(|mut line| {
            let session = line
                .session
                .as_ref()
                .map(|name| xxh3_64(name.to_string().as_bytes()));
            // The last ID can be that of an incomplete block.
            line.hash_ids
                .truncate((line.input_length / BLOCK_TOKENS) as usize);
            Request {
                at_us: at_us(&line) - start_us,
                session,
                is_followup: session.is_some_and(|session| !sessions.insert(session)),
                blocks: line.hash_ids.into(),
                prompt_tokens: line.input_length.max(1),
                output_tokens: line.output_length.max(1),
                ..Request::default()
            }
        });
        let requests = Requests {
            block_tokens: BLOCK_TOKENS,
            list: list.collect(),
        };
        Ok(Self {
            path: path.to_owned(),
            requests: Arc::new(requests),
        })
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
            list.extend(recorded.iter().map(|request| Request {
                blocks: request.blocks.iter().map(id).collect(),
                session: request.session.map(|session| session ^ mask),
                ..request.clone()
            }));
        }
        list.sort_by_key(|request| request.at_us);
        spread(&mut list, seed);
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

/// Distributes requests with equal times randomly until the next recorded time. Some traces have a resolution of seconds.
fn spread(list: &mut [Request], seed: u64) {
    let mut random = Random::new(seed, "trace ticks");
    let mut times: Vec<_> = list.iter().map(|request| request.at_us).collect();
    times.dedup();
    for request in &mut *list {
        let next = times.partition_point(|time| *time <= request.at_us);
        request.at_us += random.below(times.get(next).map_or(0, |next_us| next_us - request.at_us));
    }
    list.sort_by_key(|request| request.at_us);
}
