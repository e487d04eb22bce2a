//! Recorded texts as a trace. As in the engine model, a token has four bytes.

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::workload::lines::Lines;
use crate::workload::recording::Line;
use crate::workload::{ClientRequest, Requests};
use covey_engine::{TOKEN_BYTES, tokens_in};

const BLOCK_TOKENS: u32 = 64;
/// Longest time without a request. Such files join sessions of different days.
const IDLE_US_MAX: u64 = 10_000_000;

pub(super) fn read(file: &mut Lines<'_>, warnings: &mut Vec<String>) -> Result<Requests, String> {
    let mut list = Vec::new();
    while let Some(line) = file.read::<Line>()? {
        list.extend((!line.input.is_empty()).then(|| request(&line)));
    }
    list.sort_by_key(|request| request.at_us);
    let (mut previous_us, mut removed_us) = (None, 0);
    for request in &mut list {
        let idle_us = previous_us
            .replace(request.at_us)
            .map(|us| request.at_us - us);
        removed_us += idle_us.unwrap_or(0).saturating_sub(IDLE_US_MAX);
        request.at_us -= removed_us;
    }
    if removed_us > 0 {
        let seconds = IDLE_US_MAX / 1_000_000;
        warnings.push(format!("times without requests are cut to {seconds} s"));
    }
    Ok(Requests {
        block_tokens: BLOCK_TOKENS,
        list,
    })
}

/// Only the prompt has block IDs, because the file does not show how the next prompt quotes the response.
fn request(line: &Line) -> ClientRequest {
    let blocks = (line.input.as_bytes()).chunks_exact(BLOCK_TOKENS as usize * TOKEN_BYTES);
    let ids = blocks.scan(0, |id, block| {
        *id = xxh3_64_with_seed(block, *id);
        Some(*id)
    });
    ClientRequest {
        at_us: line.timestamp as u64,
        session: Some(xxh3_64(line.session_id.as_bytes())),
        blocks: ids.collect(),
        prompt_tokens: tokens_in(line.input.len()),
        output_tokens: tokens_in(line.output.len()).max(1),
        ..ClientRequest::default()
    }
}
