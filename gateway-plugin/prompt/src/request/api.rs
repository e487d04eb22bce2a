//! [`Api`] lists the text generation APIs whose requests and responses the router can parse.

/// The API that a request uses.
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
    /// `/generate`, SGLang's native API.
    SglangGenerate,
    /// `/inference/v1/generate`, vLLM's native API.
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

    /// Returns the API's HTTP path.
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
