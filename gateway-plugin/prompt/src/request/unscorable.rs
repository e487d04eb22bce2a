//! [`Unscorable`]: why a prompt has no token IDs of the engine.

/// Reason why a prompt has no token IDs. Such a request is compared by its text view only.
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
pub enum Unscorable {
    /// The request contains several prompts.
    Batch,
    /// The prompt contains images or other parts without predictable token ids.
    Multimodal,
    /// There is no chat template, it rejects the conversation, or the request contains a template.
    Template,
    /// The engine uses only a part of the prompt.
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

impl Unscorable {
    /// Returns the name in logs and metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}
