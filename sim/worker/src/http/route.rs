//! Routes for completions. They differ in the format of requests and responses.

/// The two routes for completions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Route {
    Chat,
    Text,
}
