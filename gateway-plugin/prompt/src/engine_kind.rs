//! [`EngineKind`]: the inference engines that render the same request to different tokens.

/// The program that a worker runs. Workers report it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, strum::Display)]
pub enum EngineKind {
    /// vLLM. It also stands for unknown engines, because most of them follow its API.
    #[default]
    #[strum(to_string = "vLLM")]
    Vllm,
    /// SGLang.
    #[strum(to_string = "SGLang")]
    Sglang,
}
