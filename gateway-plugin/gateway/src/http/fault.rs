//! Reasons for which the gateway itself fails a request, as one closed list. Each has a response in the form of
//! OpenAI's errors, a counter and a log line.
//!
//! The gateway forwards them. Messages contain no addresses, because clients read them.

use axum::http::header::{CONTENT_TYPE, RETRY_AFTER};
use axum::http::{HeaderValue, Response, StatusCode};
use covey::{LimitReached, Rejection};
use serde_json::json;

/// Reason for a failed request. The names are metric labels.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    strum::IntoStaticStr,
    strum::VariantArray,
)]
#[strum(serialize_all = "snake_case")]
pub enum Fault {
    /// The request body stopped arriving. Fault: the client.
    BodyIncomplete,
    /// The request has no valid API key.
    #[strum(serialize = "invalid_api_key")]
    InvalidKey,
    /// The API key has reached one of its limits.
    KeyLimit,
    /// The gateway has no room for the request or its body, in total or in the share of the key.
    Overloaded,
    /// No worker could be reached. Nothing was sent, so the client can retry.
    NoWorker,
    /// The gateway has no free file descriptors, ports or memory. No worker is at fault.
    Resources,
    /// The connection to a worker could not be opened. Nothing was sent, and the request was sent to another worker.
    Connect,
    /// A worker rejected the request, for example with 429 or 503, and the request was sent to another worker.
    Busy,
    /// The connection to the worker broke after the request was sent.
    Broken,
    /// The worker sent nothing and answered no probe for too long.
    Silent,
    /// The worker rejected the gateway's own key. Fault: the operator.
    WorkerUnauthorized,
    /// A decode worker did not receive the KV blocks of a prefill worker, and the request was sent again.
    Transfer,
    /// No worker serves the model that the request names.
    ModelNotFound,
    /// The token IDs of the prompt exceed the context of all workers.
    ContextLengthExceeded,
    /// The first token did not arrive within `limits.first_token_timeout`.
    FirstTokenTimeout,
    /// A stream had no token for `limits.inter_token_timeout`.
    InterTokenTimeout,
    /// The path and query are too long for a URI at the worker.
    UriTooLong,
    /// The request body exceeds `limits.body_size`. Fault: the client.
    BodyTooLarge,
    /// The gateway has to edit the body, and cannot read it. Fault: the client.
    BodyUnreadable,
    /// The body has a field that clients must not set, in a place where the gateway cannot remove it.
    ForbiddenField,
    /// The key is isolated, and the engine would ignore its salt. Or a WebSocket would evade the rules of a key.
    NotIsolated,
    /// The key is not permitted to send commands to engines.
    CommandForbidden,
    /// The request has waited for `limits.queue_timeout`, or is expected to wait longer.
    QueueTimeout,
    /// The key has not created the stored response that the request names.
    ResponseNotFound,
    /// The client has not read its response for `limits.send_timeout`, or there is no memory for the unread part.
    SlowClient,
}

impl Fault {
    /// Returns the metric label, which is also the `code` of the error response.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// Returns the status for a client that has not received anything.
    #[must_use]
    pub const fn status(self) -> StatusCode {
        match self {
            Self::BodyIncomplete | Self::SlowClient => StatusCode::REQUEST_TIMEOUT,
            Self::InvalidKey => StatusCode::UNAUTHORIZED,
            Self::KeyLimit | Self::Overloaded | Self::QueueTimeout => StatusCode::TOO_MANY_REQUESTS,
            Self::NoWorker | Self::Resources | Self::Connect | Self::Busy | Self::Transfer => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            Self::Broken | Self::WorkerUnauthorized => StatusCode::BAD_GATEWAY,
            Self::Silent | Self::FirstTokenTimeout | Self::InterTokenTimeout => {
                StatusCode::GATEWAY_TIMEOUT
            }
            Self::ModelNotFound | Self::ResponseNotFound => StatusCode::NOT_FOUND,
            Self::ContextLengthExceeded | Self::BodyUnreadable | Self::ForbiddenField => {
                StatusCode::BAD_REQUEST
            }
            Self::BodyTooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            Self::NotIsolated | Self::CommandForbidden => StatusCode::FORBIDDEN,
            Self::UriTooLong => StatusCode::URI_TOO_LONG,
        }
    }

    const fn kind(self) -> &'static str {
        match self {
            Self::BodyIncomplete
            | Self::InvalidKey
            | Self::ModelNotFound
            | Self::ContextLengthExceeded
            | Self::UriTooLong
            | Self::BodyTooLarge
            | Self::BodyUnreadable
            | Self::ForbiddenField
            | Self::NotIsolated
            | Self::CommandForbidden
            | Self::ResponseNotFound
            | Self::SlowClient => "invalid_request_error",
            Self::KeyLimit | Self::Overloaded | Self::QueueTimeout => "rate_limit_error",
            Self::NoWorker | Self::Resources | Self::Connect | Self::Busy | Self::Transfer => {
                "service_unavailable"
            }
            Self::Broken
            | Self::Silent
            | Self::FirstTokenTimeout
            | Self::InterTokenTimeout
            | Self::WorkerUnauthorized => "upstream_error",
        }
    }

    const fn message(self) -> &'static str {
        match self {
            Self::BodyIncomplete => "The request body did not arrive completely.",
            Self::InvalidKey => "The API key is missing or invalid.",
            Self::KeyLimit => "The API key has reached its limit of requests. Retry later.",
            Self::Overloaded => {
                "The gateway, or the API key's share of it, has no room for this request or its body. Retry later."
            }
            Self::NoWorker | Self::Connect | Self::Busy | Self::Transfer => {
                "No worker can be reached. Retry later."
            }
            Self::ModelNotFound => {
                "The model does not exist, or this API key cannot use it. GET /v1/models lists those that it can."
            }
            Self::ContextLengthExceeded => "The prompt exceeds the model's maximum context length.",
            Self::FirstTokenTimeout => "The worker did not generate the first token in time.",
            Self::InterTokenTimeout => "The worker did not generate the next token in time.",
            Self::WorkerUnauthorized => {
                "The worker rejects the gateway's own key. Its operator must check `engines.api_key_file`."
            }
            Self::UriTooLong => "The path and query of the request are too long.",
            Self::BodyTooLarge => {
                "The request body is larger than the gateway allows (limits.body_size)."
            }
            Self::BodyUnreadable => {
                "The request body must be one JSON object in UTF-8 with at most 1,024 fields, without compression."
            }
            Self::ForbiddenField => {
                "A nested object has a field that only the gateway may set: a transfer, `rid` or `priority`."
            }
            Self::NotIsolated => {
                "The gateway cannot keep this request apart from those of other API keys, or within the limits of its key. Use chat completions over HTTP."
            }
            Self::QueueTimeout => "The wait for a free worker is too long. Retry later.",
            Self::CommandForbidden => {
                "This API key cannot send commands to engines. Operators can permit it with `allow_commands` of the key."
            }
            Self::ResponseNotFound => "The response does not exist.",
            Self::SlowClient => "The client has not read the response in time.",
            Self::Resources => "The gateway is out of resources. Retry later.",
            Self::Broken => {
                "The connection to the worker broke before it answered. It may have processed the request."
            }
            Self::Silent => "The worker does not respond. It may have processed the request.",
        }
    }

    /// Returns the response to a client that has not received anything.
    pub(crate) fn response<B: From<String>>(self) -> Response<B> {
        error(self.status(), self.message(), self.kind(), self.name())
    }
}

impl From<&Rejection> for Fault {
    fn from(rejection: &Rejection) -> Self {
        match rejection {
            Rejection::UnknownModel { .. } => Self::ModelNotFound,
            Rejection::TooLong { .. } => Self::ContextLengthExceeded,
            Rejection::QueueFull => Self::Overloaded,
            Rejection::QueueTimeout => Self::QueueTimeout,
            Rejection::UnknownResponse => Self::ResponseNotFound,
            Rejection::NoWorker(_) => Self::NoWorker,
        }
    }
}

/// Returns the response to a request that the router has rejected.
pub(crate) fn rejected<B: From<String>>(rejection: &Rejection) -> Response<B> {
    let fault = Fault::from(rejection);
    error(
        fault.status(),
        &rejection.to_string(),
        fault.kind(),
        fault.name(),
    )
}

/// Returns the response to a request that exceeds a limit of its key.
pub(crate) fn limit_reached<B: From<String>>(limit: LimitReached) -> Response<B> {
    let fault = Fault::KeyLimit;
    let mut response = error(
        fault.status(),
        &limit.to_string(),
        fault.kind(),
        fault.name(),
    );
    response
        .headers_mut()
        .insert(RETRY_AFTER, limit.retry_after_s().into());
    response
}

/// Returns an error in the form of OpenAI's API.
pub(crate) fn error<B: From<String>>(
    status: StatusCode,
    message: &str,
    kind: &str,
    code: &str,
) -> Response<B> {
    let body = json!({"error": {"message": message, "type": kind, "param": null, "code": code}});
    let mut response = json_response(status, body.to_string());
    if matches!(
        status,
        StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE
    ) {
        response
            .headers_mut()
            .insert(RETRY_AFTER, HeaderValue::from_static("1"));
    }
    response
}

/// Returns a JSON response.
pub(crate) fn json_response<B: From<String>>(status: StatusCode, body: String) -> Response<B> {
    let mut response = text(status, body);
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

/// Returns a plain-text response.
pub(crate) fn text<B: From<String>>(status: StatusCode, text: String) -> Response<B> {
    let mut response = Response::new(text.into());
    *response.status_mut() = status;
    response.headers_mut().insert(
        CONTENT_TYPE,
        HeaderValue::from_static("text/plain; charset=utf-8"),
    );
    response
}
