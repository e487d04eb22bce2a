//! A simulated client's request. Its content is a list of block IDs, from which tokens or text are derived on demand.

use std::sync::Arc;

use covey_engine::{BlockIds, Job};
use xxhash_rust::xxh3::xxh3_128;

use super::{ChatTurn, RecordedGateway};

/// One request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientRequest {
    /// The recorded arrival time in microseconds. A follow-up without `pause_us` keeps its recorded interval to the
    /// previous turn, but always waits for that turn's response.
    pub at_us: u64,
    /// Think time between the session's previous response and this request, if known.
    pub pause_us: Option<u64>,
    /// Length of the prefix shared with other sessions, if known.
    pub shared_tokens: Option<u32>,
    /// The session ID, if the client sends one.
    pub session: Option<u64>,
    /// The gateway that received the request in a recording.
    pub gateway: Option<RecordedGateway>,
    /// Whether the request continues an earlier conversation.
    pub is_followup: bool,
    /// The tenant's ID.
    pub tenant: u64,
    /// IDs of the complete blocks in the prompt and the response. Each ID identifies the whole prefix up to its block.
    ///
    /// The list can be longer than the request, which lets a session's turns share one list. If it is shorter, the
    /// remaining tokens are unique to this request.
    pub blocks: Arc<[u64]>,
    /// Length of the prompt, at least 1.
    pub prompt_tokens: u32,
    /// Length of the response, at least 1.
    pub output_tokens: u32,
    /// The request's part in its task.
    pub role: RequestRole,
    /// Side calls and sub-agents. They run concurrently after the pause, and this request waits for all of them.
    pub children: Vec<Vec<Self>>,
    /// The messages of the whole conversation, including later turns, if the workload has images.
    pub chat: Option<Arc<[ChatTurn]>>,
}

/// A request's part in its task.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RequestRole {
    /// A turn of the main conversation.
    #[default]
    Main,
    /// A turn of a sub-agent's conversation.
    SubAgent,
    /// An auxiliary request, such as a safety check. It does not count as a turn, and the task survives its failure.
    SideCall,
}

impl ClientRequest {
    /// Returns how much of the model's context the prompt and the response take together, in tokens.
    pub(super) fn context_tokens(&self) -> u64 {
        u64::from(self.prompt_tokens) + u64::from(self.output_tokens)
    }

    /// Converts the request to an engine job. `request_number` makes the tokens beyond [`Self::blocks`] unique.
    #[must_use]
    pub fn job(&self, request_number: u64, block_tokens: u32) -> Job {
        Job::from_blocks(
            self.block_ids(request_number, block_tokens),
            self.prompt_tokens,
            self.output_tokens,
        )
    }

    /// Renders the prompt and the response as ASCII letters. Requests that share leading blocks get texts with the same
    /// common prefix.
    #[must_use]
    pub fn text(
        &self,
        request_number: u64,
        block_tokens: u32,
        bytes_per_token: f64,
    ) -> (Vec<u8>, Vec<u8>) {
        let ids = self.block_ids(request_number, block_tokens);
        let total_tokens = self.prompt_tokens + self.output_tokens;
        let to_bytes = |tokens: u32| (f64::from(tokens) * bytes_per_token) as usize;

        // Each block is 16 letters derived from its ID, padded or truncated to the block size. Hashing ensures that
        // similar IDs still give different text after truncation.
        let mut text = Vec::with_capacity(to_bytes(total_tokens + block_tokens) + 16);
        for index in 0..total_tokens.div_ceil(block_tokens) {
            let hash = xxh3_128(&ids.id(index as usize).to_le_bytes());
            text.extend(hash.to_le_bytes().map(|byte| b'a' + byte % 16));
            text.resize(to_bytes((index + 1) * block_tokens), b'x');
        }

        text.truncate(to_bytes(total_tokens));
        let response = text.split_off(to_bytes(self.prompt_tokens));
        (text, response)
    }

    fn block_ids(&self, request_number: u64, block_tokens: u32) -> BlockIds {
        BlockIds {
            prefix_ids: Arc::clone(&self.blocks),
            request_index: request_number,
            block_tokens,
        }
    }
}
