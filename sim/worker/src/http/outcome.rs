//! [`Outcome`] describes a response independently of its API.

/// What the Messages and Responses APIs say about a request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Outcome<'a> {
    pub(super) id: &'a str,
    /// Unix time in seconds.
    pub(super) created: u64,
    pub(super) model: &'a str,
    /// The whole output.
    pub(super) text: &'a str,
    /// Whether the client's token limit has ended the output.
    pub(super) is_truncated: bool,
    /// All prompt tokens, including the cached ones.
    pub(super) prompt_tokens: u32,
    /// `None` if the worker does not report them.
    pub(super) cached_tokens: Option<u32>,
    pub(super) output_tokens: u32,
}
