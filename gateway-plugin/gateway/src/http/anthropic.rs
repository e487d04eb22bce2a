//! The [error format and request ID](https://docs.anthropic.com/en/api/errors) of Anthropic's API.

use axum::http::{Response, StatusCode};
use covey::Api;
use serde_json::json;

use super::fault::OwnError;
use super::headers;
use super::request_id::RequestId;

/// Returns whether `path` is the Messages API or one of its subpaths.
pub(crate) fn has_path(path: &str) -> bool {
    let rest = path.strip_prefix(Api::Messages.path());
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Adds the request ID to a response, and rewrites its body if it is one of the gateway's own errors.
pub(crate) fn adapt<B: From<String>>(response: &mut Response<B>, id: &RequestId) {
    response
        .headers_mut()
        .insert(headers::ANTHROPIC_REQUEST_ID, headers::value(id.as_str()));

    if let Some(OwnError { message, code }) = response.extensions_mut().remove() {
        let error =
            json!({"type": error_type(response.status()), "message": message, "code": code});
        let body = json!({"type": "error", "error": error, "request_id": id.as_str()});
        *response.body_mut() = body.to_string().into();
    }
}

/// Returns the `type` of an error with this status.
pub(crate) const fn error_type(status: StatusCode) -> &'static str {
    match status.as_u16() {
        401 => "authentication_error",
        403 => "permission_error",
        404 => "not_found_error",
        413 => "request_too_large",
        429 => "rate_limit_error",
        503 | 529 => "overloaded_error",
        400..500 => "invalid_request_error",
        _ => "api_error",
    }
}
