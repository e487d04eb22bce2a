//! [`Api`]: the APIs that generate text, whose prompts and responses the router reads.

/// API of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Api {
    /// `/v1/chat/completions`.
    Chat,
    /// `/v1/completions`.
    Completions,
    /// `/v1/responses`.
    Responses,
    /// `/v1/messages`, Anthropic's API.
    Messages,
    /// `/generate`, the native API of SGLang.
    SglangGenerate,
    /// `/inference/v1/generate`, the native API of vLLM.
    VllmGenerate,
}

impl Api {
    /// Every API.
    pub const ALL: [Self; 6] = [
        Self::Chat,
        Self::Completions,
        Self::Responses,
        Self::Messages,
        Self::SglangGenerate,
        Self::VllmGenerate,
    ];

    /// Returns the path of the route.
    #[must_use]
    pub const fn path(self) -> &'static str {
        match self {
            Self::Chat => "/v1/chat/completions",
            Self::Completions => "/v1/completions",
            Self::Responses => "/v1/responses",
            Self::Messages => "/v1/messages",
            Self::SglangGenerate => "/generate",
            Self::VllmGenerate => "/inference/v1/generate",
        }
    }
}
