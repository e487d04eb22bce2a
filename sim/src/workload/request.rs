//! [`ClientRequest`]: a request of a simulated client. It has lengths and block IDs, and no text.

use std::sync::Arc;

use covey_engine::{BlockIds, Job};

/// The requests of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Requests {
    /// Tokens in a block, at least 2.
    pub block_tokens: u32,
    /// A request that waits for another one follows it in the list.
    pub list: Vec<ClientRequest>,
}

/// One request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientRequest {
    /// Arrival in microseconds since the start; with `after`, since the end of the response to that request.
    pub at_us: u64,
    /// Index of the earlier request whose response the client waits for.
    pub after: Option<usize>,
    /// Its session, if the client names one.
    pub session: Option<u64>,
    /// Whether its session had a request before.
    pub is_followup: bool,
    /// Number of its API key.
    pub client: u64,
    /// IDs of the whole blocks of the prompt and the response, root first. An ID identifies the whole prefix. The turns
    /// of a session can share one list, of which each uses a part. If the list is too short, no other request has the
    /// remaining tokens.
    pub blocks: Arc<[u64]>,
    /// Length of the prompt, at least 1.
    pub prompt_tokens: u32,
    /// Length of the response, at least 1.
    pub output_tokens: u32,
}

impl ClientRequest {
    /// Returns the job of an engine for this request, which is the `nth` of its workload.
    #[must_use]
    pub fn job(&self, nth: u64, block_tokens: u32) -> Job {
        let ids = BlockIds {
            listed: Arc::clone(&self.blocks),
            nth,
            block_tokens,
        };
        Job::of_blocks(ids, self.prompt_tokens, self.output_tokens)
    }
}
