//! What the engine reports about a request: progress events, or the reason for rejecting it.

use super::request::RequestId;

/// A change in a request's progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// The request was admitted for the first time, and its prefill starts.
    Admitted {
        /// The request.
        id: RequestId,
        /// Prompt tokens that were cached on the device, loaded from host memory or received from a prefill worker.
        cached_tokens: u32,
    },
    /// A token was generated.
    Token {
        /// The request.
        id: RequestId,
        /// Number of tokens generated so far.
        emitted: u32,
    },
    /// The cache ran out of blocks, so the request released its blocks and returned to the front of the queue.
    Preempted {
        /// The request.
        id: RequestId,
    },
    /// The request generated its last token and released its blocks.
    Finished {
        /// The request.
        id: RequestId,
    },
}

/// Why a request was rejected. The request was not queued.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Reject {
    /// The request does not fit into the cache. The client has to shorten it.
    #[error(
        "prompt and response have {tokens} tokens, but the cache holds {tokens_max}: shorten the prompt or reduce max_tokens"
    )]
    TooLong {
        /// Combined length of the prompt and the response.
        tokens: u64,
        /// Length of the longest request that fits.
        tokens_max: u64,
    },
    /// The queue is full. The client can try again later.
    #[error("{waiting} requests are waiting: try again later")]
    Busy {
        /// Number of waiting requests.
        waiting: usize,
    },
}
