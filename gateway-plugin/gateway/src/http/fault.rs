//! [`Fault`] lists every reason for which the gateway fails a request, and maps each to an OpenAI-style error response.
//!
//! Clients see these messages, so they never contain worker addresses.

use axum::http::header::{CONTENT_TYPE, RETRY_AFTER, WWW_AUTHENTICATE};
use axum::http::{HeaderValue, Response, StatusCode};
use covey::{Failure, LimitReached, Rejection};
use serde_json::json;

/// The longest `Retry-After`, in seconds. With a longer one, OpenAI's Python SDK does not retry at all, and Anthropic's
/// sleeps for the whole time (`_base_client.py` in versions 3.74 and 2.23).
pub(crate) const RETRY_AFTER_S_MAX: u64 = 120;

/// Marks a response as an error that the gateway has created, so that it can be converted to another API's format.
#[derive(Clone, Debug)]
pub(super) struct OwnError {
    pub(super) message: String,
    pub(super) code: String,
}

/// Why a request or an attempt failed. The variant names are used as metric labels and error codes.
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
    /// The client stopped sending the request body.
    BodyIncomplete,
    /// The request has no valid API key.
    #[strum(serialize = "invalid_api_key")]
    InvalidKey,
    /// The gateway has no API keys although its zone requires them, so it serves nobody.
    KeysMissing,
    /// The tenant reached a rate or concurrency limit.
    KeyLimit,
    /// The gateway, or the tenant's fair share of it, has no capacity for the request or its body.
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
    /// The worker's host stopped acknowledging the connection, or a hedge overtook the attempt.
    Silent,
    /// The worker rejected the gateway's API key, which the operator must fix.
    WorkerUnauthorized,
    /// The KV transfer from the prefill worker to the decode worker failed.
    Transfer,
    /// No worker serves the requested model.
    ModelNotFound,
    /// The tokenized prompt exceeds every worker's context length.
    ContextLengthExceeded,
    /// The first token did not arrive within `limits.first_token_timeout`.
    FirstTokenTimeout,
    /// A stream had no token for `limits.inter_token_timeout`.
    InterTokenTimeout,
    /// The path and query are too long to append to the worker's URL.
    UriTooLong,
    /// The request body exceeds `limits.body_size`.
    BodyTooLarge,
    /// The gateway must sanitize the body but cannot parse it.
    BodyUnreadable,
    /// The body has a field that clients must not set, in a place where the gateway cannot remove it.
    ForbiddenField,
    /// The engine would ignore an isolated tenant's cache salt, or a WebSocket would bypass a tenant's restrictions.
    NotIsolated,
    /// The tenant is not permitted to send commands to engines.
    CommandForbidden,
    /// The request queued for `limits.queue_timeout`.
    QueueTimeout,
    /// The request refers to a stored response that its tenant did not create.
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

    /// Returns the HTTP status to send if the response has not started yet.
    #[must_use]
    pub const fn status(self) -> StatusCode {
        match self {
            Self::BodyIncomplete | Self::SlowClient => StatusCode::REQUEST_TIMEOUT,
            Self::InvalidKey => StatusCode::UNAUTHORIZED,
            Self::KeyLimit | Self::Overloaded | Self::QueueTimeout => StatusCode::TOO_MANY_REQUESTS,
            Self::KeysMissing
            | Self::NoWorker
            | Self::Resources
            | Self::Connect
            | Self::Busy
            | Self::Transfer => StatusCode::SERVICE_UNAVAILABLE,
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

    /// Returns how the worker has failed an attempt that ends with this fault, or `None` if the worker is not involved.
    pub(crate) const fn failure(self) -> Option<Failure> {
        match self {
            Self::Connect => Some(Failure::Unreachable),
            Self::WorkerUnauthorized => Some(Failure::Unauthorized),
            Self::Transfer => Some(Failure::Transfer {
                is_prefill_at_fault: false,
                may_have_started: true,
            }),
            Self::Broken | Self::Silent | Self::FirstTokenTimeout | Self::InterTokenTimeout => {
                Some(Failure::Broken)
            }
            Self::BodyIncomplete
            | Self::InvalidKey
            | Self::KeysMissing
            | Self::KeyLimit
            | Self::Overloaded
            | Self::NoWorker
            | Self::Resources
            | Self::Busy
            | Self::ModelNotFound
            | Self::ContextLengthExceeded
            | Self::UriTooLong
            | Self::BodyTooLarge
            | Self::BodyUnreadable
            | Self::ForbiddenField
            | Self::NotIsolated
            | Self::CommandForbidden
            | Self::QueueTimeout
            | Self::ResponseNotFound
            | Self::SlowClient => None,
        }
    }

    /// Returns the `type` field of the error response.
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
            Self::KeysMissing
            | Self::NoWorker
            | Self::Resources
            | Self::Connect
            | Self::Busy
            | Self::Transfer => "service_unavailable",
            Self::Broken
            | Self::Silent
            | Self::FirstTokenTimeout
            | Self::InterTokenTimeout
            | Self::WorkerUnauthorized => "upstream_error",
        }
    }

    /// Returns the default `message` field of the error response.
    pub(crate) const fn message(self) -> &'static str {
        match self {
            Self::BodyIncomplete => "The request body is incomplete.",
            Self::InvalidKey => "The API key is missing or invalid.",
            Self::KeysMissing => {
                "This gateway serves nobody, because it lacks the API keys that the other gateways require. The operator must configure `[[keys]]`, or set `allow_unauthenticated`."
            }
            Self::KeyLimit => "The API key has reached its rate limit. Retry later.",
            Self::Overloaded => {
                "The gateway, or the API key's share of it, has no capacity for this request or its body. Retry later."
            }
            Self::NoWorker | Self::Connect | Self::Busy | Self::Transfer => {
                "No worker can be reached. Retry later."
            }
            Self::ModelNotFound => {
                "The model does not exist, or this API key cannot use it. GET /v1/models lists the available models."
            }
            Self::ContextLengthExceeded => "The prompt exceeds the model's maximum context length.",
            Self::FirstTokenTimeout => "The worker did not generate the first token in time.",
            Self::InterTokenTimeout => "The worker did not generate the next token in time.",
            Self::WorkerUnauthorized => {
                "The worker rejected the gateway's API key. The operator must check `engines.api_key_file`."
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
                "The gateway cannot enforce this API key's cache isolation or limits for this request. Use chat completions over HTTP."
            }
            Self::QueueTimeout => "The wait for a free worker is too long. Retry later.",
            Self::CommandForbidden => {
                "This API key cannot send commands to engines. Operators can permit it by setting `allow_commands` on the key."
            }
            Self::ResponseNotFound => "The response does not exist.",
            Self::SlowClient => "The client did not read the response in time.",
            Self::Resources => "The gateway is out of resources. Retry later.",
            Self::Broken => {
                "The connection to the worker broke before it responded. It may have processed the request."
            }
            Self::Silent => "The worker is not responding. It may have processed the request.",
        }
    }

    /// Builds the error response with the default message.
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

/// Builds the response for a request that the router rejected.
pub(crate) fn rejected<B: From<String>>(rejection: &Rejection) -> Response<B> {
    let fault = Fault::from(rejection);
    error(
        fault.status(),
        &rejection.to_string(),
        fault.kind(),
        fault.name(),
    )
}

/// Builds the 429 response, with `Retry-After`, for a tenant that reached one of its limits.
pub(crate) fn limit_reached<B: From<String>>(limit: LimitReached) -> Response<B> {
    let fault = Fault::KeyLimit;
    let mut response = error(
        fault.status(),
        &limit.to_string(),
        fault.kind(),
        fault.name(),
    );
    let seconds = limit.retry_after_s().min(RETRY_AFTER_S_MAX);
    response.headers_mut().insert(RETRY_AFTER, seconds.into());
    response
}

/// Builds an OpenAI-style error response. Statuses 429 and 503 get a default `Retry-After` of one second.
pub(crate) fn error<B: From<String>>(
    status: StatusCode,
    message: &str,
    kind: &str,
    code: &str,
) -> Response<B> {
    let body = json!({"error": {"message": message, "type": kind, "param": null, "code": code}});
    let mut response = json_response(status, body.to_string());
    response.extensions_mut().insert(OwnError {
        message: message.to_owned(),
        code: code.to_owned(),
    });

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

    // RFC 9110, section 15.5.2, requires a challenge.
    if status == StatusCode::UNAUTHORIZED {
        let challenge = HeaderValue::from_static("Bearer realm=\"covey\"");
        response.headers_mut().insert(WWW_AUTHENTICATE, challenge);
    }
    response
}
