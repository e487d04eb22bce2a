//! [`EngineDialect`] selects which inference engine's prompt rendering the tokenizer reproduces. Engines can turn the
//! same request into different tokens.

/// The engine whose prompt rendering a tokenizer reproduces.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, strum::Display)]
pub enum EngineDialect {
    /// vLLM. Also used for unknown engines, because most of them follow vLLM's API.
    #[default]
    #[strum(to_string = "vLLM")]
    Vllm,
    /// SGLang 1.0 and later.
    #[strum(to_string = "SGLang")]
    Sglang,
    /// SGLang before 1.0, which renders tools and earlier reasoning differently.
    #[strum(to_string = "SGLang 0.x")]
    LegacySglang,
}

impl EngineDialect {
    /// Returns whether the engine is any version of SGLang.
    #[must_use]
    pub const fn is_sglang(self) -> bool {
        matches!(self, Self::Sglang | Self::LegacySglang)
    }
}
