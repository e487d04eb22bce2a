//! [`Entry`]: one recorded request, as every format hands it over.

use super::prefix_tree::{NodeId, Piece};
use crate::workload::RecordedGateway;
use crate::workload::timestamp::Timestamp;

/// The tokens that a chat template may add to a prompt's text. They are too few to fill a block.
pub(super) const TEMPLATE_TOKENS: u64 = 32;

/// A successful text generation request.
#[derive(Default)]
pub(super) struct Entry {
    pub(super) line_number: usize,
    pub(super) time: Timestamp,
    pub(super) model: Option<Box<str>>,
    /// A hash of the team or the API key.
    pub(super) tenant: Option<u64>,
    pub(super) session: Session,
    /// The prompt length that the engine reported.
    pub(super) prompt_tokens: Option<u64>,
    pub(super) output: LoggedOutput,
    pub(super) content: Content,
}

/// What a file says about a request's session.
#[derive(Clone, Copy, Default)]
pub(super) enum Session {
    /// Nothing. If the content reveals the conversation, the replay gives it an ID.
    #[default]
    Unknown,
    /// The client sent no session ID.
    Absent,
    /// The client sent this ID. Parallel conversations can share an ID, so it does not link turns.
    Sent(u64),
    /// The requests with this ID are the consecutive turns of one conversation.
    Conversation(u64),
}

/// What a file reveals about a request's prompt.
#[derive(Default)]
pub(super) enum Content {
    /// Nothing, so the prompt is unique.
    #[default]
    Absent,
    /// An ID for each block. These blocks are too large to tell a next turn from another prompt with the same start.
    Blocks {
        ids: Box<[u64]>,
        /// The think time before the request.
        pause_us: Option<u64>,
    },
    Text(Text),
    Hashes(Hashes),
}

/// A prompt whose text is in the prefix tree.
pub(super) struct Text {
    /// The last node of each sequence's prompt. Only batched prompts and `n` result in more than one.
    pub(super) tips: Box<[NodeId]>,
    /// If set, the tips cover only the tools and the instructions.
    pub(super) continuation: Option<Box<Continuation>>,
    /// A hash of the ID by which later requests can continue the response.
    pub(super) response_id: Option<u64>,
    pub(super) has_media: bool,
    pub(super) completeness: Completeness,
}

/// A prompt whose block hashes are in the prefix tree.
#[derive(Clone, Copy)]
pub(super) struct Hashes {
    /// A unique node for the rest of the prompt after its last complete block.
    pub(super) tip: NodeId,
    /// The last complete block of the prompt and the response together.
    pub(super) response_tip: NodeId,
    pub(super) gateway: Option<RecordedGateway>,
}

/// How much of a prompt a log contains.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Completeness {
    Complete,
    /// The logger marked content as removed, or the text is too short for the token count.
    Partial,
    /// Different prompts were logged with this text, so the text does not even identify a conversation.
    Ambiguous,
}

/// The new input of a request that refers to its history by `previous_response_id`.
pub(super) struct Continuation {
    pub(super) response_id: u64,
    pub(super) pieces: Vec<Piece>,
}

/// What a line reveals about the output length of each sequence, in tokens.
#[derive(Clone, Copy, Default)]
pub(super) enum LoggedOutput {
    /// The engine reported the length, or `ignore_eos` enforced it.
    Exact(u64),
    /// An estimate from the response text.
    Text(f64),
    /// Only the request's limit is known.
    AtMost(u64),
    #[default]
    Unknown,
}
