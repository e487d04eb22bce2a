//! Reads recorded prompt and response texts as a trace. As in the engine model, four bytes count as one token.

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::workload::error::TraceError;
use crate::workload::lines::Lines;
use crate::workload::recording::Line;
use crate::workload::{ClientRequest, Requests};
use covey_engine::{TOKEN_BYTES, tokens_in};

const BLOCK_TOKENS: u32 = 64;
/// The longest idle period to replay. These files often combine sessions from different days.
const IDLE_US_MAX: u64 = 10_000_000;

/// Reads all requests that have a prompt, and shortens long idle periods between them.
pub(super) fn read(
    file: &mut Lines<'_>,
    warnings: &mut Vec<String>,
) -> Result<Requests, TraceError> {
    let mut requests = Vec::new();
    while let Some(line) = file.read::<Line>()? {
        if !line.input.is_empty() {
            requests.push(to_request(&line));
        }
    }
    requests.sort_by_key(|request| request.at_us);

    let mut previous_us = requests.first().map_or(0, |first| first.at_us);
    let mut skipped_us = 0;
    for request in &mut requests {
        let idle_us = request.at_us - previous_us;
        previous_us = request.at_us;
        skipped_us += idle_us.saturating_sub(IDLE_US_MAX);
        request.at_us -= skipped_us;
    }
    if skipped_us > 0 {
        let seconds = IDLE_US_MAX / 1_000_000;
        warnings.push(format!("idle periods are shortened to {seconds} s"));
    }

    Ok(Requests {
        block_tokens: BLOCK_TOKENS,
        list: requests,
    })
}

/// Converts a line to a request, using chained hashes of the prompt text as block IDs. The response gets no IDs,
/// because the file does not show how it is embedded in the next prompt.
fn to_request(line: &Line) -> ClientRequest {
    let blocks = line
        .input
        .as_bytes()
        .chunks_exact(BLOCK_TOKENS as usize * TOKEN_BYTES);
    let ids = blocks.scan(0, |prefix_hash, block| {
        *prefix_hash = xxh3_64_with_seed(block, *prefix_hash);
        Some(*prefix_hash)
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
