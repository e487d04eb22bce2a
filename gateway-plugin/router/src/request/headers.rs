//! Reads what clients say about a request in its headers: its session, and whether it is a retry.

use http::{HeaderMap, HeaderName};
use xxhash_rust::xxh3::xxh3_64;

/// The headers in which agents send a session ID, in order of precedence. Claude Code 2.1 sends the first, and Codex
/// 0.177 the second.
static SESSION_HEADERS: [HeaderName; 5] = [
    HeaderName::from_static("x-claude-code-session-id"),
    HeaderName::from_static("session-id"),
    HeaderName::from_static("session_id"),
    HeaderName::from_static("x-session-id"),
    HeaderName::from_static("x-session-affinity"),
];

/// Returns a hash of the first non-empty session header. The operator's `custom_header` takes precedence.
#[must_use]
pub fn session(headers: &HeaderMap, custom_header: Option<&HeaderName>) -> Option<u64> {
    custom_header
        .into_iter()
        .chain(&SESSION_HEADERS)
        .filter_map(|name| headers.get(name))
        .find(|value| !value.is_empty())
        .map(|value| xxh3_64(value.as_bytes()))
}

/// Returns whether the client has sent this request before. The OpenAI and Anthropic SDKs count their retries from 0,
/// and Envoy counts its attempts from 1.
#[must_use]
pub fn is_client_retry(headers: &HeaderMap) -> bool {
    let count = |name: &str| headers.get(name)?.to_str().ok()?.parse::<u64>().ok();
    count("x-stainless-retry-count") > Some(0) || count("x-envoy-attempt-count") > Some(1)
}
