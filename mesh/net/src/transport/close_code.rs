//! Why a connection closed: the codes that gateways send each other, and the classification of QUIC errors.

use quinn::{ConnectionError, VarInt};

use crate::statistics::link_failure::LinkFailure;

/// Reason for closing a connection. The numbers are part of the wire format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CloseCode {
    /// The gateway is shutting down.
    Leaving = 1,
    /// Another connection with the same peer is kept.
    Duplicate = 2,
    /// Both ends are the same gateway.
    OwnAddress = 3,
    /// The hash keys or wire versions are incompatible.
    Mismatch = 4,
    /// The peer violated the framing, handshake or stream rules.
    Protocol = 5,
    /// The node refused the peer. A frame contains the reason.
    Refused = 6,
    /// The gateway continues with a new replica ID.
    Restarting = 7,
    /// A send queue was full.
    Overloaded = 8,
    /// Another running process uses the peer's replica ID, so the peer must take a new one (P12).
    ReplicaIdTaken = 9,
    /// The peer's secret is no longer accepted.
    Revoked = 10,
    /// The dialler was looking for another gateway, which used to have this address.
    AddressReused = 11,
    /// The peer's hello did not arrive in time.
    TimedOut = 12,
}

impl CloseCode {
    pub(crate) fn code(self) -> VarInt {
        VarInt::from_u32(self as u32)
    }
}

/// Classifies a QUIC error for metrics, logs and retry decisions.
pub(crate) fn classify_error(error: &ConnectionError) -> LinkFailure {
    match error {
        ConnectionError::TransportError(error) => tls_failure(error.code.into()),
        ConnectionError::ConnectionClosed(close) => tls_failure(close.error_code.into()),
        ConnectionError::ApplicationClosed(close) => application_failure(close.error_code),
        ConnectionError::TimedOut => LinkFailure::TimedOut,
        ConnectionError::VersionMismatch => LinkFailure::Mismatch,
        ConnectionError::Reset
        | ConnectionError::LocallyClosed
        | ConnectionError::CidsExhausted => LinkFailure::Closed,
    }
}

/// Classifies the [`CloseCode`] that a peer sent. Orderly closes and unknown codes count as [`LinkFailure::Closed`].
fn application_failure(code: VarInt) -> LinkFailure {
    let failures = [
        (CloseCode::Duplicate, LinkFailure::Duplicate),
        (CloseCode::OwnAddress, LinkFailure::OwnAddress),
        (CloseCode::Mismatch, LinkFailure::Mismatch),
        (CloseCode::Protocol, LinkFailure::Protocol),
        (CloseCode::Overloaded, LinkFailure::Overloaded),
        (CloseCode::ReplicaIdTaken, LinkFailure::ReplicaIdTaken),
        (CloseCode::AddressReused, LinkFailure::AddressReused),
        (CloseCode::Revoked, LinkFailure::Secret),
        (CloseCode::TimedOut, LinkFailure::TimedOut),
    ];

    failures
        .into_iter()
        .find(|(close, _)| close.code() == code)
        .map_or(LinkFailure::Closed, |(_, failure)| failure)
}

/// Classifies a QUIC transport error code. TLS alerts are encoded as 0x100 plus the alert number.
fn tls_failure(code: u64) -> LinkFailure {
    match code {
        // Bad, unsupported, revoked, unknown or missing certificate; unknown authority; bad signature.
        0x12a | 0x12b | 0x12c | 0x12e | 0x130 | 0x133 | 0x174 => LinkFailure::Secret,
        // No common application protocol: not a covey gateway.
        0x178 => LinkFailure::Mismatch,
        // NO_ERROR, INTERNAL_ERROR or CONNECTION_REFUSED.
        0x00..=0x02 => LinkFailure::Closed,
        // INVALID_TOKEN: an address validation has expired, or was issued before the peer restarted.
        0x0b => LinkFailure::Closed,
        // APPLICATION_ERROR replaces every close code until the handshake is complete (RFC 9000, section 10.2.3). For
        // example, a dialler that gives up sends it.
        0x0c => LinkFailure::Closed,
        // NO_VIABLE_PATH.
        0x10 => LinkFailure::TimedOut,
        _ => LinkFailure::Protocol,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tls_alerts_map_to_distinct_reasons() {
        assert_eq!(tls_failure(0x133), LinkFailure::Secret);
        assert_eq!(tls_failure(0x130), LinkFailure::Secret);
        assert_eq!(tls_failure(0x178), LinkFailure::Mismatch);
        assert_eq!(tls_failure(0x0a), LinkFailure::Protocol);
    }
}
