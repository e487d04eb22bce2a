//! Renders prompts and responses as bytes for byte keyspaces, and as the engine's token ids (feature `tokens`,
//! `tokenizer`).
//!
//! The rendering of a turn with its response is a prefix of the rendering of the next turn. Different conversations have
//! different renderings, except for differences that chat templates ignore, such as missing and empty content. Text is
//! unchanged, so four bytes are about one token (R12).
//!
//! Not here: hashing (`covey-crdt`), reading responses (`response`).

mod answer;
mod block_sizes;
mod chat;
mod content;
mod convert;
mod envelope;
mod frame;
#[cfg(test)]
mod tests;
#[cfg(feature = "tokens")]
mod tokenizer;

pub use answer::{ANSWER_BYTES_MAX, Answer, AnswerForm, ToolCallDelta};
pub use block_sizes::{BlockSize, BlockSizes, Learned};
pub use convert::{chat_request, previous_response};
pub use envelope::{Api, Envelope, ParseBody};
#[cfg(feature = "tokens")]
pub use tokenizer::{Continuation, LoadTokenizer, TokenPrompt, Tokenizer, TokenizerOptions};

/// A prompt in a byte keyspace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Prompt {
    /// The rendering, with the start of the response.
    pub bytes: Vec<u8>,
    /// Cache salt; empty if there is none. The model and the adapter are part of the keyspace.
    pub salt: Vec<u8>,
    /// The way in which a response continues the bytes.
    pub form: AnswerForm,
}

/// Reason why a prompt has no bytes or no token ids. A request with neither is routed by load.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Unscorable {
    /// The prompt consists of token ids without text.
    TokenIds,
    /// The request contains several prompts.
    Batch,
    /// The prompt contains images or other parts without predictable token ids.
    Multimodal,
    /// There is no chat template, it rejects the conversation, or the request contains a template.
    Template,
    /// The engine uses only a part of the prompt.
    Truncated,
    /// The prompt is longer than the context of any model.
    TooLong,
    /// The tokenizer cannot encode the prompt.
    Tokenizer,
    /// The model has no tokenizer.
    NoTokenizer,
    /// The prompt or the messages are missing or have an unknown format.
    Shape,
}

impl Unscorable {
    /// Number of reasons.
    pub const COUNT: usize = 9;

    /// All reasons, in the order of their discriminants.
    pub const ALL: [Self; Self::COUNT] = [
        Self::TokenIds,
        Self::Batch,
        Self::Multimodal,
        Self::Template,
        Self::Truncated,
        Self::TooLong,
        Self::Tokenizer,
        Self::NoTokenizer,
        Self::Shape,
    ];

    /// Returns the name used in logs and metrics.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::TokenIds => "token_ids",
            Self::Batch => "batch",
            Self::Multimodal => "multimodal",
            Self::Template => "template",
            Self::Truncated => "truncated",
            Self::TooLong => "too_long",
            Self::Tokenizer => "tokenizer",
            Self::NoTokenizer => "no_tokenizer",
            Self::Shape => "shape",
        }
    }
}
