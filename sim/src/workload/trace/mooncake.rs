//! Traces in the format of [Mooncake](https://github.com/kvcache-ai/Mooncake/tree/main/FAST25-release/traces), with the
//! optional fields `session` and `think_ms`. The format does not state its block size.

use covey_crdt::limits::BLOCK_UNITS_MAX;
use serde::Deserialize;
use serde_json::Value;
use xxhash_rust::xxh3::xxh3_64;

use super::TOKENS_MAX;
use crate::workload::lines::Lines;
use crate::workload::{ClientRequest, Requests};

/// Tokens in a block of Mooncake's own traces.
const BLOCK_TOKENS: u32 = 512;
/// Smallest share of the lines that must fit the block size.
const FITTING_MIN: f64 = 0.9;
/// Usual mean times between requests in milliseconds. Outside this range, the timestamps can have another unit.
const USUAL_GAP_MS: std::ops::Range<f64> = 2.0..60_000.0;

#[derive(Deserialize)]
struct Line {
    /// Arrival in milliseconds.
    timestamp: f64,
    input_length: u32,
    #[serde(default)]
    output_length: u32,
    hash_ids: Vec<u64>,
    #[serde(default)]
    session: Option<Value>,
    /// Pause between the previous response of the session and this request.
    #[serde(default)]
    think_ms: Option<f64>,
}

pub(super) fn read(file: &mut Lines<'_>, warnings: &mut Vec<String>) -> Result<Requests, String> {
    let lines = read_lines(file)?;
    let Some(block_tokens) = block_tokens(&lines) else {
        return Err(file.unreadable(
            &"no block size fits: `hash_ids` must have one ID for each block of `input_length` tokens",
        ));
    };
    if block_tokens != BLOCK_TOKENS {
        warnings.push(format!(
            "its blocks have {block_tokens} tokens, by the numbers of IDs"
        ));
    }
    let times_ms = || lines.iter().map(|line| line.timestamp);
    let span_ms = times_ms().fold(f64::MIN, f64::max) - times_ms().fold(f64::MAX, f64::min);
    let gap_ms = span_ms / lines.len() as f64;
    if span_ms > 0.0 && !USUAL_GAP_MS.contains(&gap_ms) {
        warnings.push(format!(
            "it has {:.3} requests/s, if `timestamp` is in milliseconds as the format requires",
            1e3 / gap_ms
        ));
    }
    // Times can count from any moment, also from a later one.
    let origin_ms = times_ms().fold(0.0, f64::min);
    let list = lines.into_iter().map(|mut line| {
        // The last ID can be that of an incomplete block.
        line.hash_ids
            .truncate((line.input_length / block_tokens) as usize);
        ClientRequest {
            at_us: ((line.timestamp - origin_ms) * 1_000.0) as u64,
            session: (line.session).map(|name| xxh3_64(name.to_string().as_bytes())),
            pause_us: line.think_ms.map(|ms| (ms * 1_000.0) as u64),
            blocks: line.hash_ids.into(),
            prompt_tokens: line.input_length.max(1),
            output_tokens: line.output_length.max(1),
            ..ClientRequest::default()
        }
    });
    Ok(Requests {
        block_tokens,
        list: list.collect(),
    })
}

fn read_lines(file: &mut Lines<'_>) -> Result<Vec<Line>, String> {
    let mut lines = Vec::new();
    while let Some(line) = file.read::<Line>()? {
        if u64::from(line.input_length.max(line.output_length)) > TOKENS_MAX {
            return Err(file.invalid(&format!(
                "`input_length` and `output_length` must be at most {TOKENS_MAX} tokens"
            )));
        }
        lines.push(line);
    }
    Ok(lines)
}

/// Returns the block size that explains the most numbers of IDs. Some traces have an ID for an incomplete block, and
/// some do not.
fn block_tokens(lines: &[Line]) -> Option<u32> {
    // A short file fits many sizes, so the usual one needs no evidence.
    let allows_usual = |line: &Line| {
        let blocks = line.input_length / BLOCK_TOKENS..=line.input_length.div_ceil(BLOCK_TOKENS);
        blocks.contains(&(line.hash_ids.len() as u32))
    };
    if lines.iter().all(allows_usual) {
        return Some(BLOCK_TOKENS);
    }
    let fitting = |size: u32| {
        let count = |blocks: fn(u32, u32) -> u32| {
            let fits = |line: &&Line| blocks(line.input_length, size) == line.hash_ids.len() as u32;
            lines.iter().filter(fits).count()
        };
        // With a mix of both rules, sizes next to the right one would fit all lines, too.
        count(|tokens, size| tokens / size).max(count(u32::div_ceil))
    };
    // Hybrid models have sizes such as 528. The longest prompt limits them to a narrow range.
    let longest = lines.iter().max_by_key(|line| line.hash_ids.len())?;
    let (tokens, ids) = (longest.input_length, longest.hash_ids.len() as u32);
    // Without any IDs, every size above the longest prompt would fit.
    if ids == 0 {
        return None;
    }
    let others = (tokens / (ids + 1)..=tokens / ids.saturating_sub(1).max(1)).take(1_000);
    // Of equally good sizes, the last one wins.
    let sizes = others.chain((1..=16).map(|bits| 1 << bits));
    let sizes = sizes
        .chain([BLOCK_TOKENS])
        .filter(|size| (2..=BLOCK_UNITS_MAX).contains(size));
    let best = sizes.max_by_key(|size| fitting(*size))?;
    (fitting(best) as f64 >= FITTING_MIN * lines.len() as f64).then_some(best)
}
