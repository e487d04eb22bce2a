//! [`ClientRequest`]: a request of a simulated client. Its tokens and its text follow from its block IDs.

use std::sync::Arc;

use covey_engine::{BlockIds, Job};
use xxhash_rust::xxh3::xxh3_128;

/// Recorded requests.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Requests {
    /// Tokens in a block, at least 2.
    pub block_tokens: u32,
    /// The requests in the order of their times.
    pub list: Vec<ClientRequest>,
}

/// One request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientRequest {
    /// Recorded time in microseconds. Without a pause, a follow-up keeps its distance to the previous turn, but waits
    /// for its response.
    pub at_us: u64,
    /// Time between the previous response of its session and this request, if that is known.
    pub pause_us: Option<u64>,
    /// Length of the prefix that other sessions have, too, if that is known.
    pub shared_tokens: Option<u32>,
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
        Job::of_blocks(
            self.ids(nth, block_tokens),
            self.prompt_tokens,
            self.output_tokens,
        )
    }

    /// Returns the prompt and the response as letters. Texts have the common prefixes that their blocks have.
    #[must_use]
    pub fn text(&self, nth: u64, block_tokens: u32, bytes_per_token: f64) -> (Vec<u8>, Vec<u8>) {
        let (ids, tokens) = (
            self.ids(nth, block_tokens),
            self.prompt_tokens + self.output_tokens,
        );
        let bytes = |tokens: u32| (f64::from(tokens) * bytes_per_token) as usize;
        let mut text = Vec::with_capacity(bytes(tokens + block_tokens) + 16);
        for index in 0..tokens.div_ceil(block_tokens) {
            // The hash spreads the difference between two IDs over all letters.
            let hash = xxh3_128(&ids.id(index as usize).to_le_bytes());
            text.extend(hash.to_le_bytes().map(|byte| b'a' + byte % 16));
            text.resize(bytes((index + 1) * block_tokens), b'x');
        }
        text.truncate(bytes(tokens));
        let response = text.split_off(bytes(self.prompt_tokens));
        (text, response)
    }

    fn ids(&self, nth: u64, block_tokens: u32) -> BlockIds {
        BlockIds {
            listed: Arc::clone(&self.blocks),
            nth,
            block_tokens,
        }
    }
}
