//! Reasons for which the gateway itself fails a request, as one closed list. Each has a response in the form of OpenAI's
//! errors, a counter and a log line.
//!
//! Not here: error responses of engines. The gateway forwards them. Messages contain no addresses, because clients read them.

use axum::http::header::{CONTENT_TYPE, RETRY_AFTER};
use axum::http::{HeaderValue, Response, StatusCode};
use serde_json::json;

/// Reason for a failed request. The names are metric labels.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Fault {
    /// The request body stopped arriving. Fault: the client.
    BodyIncomplete,
    /// The request has no valid API key.
    InvalidKey,
    /// The API key has reached one of its limits.
    KeyLimit,
    /// The gateway has too many requests in flight.
    Overloaded,
    /// No worker could be reached. Nothing was sent, so the client can retry.
    NoWorker,
    /// The gateway has no free file descriptors, ports or memory. No worker is at fault.
    Resources,
    /// The connection to a worker could not be opened. Nothing was sent, and the request was sent to another worker.
    Connect,
    /// A worker answered 429 or 503, and the request was sent to another worker.
    Busy,
    /// The connection to the worker broke after the request was sent.
    Broken,
    /// The worker sent nothing and answered no probe for too long.
    Silent,
    /// A decode worker did not receive the KV blocks of a prefill worker, and the request was sent again.
    Transfer,
}

impl Fault {
    /// Number of faults.
    pub const COUNT: usize = 11;

    /// Every fault, in the order of the discriminants.
    pub const ALL: [Self; Self::COUNT] = [
        Self::BodyIncomplete,
        Self::InvalidKey,
        Self::KeyLimit,
        Self::Overloaded,
        Self::NoWorker,
        Self::Resources,
        Self::Connect,
        Self::Busy,
        Self::Broken,
        Self::Silent,
        Self::Transfer,
    ];

    /// Returns the metric label.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::BodyIncomplete => "body_incomplete",
            Self::InvalidKey => "invalid_api_key",
            Self::KeyLimit => "key_limit",
            Self::Overloaded => "overloaded",
            Self::NoWorker => "no_worker",
            Self::Resources => "resources",
            Self::Connect => "connect",
            Self::Busy => "busy",
            Self::Broken => "broken",
            Self::Silent => "silent",
            Self::Transfer => "transfer",
        }
    }

    /// Returns the status for a client that has not received anything.
    #[must_use]
    pub const fn status(self) -> StatusCode {
        match self {
            Self::BodyIncomplete => StatusCode::REQUEST_TIMEOUT,
            Self::InvalidKey => StatusCode::UNAUTHORIZED,
            Self::KeyLimit | Self::Overloaded => StatusCode::TOO_MANY_REQUESTS,
            Self::NoWorker | Self::Resources | Self::Connect | Self::Busy | Self::Transfer => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            Self::Broken => StatusCode::BAD_GATEWAY,
            Self::Silent => StatusCode::GATEWAY_TIMEOUT,
        }
    }

    const fn kind(self) -> &'static str {
        match self {
            Self::BodyIncomplete | Self::InvalidKey => "invalid_request_error",
            Self::KeyLimit | Self::Overloaded => "rate_limit_error",
            Self::NoWorker | Self::Resources | Self::Connect | Self::Busy | Self::Transfer => {
                "service_unavailable"
            }
            Self::Broken | Self::Silent => "upstream_error",
        }
    }

    const fn message(self) -> &'static str {
        match self {
            Self::BodyIncomplete => "The request body did not arrive completely.",
            Self::InvalidKey => "The API key is missing or invalid.",
            Self::KeyLimit => "The API key has reached its limit of requests. Retry later.",
            Self::Overloaded => "The gateway has too many requests in flight. Retry later.",
            Self::NoWorker | Self::Connect | Self::Busy | Self::Transfer => {
                "No worker can be reached. Retry later."
            }
            Self::Resources => "The gateway is out of resources. Retry later.",
            Self::Broken => {
                "The connection to the worker broke before it answered. It may have processed the request."
            }
            Self::Silent => "The worker does not respond. It may have processed the request.",
        }
    }

    /// Returns the body of the response.
    pub(crate) fn body(self) -> String {
        body(self.message(), self.kind(), self.name())
    }

    /// Returns whether the client can send the request again.
    pub(crate) const fn is_temporary(self) -> bool {
        matches!(
            self.status(),
            StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE
        )
    }

    /// Returns the response to a client that has not received anything.
    pub(crate) fn response<B: From<String>>(self) -> Response<B> {
        let mut response = error(self.status(), self.message(), self.kind(), self.name());
        if self.is_temporary() {
            response
                .headers_mut()
                .insert(RETRY_AFTER, HeaderValue::from_static("1"));
        }
        response
    }
}

fn body(message: &str, kind: &str, code: &str) -> String {
    json!({"error": {"message": message, "type": kind, "param": null, "code": code}}).to_string()
}

/// Returns an error in the form of OpenAI's API.
pub(crate) fn error<B: From<String>>(
    status: StatusCode,
    message: &str,
    kind: &str,
    code: &str,
) -> Response<B> {
    let mut response = text(status, body(message, kind, code));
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_fault_is_at_its_index_and_has_its_own_name() {
        for (at, fault) in Fault::ALL.into_iter().enumerate() {
            assert_eq!(fault as usize, at);
            assert!(
                Fault::ALL[..at]
                    .iter()
                    .all(|other| other.name() != fault.name())
            );
        }
    }
}
