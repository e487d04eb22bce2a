//! Events of requests and reasons for rejecting them.

use std::fmt;

use super::request::RequestId;

/// An event of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// The request was admitted for the first time, and its prefill starts.
    Admitted {
        /// The request.
        id: RequestId,
        /// Cached prompt tokens: whole blocks on the device, fewer than the prompt has, and those loaded from host
        /// memory.
        cached_tokens: u32,
    },
    /// A token was generated.
    Token {
        /// The request.
        id: RequestId,
        /// Number of tokens generated so far.
        emitted: u32,
    },
    /// The request has lost its blocks to an earlier one and is the first in the queue again.
    Preempted {
        /// The request.
        id: RequestId,
    },
    /// The last token was generated and the blocks are free.
    Finished {
        /// The request.
        id: RequestId,
    },
}

/// Reason for rejecting a request. The engine has not changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reject {
    /// The request does not fit into the cache. Fault: the client.
    TooLong {
        /// Tokens of prompt and response.
        tokens: u64,
        /// Size of the cache in tokens.
        tokens_max: u64,
    },
    /// Too many requests are waiting. The client can try again later.
    Busy {
        /// Number of waiting requests.
        waiting: usize,
    },
}

impl fmt::Display for Reject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::TooLong { tokens, tokens_max } => {
                let advice = "shorten the prompt or reduce max_tokens";
                write!(
                    f,
                    "prompt and response have {tokens} tokens, but the cache holds {tokens_max}: {advice}"
                )
            }
            Self::Busy { waiting } => write!(f, "{waiting} requests are waiting: try again later"),
        }
    }
}
