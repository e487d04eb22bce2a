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
    /// The header that names sessions.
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
    let session = head.session_header.and_then(|name| head.headers.get(name));
    request.session = session
        .filter(|value| !value.is_empty())
        .map(|value| xxh3_64(value.as_bytes()));
    request.priority = headers::priority(head.headers).unwrap_or(request.priority);
    request.stored_response =
        routes::response_id(routes::without_slash(head.path)).or(request.stored_response);
    // Clients reach such a path only if the operator allows it.
    request.is_administrative = route == routes::Route::Rejected;
    // Requests for information do not load engines.
    request.is_queued = head.method == Method::POST && !request.is_administrative;
    request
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
