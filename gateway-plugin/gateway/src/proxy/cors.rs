//! Cross-origin resource sharing (CORS) for browser clients.
//!
//! If `cors_origins` is empty, CORS headers pass between the client and the worker unchanged.

use axum::http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN,
    ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE, ACCESS_CONTROL_REQUEST_HEADERS,
    ACCESS_CONTROL_REQUEST_METHOD, ORIGIN, VARY,
};
use axum::http::{HeaderMap, HeaderValue, Method, Request, StatusCode};

use super::body::{ClientBody, Response};

/// Removes and returns the origin of a request if it is allowed. Engines such as Ollama would otherwise check it again,
/// against their own list.
pub(crate) fn take_origin(headers: &mut HeaderMap, allowed: &[HeaderValue]) -> Option<HeaderValue> {
    let origin = headers.get(ORIGIN)?;
    if !allowed
        .iter()
        .any(|allowed| allowed == origin || allowed == "*")
    {
        return None;
    }
    headers.remove(ORIGIN)
}

/// Responds to a preflight request, which browsers send without an API key. Returns `None` for other requests.
pub(crate) fn preflight<B>(request: &Request<B>) -> Option<Response> {
    let headers = request.headers();
    if request.method() != Method::OPTIONS || !headers.contains_key(ACCESS_CONTROL_REQUEST_METHOD) {
        return None;
    }

    let mut response = Response::new(ClientBody::whole(""));
    *response.status_mut() = StatusCode::NO_CONTENT;

    let allowed = response.headers_mut();
    allowed.insert(
        ACCESS_CONTROL_ALLOW_METHODS,
        HeaderValue::from_static("GET, POST, DELETE"),
    );
    allowed.insert(ACCESS_CONTROL_MAX_AGE, HeaderValue::from_static("600"));
    if let Some(requested) = headers.get(ACCESS_CONTROL_REQUEST_HEADERS) {
        allowed.insert(ACCESS_CONTROL_ALLOW_HEADERS, requested.clone());
    }
    Some(response)
}

/// Allows a page of this origin to read the response.
pub(crate) fn allow(response: &mut Response, origin: HeaderValue) {
    let headers = response.headers_mut();
    headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    headers.insert(ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static("*"));
    headers.append(VARY, HeaderValue::from_static("origin"));
}
