//! [`TokenizeError`] lists the reasons why the gateway cannot reproduce the engine's token IDs for a prompt.

/// The reason why a prompt could not be tokenized. The request is still routed by its text, but without KV events.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    strum::EnumCount,
    strum::IntoStaticStr,
    strum::VariantArray,
)]
#[strum(serialize_all = "snake_case")]
pub enum TokenizeError {
    /// The request contains several prompts.
    Batch,
    /// The prompt contains images or other parts whose token IDs cannot be predicted.
    Multimodal,
    /// The chat template is missing or rejects the conversation, or the request supplies an untrusted template.
    Template,
    /// The engine truncates the prompt.
    Truncated,
    /// The request has a salt that KV events do not show, such as SGLang's `extra_key`.
    CacheScope,
    /// The prompt is longer than the context of any model, or tokenizing it would take too much memory.
    TooLong,
    /// The tokenizer cannot encode the prompt.
    Tokenizer,
    /// The model has no tokenizer.
    NoTokenizer,
    /// The prompt or the messages are missing or have an unknown format.
    Shape,
}

impl TokenizeError {
    /// Returns the name used in logs and metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}
