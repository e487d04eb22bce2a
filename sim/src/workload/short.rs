//! Generates the tiny requests used in swarm testing (randomized fault injection).
//!
//! The prompts are prefixes of a few fixed conversations with very small blocks. Small caches therefore change often,
//! and the invariant checks can afford to compare them block by block.

use std::sync::Arc;

use super::ClientRequest;
use crate::kernel::Random;

/// Tokens per block.
pub const BLOCK_TOKENS: u32 = 4;
/// Number of conversations.
pub const SESSIONS: u64 = 6;
/// Maximum prompt length in blocks.
pub const DEPTH_MAX: u64 = 12;
/// Maximum response length in tokens.
const OUTPUT_TOKENS_MAX: u64 = 6;
/// Maximum conversation length in blocks, including the last response.
pub const BLOCKS_MAX: u64 = DEPTH_MAX + OUTPUT_TOKENS_MAX.div_ceil(BLOCK_TOKENS as u64);
/// Probability that a request diverges from its conversation. Without this, caches would soon hold every prompt.
const BRANCH_CHANCE: f64 = 0.6;

/// Returns the IDs of the first blocks of a conversation. Conversations share prefixes.
#[must_use]
pub fn conversation(session: u64, blocks: u64) -> Arc<[u64]> {
    (0..blocks)
        .map(|position| block_id(session, position))
        .collect()
}

/// Returns a block's ID. Conversations form a binary tree, in which each inherits its first blocks from its parent.
fn block_id(session: u64, position: u64) -> u64 {
    let inherited_blocks = session % 4 + 1;
    if session > 0 && position < inherited_blocks {
        block_id(session / 2, position)
    } else {
        position << 32 | session
    }
}

/// Returns a request whose prompt and response are a prefix of a random conversation.
#[must_use]
pub fn turn(random: &mut Random) -> ClientRequest {
    let session = random.below(SESSIONS);
    ClientRequest {
        session: Some(session),
        blocks: conversation(session, BLOCKS_MAX),
        prompt_tokens: random.between(1, DEPTH_MAX * u64::from(BLOCK_TOKENS)) as u32,
        output_tokens: random.between(1, OUTPUT_TOKENS_MAX) as u32,
        ..ClientRequest::default()
    }
}

/// Like [`turn`], but the prompt often diverges from its conversation at a random block.
pub(super) fn request(random: &mut Random, output_tokens: Option<u32>) -> ClientRequest {
    let mut request = turn(random);
    if random.chance(BRANCH_CHANCE) {
        request.blocks = request.blocks[..random.below(DEPTH_MAX) as usize].into();
        request.session = None;
    }

    request.output_tokens = output_tokens.unwrap_or(request.output_tokens);
    request
}
