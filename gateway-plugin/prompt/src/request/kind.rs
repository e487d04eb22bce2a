//! [`RequestKind`]: the classes of requests that engines render by different code.
//!
//! The gateway can reproduce the tokens of one kind and not those of another, so the self-check of KV events has a
//! result for each.

use super::Api;

/// Class of a request. The names are metric labels.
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
    /// Returns the kind of a request whose prompt is text, without a salt or an adapter.
    pub(super) const fn of_text(api: Api, has_tools: bool) -> Self {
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

    /// Returns the name.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}
