//! [`EngineDialect`]: the ways in which engines render the same request to different tokens.

/// The engine whose code a tokenizer follows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, strum::Display)]
pub enum EngineDialect {
    /// vLLM. It also stands for unknown engines, because most of them follow its API.
    #[default]
    #[strum(to_string = "vLLM")]
    Vllm,
    /// SGLang.
    #[strum(to_string = "SGLang")]
    Sglang,
}
