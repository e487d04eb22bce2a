//! [`Reply`] is the raw result of a probe's HTTP request, and [`ReadError`] classifies its failures.

use http::{HeaderMap, StatusCode};

/// The largest response body that a driver should read, in bytes.
pub const BODY_BYTES_MAX: usize = 16 << 20;

/// How a probe's HTTP request ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// The engine, or a proxy in front of it, responded.
    Response {
        /// The HTTP status code.
        status: u16,
        /// The response headers.
        headers: HeaderMap,
        /// May be left empty unless [`ProbeRequest::needs_body`](super::ProbeRequest::needs_body).
        body: Vec<u8>,
    },
    /// The body exceeds [`BODY_BYTES_MAX`].
    TooLarge,
    /// The connection could not be established, or it broke.
    ConnectionFailed,
    /// No complete response arrived within the request's timeout.
    TimedOut,
    /// The gateway ran out of resources, such as file descriptors. This says nothing about the engine.
    NotSent,
}

impl Reply {
    /// Creates a response without headers.
    pub fn new(status: u16, body: impl Into<Vec<u8>>) -> Self {
        Self::Response {
            status,
            headers: HeaderMap::new(),
            body: body.into(),
        }
    }

    pub(super) const fn status(&self) -> Option<u16> {
        match self {
            Self::Response { status, .. } => Some(*status),
            Self::TooLarge | Self::ConnectionFailed | Self::TimedOut | Self::NotSent => None,
        }
    }

    /// Parses a successful response. `parse` returns `None` if the content has the wrong format.
    pub(super) fn read<T>(
        self,
        parse: impl FnOnce(&HeaderMap, &[u8]) -> Option<T>,
    ) -> Result<T, ReadError> {
        match self {
            Self::Response {
                status: 200..300,
                headers,
                body,
            } => parse(&headers, &body).ok_or(ReadError::Malformed),
            Self::Response { status, .. } => {
                Err(StatusCode::from_u16(status).map_or(ReadError::Malformed, ReadError::Status))
            }
            Self::TooLarge => Err(ReadError::TooLarge),
            Self::ConnectionFailed | Self::TimedOut | Self::NotSent => Err(ReadError::NoResponse),
        }
    }
}

/// Why a probe yielded no information. The error never includes the response body, which could contain API keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum ReadError {
    #[error("status {0}")]
    Status(StatusCode),
    #[error("the response exceeds {BODY_BYTES_MAX} bytes")]
    TooLarge,
    /// The body has the wrong format. It may be a proxy's login page.
    #[error("unexpected content")]
    Malformed,
    /// The engine offers nothing that Covey can use. This is normal, unless other gateways get more.
    #[error("no information about the engine")]
    Empty,
    #[error("no response")]
    NoResponse,
}

impl ReadError {
    /// Returns whether a retry can succeed without anyone changing a configuration.
    pub(super) const fn is_transient(self) -> bool {
        match self {
            Self::Status(status) => {
                matches!(status.as_u16(), 408 | 429 | 500..) && !self.is_not_found()
            }
            Self::NoResponse => true,
            Self::TooLarge | Self::Malformed | Self::Empty => false,
        }
    }

    /// Returns whether the status says that the endpoint does not exist. Some servers use "Not Implemented" for that.
    pub(super) const fn is_not_found(self) -> bool {
        matches!(self, Self::Status(status) if matches!(status.as_u16(), 404 | 405 | 501))
    }
}
