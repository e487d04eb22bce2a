//! [`ReadError`] classifies the failures of a probe.

use http::StatusCode;

/// The largest response body that a driver should read, in bytes.
pub const BODY_BYTES_MAX: usize = 16 << 20;

/// Why a probe yielded no information. The error never includes the response body, which could contain API keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ReadError {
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
    pub(crate) const fn is_transient(self) -> bool {
        match self {
            Self::Status(status) => {
                matches!(status.as_u16(), 408 | 429 | 500..) && !self.is_not_found()
            }
            Self::NoResponse => true,
            Self::TooLarge | Self::Malformed | Self::Empty => false,
        }
    }

    /// Returns whether the status says that the endpoint does not exist. Some servers use "Not Implemented" for that.
    pub(crate) const fn is_not_found(self) -> bool {
        matches!(self, Self::Status(status) if matches!(status.as_u16(), 404 | 405 | 501))
    }
}
