//! Creates the router's [`Request`] from an HTTP request, for the proxy and the picker.
//!
//! Large bodies are read on a blocking thread, at most one for each core at a time, so that they do not delay others.

use std::sync::Arc;
use std::thread::available_parallelism;

use axum::http::{HeaderMap, HeaderName, Method};
use bytes::Bytes;
use covey::{Api, Request, Router};
use tokio::sync::Semaphore;
use xxhash_rust::xxh3::xxh3_64;

use crate::http::{headers, routes};

/// Headers with which agents name their sessions, in the order of their precedence. Claude Code
/// 2.1 sends the first, and Codex 0.177 the second.
static SESSION_HEADERS: [HeaderName; 5] = [
    HeaderName::from_static("x-claude-code-session-id"),
    HeaderName::from_static("session-id"),
    HeaderName::from_static("session_id"),
    HeaderName::from_static("x-session-id"),
    HeaderName::from_static("x-session-affinity"),
];

/// Limit of large bodies that are read at the same time.
#[derive(Debug)]
pub(crate) struct Encoding(Semaphore);

impl Default for Encoding {
    fn default() -> Self {
        Self(Semaphore::new(
            available_parallelism().map_or(2, usize::from),
        ))
    }
}

/// The head of a request.
pub(crate) struct Head<'a> {
    pub(crate) method: &'a Method,
    /// Without the query.
    pub(crate) path: &'a str,
    pub(crate) headers: &'a HeaderMap,
    /// The operator's header for sessions. It has precedence over [`SESSION_HEADERS`].
    pub(crate) session_header: Option<&'a HeaderName>,
}

/// Reads a request. `body` is the part that has arrived.
pub(crate) async fn read(
    router: &Arc<Router>,
    encoding: &Encoding,
    head: Head<'_>,
    body: &Bytes,
) -> Request {
    let route = routes::of(head.path, &[]);
    let api = route.api();
    let mut request = read_body(router, encoding, api, body).await;
    apply_head(&mut request, &head, route);
    request
}

/// Returns the request for a WebSocket handshake. It has no prompt, whatever its path.
pub(super) fn of_websocket(router: &Router, head: &Head<'_>, model: Option<String>) -> Request {
    let mut request = router.read(None, b"");
    apply_head(&mut request, head, routes::of(head.path, &[]));
    request.model = model;
    // Unlike other GET requests, a session loads an engine.
    request.is_queued = !request.is_administrative;
    request
}

/// Adds the properties of the path and the headers. They have precedence over those of the body.
fn apply_head(request: &mut Request, head: &Head<'_>, route: routes::Route) {
    request.session = session(head).or(request.session);
    request.priority = headers::priority(head.headers).unwrap_or(request.priority);
    request.stored_response =
        routes::response_id(routes::without_slash(head.path)).or(request.stored_response.take());
    // Clients reach such a path only if the operator allows it.
    request.is_administrative = route == routes::Route::Rejected;
    // Requests for information do not load engines.
    request.is_queued = head.method == Method::POST && !request.is_administrative;
}

/// Returns the hash of the first session header that is not empty.
fn session(head: &Head<'_>) -> Option<u64> {
    let names = head.session_header.into_iter().chain(&SESSION_HEADERS);
    names
        .filter_map(|name| head.headers.get(name))
        .find(|value| !value.is_empty())
        .map(|value| xxh3_64(value.as_bytes()))
}

async fn read_body(
    router: &Arc<Router>,
    encoding: &Encoding,
    api: Option<Api>,
    body: &Bytes,
) -> Request {
    if !router.is_slow_to_read(api, body.len()) {
        return router.read(api, body);
    }
    let _permit = encoding.0.acquire().await;
    let (on_thread, whole) = (Arc::clone(router), body.clone());
    let read = tokio::task::spawn_blocking(move || on_thread.read(api, &whole)).await;
    read.unwrap_or_else(|_| router.read(None, body))
}

#[cfg(test)]
mod tests {
    use covey::{Clock, Config};

    use super::*;

    /// Returns the session of a request whose body has named the session 7.
    fn session_of(given: &[(&'static str, &str)], configured: Option<&HeaderName>) -> Option<u64> {
        let header = |(name, value): &(&'static str, &str)| {
            (HeaderName::from_static(name), headers::value(value))
        };
        let head = Head {
            method: &Method::POST,
            path: "/v1/responses",
            headers: &given.iter().map(header).collect(),
            session_header: configured,
        };
        let router = Router::new(Config::new(Vec::new()), 1, Clock::new(|| 0)).expect("a router");
        let mut request = router.read(None, b"");
        request.session = Some(7);
        apply_head(&mut request, &head, routes::of(head.path, &[]));
        request.session
    }

    #[test]
    fn the_configured_header_comes_first_then_those_of_agents_then_the_body() {
        let (own, wanted) = (HeaderName::from_static("x-chat"), Some(xxh3_64(b"s")));
        for name in [
            "x-claude-code-session-id",
            "session-id",
            "session_id",
            "x-session-id",
            "x-session-affinity",
        ] {
            assert_eq!(session_of(&[(name, "s")], None), wanted, "{name}");
            let both = |known, chat| session_of(&[(name, known), ("x-chat", chat)], Some(&own));
            assert_eq!((both("other", "s"), both("s", "")), (wanted, wanted));
            assert_eq!(session_of(&[(name, "")], None), Some(7));
        }
        assert_eq!(session_of(&[("x-chat", "s")], None), Some(7));
    }
}
