//! Reads traces in [Mooncake's format](https://github.com/kvcache-ai/Mooncake/tree/main/FAST25-release/traces),
//! extended with the optional fields `session` and `think_ms`.
//!
//! Each line has a request's lengths and one hash ID per prompt block. The format does not record the block size, so it
//! has to be inferred.

use covey_crdt::limits::BLOCK_UNITS_MAX;
use serde::Deserialize;
use serde_json::Value;
use xxhash_rust::xxh3::xxh3_64;

use super::TOKENS_MAX;
use crate::workload::error::{TraceError, TraceProblem};
use crate::workload::lines::Lines;
use crate::workload::{ClientRequest, Requests};

/// The block size in Mooncake's published traces.
const BLOCK_TOKENS: u32 = 512;
/// The fraction of lines that must be consistent with an inferred block size.
const MATCHING_FRACTION_MIN: f64 = 0.9;
/// Plausible mean intervals between requests. A value outside this range suggests a wrong timestamp unit.
const PLAUSIBLE_GAP_MS: std::ops::Range<f64> = 2.0..60_000.0;

#[derive(Deserialize)]
struct Line {
    /// Arrival time in milliseconds.
    timestamp: f64,
    input_length: u32,
    #[serde(default)]
    output_length: u32,
    hash_ids: Vec<u64>,
    #[serde(default)]
    session: Option<Value>,
    /// Think time between the session's previous response and this request.
    #[serde(default)]
    think_ms: Option<f64>,
}

impl Line {
    /// Converts the line to a request whose arrival time is relative to `origin_ms`.
    fn into_request(mut self, block_tokens: u32, origin_ms: f64) -> ClientRequest {
        // Drop the last ID if it belongs to a partial block.
        self.hash_ids
            .truncate((self.input_length / block_tokens) as usize);

        ClientRequest {
            at_us: ((self.timestamp - origin_ms) * 1_000.0) as u64,
            session: self
                .session
                .map(|name| xxh3_64(name.to_string().as_bytes())),
            pause_us: self.think_ms.map(|ms| (ms * 1_000.0) as u64),
            blocks: self.hash_ids.into(),
            prompt_tokens: self.input_length.max(1),
            output_tokens: self.output_length.max(1),
            ..ClientRequest::default()
        }
    }
}

/// Reads all requests, and warns if the block size or the request rate is unusual.
pub(super) fn read(
    file: &mut Lines<'_>,
    warnings: &mut Vec<String>,
) -> Result<Requests, TraceError> {
    let lines = read_lines(file)?;
    let Some(block_tokens) = infer_block_tokens(&lines) else {
        return Err(file.file_error(TraceProblem::UnknownBlockSize));
    };
    if block_tokens != BLOCK_TOKENS {
        warnings.push(format!(
            "a block size of {block_tokens} tokens was inferred from `hash_ids`"
        ));
    }

    let times_ms = lines.iter().map(|line| line.timestamp);
    let first_ms = times_ms.clone().fold(f64::MAX, f64::min);
    let span_ms = times_ms.fold(f64::MIN, f64::max) - first_ms;
    let mean_gap_ms = span_ms / lines.len() as f64;
    if span_ms > 0.0 && !PLAUSIBLE_GAP_MS.contains(&mean_gap_ms) {
        warnings.push(format!(
            "{:.3} requests/s is an unusual rate; check that `timestamp` is in milliseconds",
            1e3 / mean_gap_ms
        ));
    }

    // Timestamps can be negative, but arrival times are unsigned.
    let origin_ms = first_ms.min(0.0);
    let list = lines
        .into_iter()
        .map(|line| line.into_request(block_tokens, origin_ms))
        .collect();
    Ok(Requests { block_tokens, list })
}

/// Parses all lines, and rejects requests that are too long to simulate.
fn read_lines(file: &mut Lines<'_>) -> Result<Vec<Line>, TraceError> {
    let mut lines = Vec::new();
    while let Some(line) = file.read::<Line>()? {
        if u64::from(line.input_length.max(line.output_length)) > TOKENS_MAX {
            return Err(file.line_error(TraceProblem::RequestTooLong));
        }
        lines.push(line);
    }
    Ok(lines)
}

/// Finds the block size that best explains how many IDs each prompt has. Returns `None` if no size fits well enough.
fn infer_block_tokens(lines: &[Line]) -> Option<u32> {
    // A short file is consistent with many sizes, so prefer the standard size unless a line contradicts it.
    let fits_standard_size = lines.iter().all(|line| {
        let blocks = line.input_length / BLOCK_TOKENS..=line.input_length.div_ceil(BLOCK_TOKENS);
        blocks.contains(&(line.hash_ids.len() as u32))
    });
    if fits_standard_size {
        return Some(BLOCK_TOKENS);
    }

    // Without any IDs, every size above the longest prompt would fit.
    let longest = lines.iter().max_by_key(|line| line.hash_ids.len())?;
    let id_count = longest.hash_ids.len() as u32;
    if id_count == 0 {
        return None;
    }

    // Hybrid models use irregular sizes such as 528. The longest prompt narrows those down to a small range.
    let smallest = longest.input_length / (id_count + 1);
    let largest = longest.input_length / (id_count - 1).max(1);
    let irregular_sizes = (smallest..=largest).take(1_000);
    let powers_of_two = (1..=16).map(|bits| 1 << bits);

    // `max_by_key` keeps the last of several equal candidates, so the most likely sizes come last.
    let best = irregular_sizes
        .chain(powers_of_two)
        .chain([BLOCK_TOKENS])
        .filter(|size| (2..=BLOCK_UNITS_MAX).contains(size))
        .max_by_key(|size| count_matching_lines(lines, *size))?;
    (count_matching_lines(lines, best) as f64 >= MATCHING_FRACTION_MIN * lines.len() as f64)
        .then_some(best)
}

/// Counts the lines whose ID count is consistent with a block size.
///
/// Some traces include an ID for a final partial block, and some do not. The two conventions are counted separately,
/// because mixing them would also make slightly wrong sizes fit every line.
fn count_matching_lines(lines: &[Line], block_tokens: u32) -> usize {
    let mut without_partial_block = 0;
    let mut with_partial_block = 0;
    for line in lines {
        let id_count = line.hash_ids.len() as u32;
        without_partial_block += usize::from(line.input_length / block_tokens == id_count);
        with_partial_block += usize::from(line.input_length.div_ceil(block_tokens) == id_count);
    }
    without_partial_block.max(with_partial_block)
}
