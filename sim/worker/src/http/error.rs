//! Error responses in vLLM's format: a status and a JSON object.

use axum::Json;
use axum::extract::rejection::BytesRejection;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use covey_engine::Reject;
use serde_json::json;

/// A failed request, as reported to the HTTP client.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct ApiError {
    status: StatusCode,
    /// The request field or header that caused the error.
    param: Option<&'static str>,
    message: String,
}

impl ApiError {
    pub(super) fn new(status: StatusCode, param: Option<&'static str>, message: &str) -> Self {
        Self {
            status,
            param,
            message: message.to_owned(),
        }
    }

    /// Creates a 400 error for an invalid request field.
    pub(super) fn bad_request(param: &'static str, message: &str) -> Self {
        Self::new(StatusCode::BAD_REQUEST, Some(param), message)
    }

    /// Creates a 500 error.
    pub(super) fn internal(message: &str) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, None, message)
    }

    fn body(&self) -> serde_json::Value {
        let code = self.status.as_u16();
        let kind = match code {
            404 => "NotFoundError",
            409 => "ConflictError",
            500 => "InternalServerError",
            503 => "ServiceUnavailableError",
            _ => "BadRequestError",
        };
        json!({"error": {"message": self.message, "type": kind, "param": self.param, "code": code}})
    }

    /// Returns the error in the format of Anthropic's API.
    pub(super) fn into_messages_response(self) -> Response {
        let kind = match self.status.as_u16() {
            404 => "not_found_error",
            413 => "request_too_large",
            503 => "overloaded_error",
            500.. => "api_error",
            _ => "invalid_request_error",
        };
        let body = json!({"type": "error", "error": {"type": kind, "message": self.message}});
        (self.status, Json(body)).into_response()
    }

    /// Returns a 200 response whose event stream contains only this error.
    pub(super) fn to_event_stream(&self) -> Response {
        let events = format!("data: {}\n\ndata: [DONE]\n\n", self.body());
        ([(CONTENT_TYPE, "text/event-stream; charset=utf-8")], events).into_response()
    }
}

impl From<Reject> for ApiError {
    fn from(reject: Reject) -> Self {
        match reject {
            Reject::TooLong { .. } => Self::bad_request("max_tokens", &reject.to_string()),
            Reject::Busy { .. } => {
                Self::new(StatusCode::SERVICE_UNAVAILABLE, None, &reject.to_string())
            }
        }
    }
}

impl From<BytesRejection> for ApiError {
    fn from(error: BytesRejection) -> Self {
        if error.status() == StatusCode::PAYLOAD_TOO_LARGE {
            let message = format!("body is larger than {} bytes", crate::BODY_BYTES_MAX);
            return Self::new(StatusCode::PAYLOAD_TOO_LARGE, Some("body"), &message);
        }
        Self::bad_request("body", &error.body_text())
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        (self.status, Json(self.body())).into_response()
    }
}
