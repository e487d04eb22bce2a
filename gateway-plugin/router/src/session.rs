//! The session of a request, by its headers.

use http::{HeaderMap, HeaderName};
use xxhash_rust::xxh3::xxh3_64;

/// Headers with which agents name their sessions, in the order of their precedence. Claude Code
/// 2.1 sends the first, and Codex 0.177 the second.
static SESSION_HEADERS: [HeaderName; 5] = [
    HeaderName::from_static("x-claude-code-session-id"),
    HeaderName::from_static("session-id"),
    HeaderName::from_static("session_id"),
    HeaderName::from_static("x-session-id"),
    HeaderName::from_static("x-session-affinity"),
];

/// Returns the hash of the first session header that is not empty. The operator's header `own` comes first.
#[must_use]
pub fn session(headers: &HeaderMap, own: Option<&HeaderName>) -> Option<u64> {
    own.into_iter()
        .chain(&SESSION_HEADERS)
        .filter_map(|name| headers.get(name))
        .find(|value| !value.is_empty())
        .map(|value| xxh3_64(value.as_bytes()))
}
