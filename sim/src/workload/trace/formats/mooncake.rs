//! Reads traces in [Mooncake's format](https://github.com/kvcache-ai/Mooncake/tree/main/FAST25-release/traces),
//! extended with the optional fields `session` and `think_ms`.
//!
//! Each line has a request's lengths and one hash ID per prompt block. The format does not record the block size, so it
//! has to be inferred.

use covey_crdt::limits::BLOCK_UNITS_MAX;
use serde::Deserialize;
use serde_json::Value;
use xxhash_rust::xxh3::xxh3_64;

use crate::workload::error::TraceProblem;
use crate::workload::generate::TOKENS_MAX;
use crate::workload::timestamp::Timestamp;
use crate::workload::trace::entries::Entries;
use crate::workload::trace::entry::{Content, Entry, LoggedOutput, Session};
use crate::workload::trace::skipped::{SkipReason, parse_json};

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

pub(super) fn parse(record: &[u8], line_number: usize) -> Result<Entry, SkipReason> {
    let line: Line = parse_json(record)?;
    let time = Timestamp::from_number(line.timestamp, Some(1e3));
    if u64::from(line.input_length.max(line.output_length)) > TOKENS_MAX {
        return Err(SkipReason::TooLarge);
    }

    let session = line
        .session
        .map(|name| xxh3_64(name.to_string().as_bytes()));
    Ok(Entry {
        line_number,
        time: time.ok_or(SkipReason::InvalidTimestamp)?,
        session: session.map_or(Session::Absent, Session::Conversation),
        prompt_tokens: Some(line.input_length.into()),
        output: LoggedOutput::Exact(line.output_length.into()),
        content: Content::Blocks {
            ids: line.hash_ids.into(),
            pause_us: line.think_ms.map(|ms| (ms * 1_000.0) as u64),
        },
        ..Entry::default()
    })
}

/// Infers the block size, and warns if it or the request rate is unusual.
pub(super) fn finish(entries: &mut Entries) -> Result<(), TraceProblem> {
    let block_tokens = infer_block_tokens(&entries.list).ok_or(TraceProblem::UnknownBlockSize)?;
    entries.block_tokens = Some(block_tokens);
    if block_tokens != BLOCK_TOKENS {
        entries.warnings.push(format!(
            "a block size of {block_tokens} tokens was inferred from `hash_ids`"
        ));
    }

    let times_us = entries.list.iter().map(|entry| entry.time.us);
    let span_us = times_us.clone().max().unwrap_or(0) - times_us.min().unwrap_or(0);
    let mean_gap_ms = span_us as f64 / 1e3 / entries.list.len() as f64;
    if span_us > 0 && !PLAUSIBLE_GAP_MS.contains(&mean_gap_ms) {
        entries.warnings.push(format!(
            "{:.3} requests/s is an unusual rate; check that `timestamp` is in milliseconds",
            1e3 / mean_gap_ms
        ));
    }
    Ok(())
}

/// Finds the block size that best explains how many IDs each prompt has. Returns `None` if no size fits well enough.
fn infer_block_tokens(entries: &[Entry]) -> Option<u32> {
    let lengths = entries.iter().filter_map(|entry| match &entry.content {
        Content::Blocks { ids, .. } => Some((entry.prompt_tokens? as u32, ids.len() as u32)),
        Content::Absent | Content::Text(_) | Content::Hashes(_) => None,
    });

    // A short file is consistent with many sizes, so prefer the standard size unless a line contradicts it.
    let fits_standard_size = lengths.clone().all(|(tokens, ids)| {
        (tokens / BLOCK_TOKENS..=tokens.div_ceil(BLOCK_TOKENS)).contains(&ids)
    });
    if fits_standard_size {
        return Some(BLOCK_TOKENS);
    }

    // Without any IDs, every size above the longest prompt would fit.
    let lines: Vec<_> = lengths.collect();
    let &(longest, id_count) = lines.iter().max_by_key(|(_, ids)| *ids)?;
    if id_count == 0 {
        return None;
    }

    // Hybrid models use irregular sizes such as 528. The longest prompt narrows those down to a small range.
    let smallest = longest / (id_count + 1);
    let largest = longest / (id_count - 1).max(1);
    let irregular_sizes = (smallest..=largest).take(1_000);
    let powers_of_two = (1..=16).map(|bits| 1 << bits);

    // `max_by_key` keeps the last of several equal candidates, so the most likely sizes come last.
    let best = irregular_sizes
        .chain(powers_of_two)
        .chain([BLOCK_TOKENS])
        .filter(|size| (2..=BLOCK_UNITS_MAX).contains(size))
        .max_by_key(|size| count_matching_lines(&lines, *size))?;
    (count_matching_lines(&lines, best) as f64 >= MATCHING_FRACTION_MIN * lines.len() as f64)
        .then_some(best)
}

/// Counts the lines, each a prompt's length and its number of IDs, that are consistent with a block size.
///
/// Some traces include an ID for a final partial block, and some do not. The two conventions are counted separately,
/// because mixing them would also make slightly wrong sizes fit every line.
fn count_matching_lines(lines: &[(u32, u32)], block_tokens: u32) -> usize {
    let mut without_partial_block = 0;
    let mut with_partial_block = 0;
    for &(tokens, ids) in lines {
        without_partial_block += usize::from(tokens / block_tokens == ids);
        with_partial_block += usize::from(tokens.div_ceil(block_tokens) == ids);
    }
    without_partial_block.max(with_partial_block)
}
