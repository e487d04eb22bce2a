//! [`Reply`] is the raw result of a probe's HTTP request.

use http::{HeaderMap, StatusCode};

use crate::workers::probing::ReadError;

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
    /// The body exceeds [`BODY_BYTES_MAX`](super::BODY_BYTES_MAX).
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
