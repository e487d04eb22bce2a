//! [`Route`]: the inference endpoints, which differ in their request and response formats.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Route {
    /// `/v1/chat/completions`
    Chat,
    /// `/v1/completions`
    Text,
    /// `/v1/messages`
    Messages,
    /// `/v1/responses`
    Responses,
}
