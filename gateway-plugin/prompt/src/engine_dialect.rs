//! [`EngineDialect`] selects which inference engine's prompt rendering the tokenizer reproduces. Engines can turn the
//! same request into different tokens.

/// The engine whose prompt rendering a tokenizer reproduces.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, strum::Display)]
pub enum EngineDialect {
    /// vLLM. Also used for unknown engines, because most of them follow vLLM's API.
    #[default]
    #[strum(to_string = "vLLM")]
    Vllm,
    /// SGLang.
    #[strum(to_string = "SGLang")]
    Sglang,
}
