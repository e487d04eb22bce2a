//! Workloads as lists of requests, and recorded ones in Mooncake's format: one JSON object per line.
//!
//! Not here: generated workloads (`generate`), files and lines (`lines`).

use std::collections::HashSet;
use std::path::Path;
use std::sync::Arc;

use serde::Deserialize;
use serde_json::Value;

use crate::workload::SeededRng;
use crate::workload::lines;

/// One request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Request {
    /// Arrival in microseconds since the start; with `after`, since the response to that request.
    pub at_us: u64,
    /// Index of the earlier request whose response the client waits for.
    pub after: Option<usize>,
    /// Whether the session had a request before.
    pub is_followup: bool,
    /// IDs of the blocks of the prompt, root first. An ID identifies the whole prefix. The last block can be incomplete.
    pub blocks: Arc<[u64]>,
    /// Length of the prompt.
    pub input_tokens: u64,
}

impl Request {
    /// Returns the number of tokens in the first `blocks` blocks.
    #[must_use]
    pub fn tokens_in(&self, blocks: usize, block_tokens: u32) -> u64 {
        (blocks as u64 * u64::from(block_tokens)).min(self.input_tokens)
    }
}

#[derive(Deserialize)]
struct Line {
    timestamp: f64,
    input_length: u64,
    hash_ids: Vec<u64>,
    #[serde(default)]
    session: Option<Value>,
}

/// Reads a trace. Requests without a block are skipped and counted. If the trace has no sessions, no request is a follow-up.
///
/// # Errors
/// If the file cannot be read or a line has another format. The text names the line.
pub(super) fn read(path: &Path) -> Result<(Vec<Request>, usize), String> {
    let mut lines = lines::read::<Line>(path)?;
    let all = lines.len();
    lines.retain(|line| !line.hash_ids.is_empty());
    let at_us = |line: &Line| (line.timestamp.max(0.0) * 1_000.0) as u64;
    lines.sort_by_key(at_us);
    let Some(start_us) = lines.first().map(at_us) else {
        return Err(lines::unreadable(path, &"no request has blocks"));
    };
    let (skipped, mut sessions) = (all - lines.len(), HashSet::new());
    let requests = lines.into_iter().map(|line| Request {
        at_us: at_us(&line) - start_us,
        after: None,
        is_followup: line
            .session
            .is_some_and(|session| !sessions.insert(session.to_string())),
        blocks: line.hash_ids.into(),
        input_tokens: line.input_length,
    });
    Ok((requests.collect(), skipped))
}

/// Distance between the block IDs of two copies of a trace.
const COPY_IDS: u64 = 1 << 48;

/// Returns simultaneous copies of a trace. They share only the first block, which all requests have.
pub(super) fn copied(trace: &[Request], copies: u64) -> Vec<Request> {
    let shared = trace
        .first()
        .and_then(|request| request.blocks.first())
        .copied();
    let mut requests = Vec::with_capacity(trace.len() * copies as usize);
    for copy in 0..copies {
        let id = |block: &u64| {
            if shared == Some(*block) {
                *block
            } else {
                block + copy * COPY_IDS
            }
        };
        requests.extend(trace.iter().map(|request| Request {
            blocks: request.blocks.iter().map(id).collect(),
            ..request.clone()
        }));
    }
    requests.sort_by_key(|request| request.at_us);
    requests
}

/// Distributes requests with equal times randomly until the next recorded time. Some traces have a resolution of seconds.
pub(super) fn spread(trace: &mut [Request], seed: u64) {
    let mut rng = SeededRng::new(seed, "eval ticks", 0);
    let mut times: Vec<_> = trace.iter().map(|request| request.at_us).collect();
    times.dedup();
    let mean_us = times.last().copied().unwrap_or(0) / times.len().max(1) as u64;
    for request in &mut *trace {
        let next = times.partition_point(|time| *time <= request.at_us);
        let gap_us = times
            .get(next)
            .map_or(mean_us, |next_us| next_us - request.at_us);
        request.at_us += rng.below(gap_us.max(1) as usize) as u64;
    }
    trace.sort_by_key(|request| request.at_us);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workload::lines::tests::written;

    const TEXT: &str = r#"{"timestamp": 2000, "input_length": 700, "output_length": 5, "hash_ids": [0, 1], "session": "b"}
{"timestamp": 1000, "input_length": 600, "output_length": 5, "hash_ids": [0, 2], "session": "b", "agent": "x"}
{"timestamp": 1500, "input_length": 3, "output_length": 5, "hash_ids": [], "session": "c"}
"#;

    fn request(at_us: u64, blocks: &[u64]) -> Request {
        Request {
            at_us,
            blocks: blocks.into(),
            ..Request::default()
        }
    }

    #[test]
    fn requests_are_read_in_order_of_time() {
        let (trace, skipped) = read(written(TEXT.as_bytes()).path()).expect("a trace");
        assert_eq!((trace.len(), skipped), (2, 1));
        let times: Vec<_> = trace
            .iter()
            .map(|request| (request.at_us, request.input_tokens, request.is_followup))
            .collect();
        assert_eq!(times, [(0, 600, false), (1_000_000, 700, true)]);
    }

    #[test]
    fn an_invalid_line_is_reported_with_its_number() {
        let why = read(written(b"{\"timestamp\": 1}\n").path()).expect_err("no block IDs");
        assert!(why.contains("line 1"), "{why}");
    }

    #[test]
    fn copies_share_only_the_first_block() {
        let two = copied(&[request(0, &[0, 1]), request(5, &[0, 2])], 2);
        assert_eq!(two.len(), 4);
        let second: Vec<_> = two
            .iter()
            .filter(|request| request.blocks[1] > COPY_IDS)
            .collect();
        assert!(second.len() == 2 && second.iter().all(|request| request.blocks[0] == 0));
    }

    #[test]
    fn equal_times_are_spread_until_the_next_recorded_time() {
        let trace: Vec<_> = (0..100)
            .map(|nth| request(nth / 10 * 3_000_000, &[nth]))
            .collect();
        let spread_by = |seed| {
            let mut spread_trace = trace.clone();
            spread(&mut spread_trace, seed);
            spread_trace
        };
        assert_eq!(spread_by(1), spread_by(1));
        assert_ne!(spread_by(1), spread_by(2));
        let once = spread_by(1);
        assert!(
            once.iter()
                .all(|request| request.at_us / 3_000_000 == request.blocks[0] / 10)
        );
        assert!(once.windows(2).all(|pair| pair[0].at_us < pair[1].at_us));
    }
}
