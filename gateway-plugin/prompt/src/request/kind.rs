//! [`RequestKind`] classifies requests by the code path that an engine uses to render them.
//!
//! The gateway may reproduce the engine's tokens correctly for one kind but not for another. The self-check, which
//! compares the gateway's block hashes with the engine's KV events, therefore keeps a separate result per kind.

use super::Api;

/// A class of requests that are rendered alike. The variant names are used as metric labels.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    strum::Display,
    strum::EnumCount,
    strum::IntoStaticStr,
    strum::VariantArray,
)]
#[strum(serialize_all = "snake_case")]
pub enum RequestKind {
    /// The client sent token IDs.
    TokenIds,
    /// Text without a chat template.
    Completion,
    /// A chat without tools.
    Chat,
    /// A chat with tools.
    ChatTools,
    /// The responses API without tools.
    Responses,
    /// The responses API with tools.
    ResponsesTools,
    /// The messages API without tools.
    Messages,
    /// The messages API with tools.
    MessagesTools,
    /// Any request with a cache salt or an adapter. Engines add these to their block hashes.
    Salted,
}

impl RequestKind {
    /// Classifies a request that has a text prompt and neither a salt nor an adapter.
    pub(super) const fn for_text(api: Api, has_tools: bool) -> Self {
        match (api, has_tools) {
            (Api::Completions | Api::SglangGenerate | Api::VllmGenerate, _) => Self::Completion,
            (Api::Chat, false) => Self::Chat,
            (Api::Chat, true) => Self::ChatTools,
            (Api::Responses, false) => Self::Responses,
            (Api::Responses, true) => Self::ResponsesTools,
            (Api::Messages, false) => Self::Messages,
            (Api::Messages, true) => Self::MessagesTools,
        }
    }

    /// Returns the name used in metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}
