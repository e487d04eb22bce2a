//! Error responses in vLLM's format: a status and a JSON object.

use std::fmt;

use axum::Json;
use axum::extract::rejection::BytesRejection;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use serde_json::json;

use covey_engine::Reject;

/// An error response. The cache has not changed.
#[derive(Debug)]
pub(super) struct ApiError {
    status: StatusCode,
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

    /// Returns status 400. Fault: the client.
    pub(super) fn bad(param: &'static str, message: &str) -> Self {
        Self::new(StatusCode::BAD_REQUEST, Some(param), message)
    }
}

impl ApiError {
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

    /// Returns the error as the only event of a stream.
    pub(super) fn stream(&self) -> Response {
        let events = format!("data: {}\n\ndata: [DONE]\n\n", self.body());
        ([(CONTENT_TYPE, "text/event-stream; charset=utf-8")], events).into_response()
    }
}

impl fmt::Display for ApiError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl From<Reject> for ApiError {
    fn from(reject: Reject) -> Self {
        match reject {
            Reject::TooLong { .. } => Self::bad("max_tokens", &reject.to_string()),
            Reject::Busy { .. } => {
                Self::new(StatusCode::SERVICE_UNAVAILABLE, None, &reject.to_string())
            }
        }
    }
}

impl From<BytesRejection> for ApiError {
    fn from(error: BytesRejection) -> Self {
        if error.status() == StatusCode::PAYLOAD_TOO_LARGE {
            let message = format!("body is larger than {} bytes", super::BODY_BYTES_MAX);
            return Self::new(StatusCode::PAYLOAD_TOO_LARGE, Some("body"), &message);
        }
        Self::bad("body", &error.body_text())
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        (self.status, Json(self.body())).into_response()
    }
}
