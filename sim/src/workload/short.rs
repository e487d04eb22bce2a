//! The workload of the swarm: short requests of several API keys, of which one can flood the gateways.
//!
//! The prompts are prefixes of a few conversations with tiny blocks, so that small caches change often and checks can
//! compare them block by block.

use std::sync::Arc;

use super::ClientRequest;
use crate::kernel::Random;

/// Tokens in a block.
pub const BLOCK_TOKENS: u32 = 4;
/// Number of conversations.
pub const SESSIONS: u64 = 6;
/// Largest length of a prompt in blocks.
pub const DEPTH_MAX: u64 = 12;
/// Most generated tokens of a request.
const OUTPUT_TOKENS_MAX: u64 = 6;
/// Largest length of a conversation in blocks, with the last response.
pub const BLOCKS_MAX: u64 = DEPTH_MAX + OUTPUT_TOKENS_MAX.div_ceil(BLOCK_TOKENS as u64);
/// Probability that a request of a client leaves its conversation. Otherwise, caches would soon contain all prompts.
const BRANCH_CHANCE: f64 = 0.6;

/// Returns the IDs of the first blocks of a conversation. Conversations share prefixes.
#[must_use]
pub fn conversation(session: u64, blocks: u64) -> Arc<[u64]> {
    (0..blocks).map(|at| block_id(session, at)).collect()
}

fn block_id(session: u64, at: u64) -> u64 {
    let shared_blocks = session % 4 + 1;
    if session > 0 && at < shared_blocks {
        block_id(session / 2, at)
    } else {
        at << 32 | session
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

/// Returns a request of a client, which often leaves its conversation.
pub(super) fn request(random: &mut Random) -> ClientRequest {
    let mut request = turn(random);
    if random.chance(BRANCH_CHANCE) {
        request.blocks = request.blocks[..random.below(DEPTH_MAX) as usize].into();
        request.session = None;
    }
    request
}
