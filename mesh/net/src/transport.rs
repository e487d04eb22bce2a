//! QUIC endpoints: the limits of a connection and the meaning of close codes.
//!
//! Upholds I9: windows, streams, buffers and handshakes are bounded.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use covey_crdt::id::GatewayName;
use quinn::congestion::CubicConfig;
use quinn::{
    AsyncUdpSocket, ConnectionError, Endpoint, EndpointConfig, ServerConfig, TransportConfig,
    VarInt,
};
use quinn_proto::HashedConnectionIdGenerator;

use crate::metrics::LinkFailure;
use crate::platform::{Platform, random};
use crate::secret::derive;
use crate::tls::Tls;

/// Limit for the handshake and for the exchange of hellos.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
/// Incoming handshakes in progress. Further ones are ignored; the peers retry.
pub(crate) const HANDSHAKES_MAX: usize = 64;
/// Above this number, a client must first prove that it receives packets at its address.
pub(crate) const HANDSHAKES_UNPROVEN_MAX: usize = 16;

/// A connection without traffic is closed after this time. On a silent path, QUIC sends probes at doubling intervals. A
/// path that recovers after a time T is therefore detected at 2 T, or by a new dial after this timeout. Replicas must
/// agree within two seconds after a partition.
const IDLE: Duration = Duration::from_secs(3);
const KEEP_ALIVE: Duration = Duration::from_secs(1);
const INITIAL_RTT: Duration = Duration::from_millis(10);
/// One stream per class, one for proofs of secrets, one for questions, and one more, so that a second stream of a class is received and
/// rejected.
const UNI_STREAMS: u32 = 6;
/// The membership stream.
const BI_STREAMS: u32 = 1;
const STREAM_WINDOW_BYTES: u32 = 1 << 20;
const RECEIVE_WINDOW_BYTES: u32 = 3 << 20;
/// Unacknowledged bytes of a connection. The limit is small, so that frames wait in the send queues, which have
/// priorities.
const SEND_WINDOW_BYTES: u64 = 1 << 20;
/// Initial congestion window: one second of pushes of a busy gateway. While the window is full, quinn sends neither
/// data nor acknowledgements, only probes at doubling intervals. Two gateways that push to each other during a short
/// interruption would then both remain silent for the same time again.
const INITIAL_WINDOW_BYTES: u64 = 256 << 10;
const INCOMING_MAX: usize = 256;
const INCOMING_BUFFER_BYTES: u64 = 64 << 10;
const INCOMING_BUFFERS_BYTES: u64 = 4 << 20;

/// Reason for closing a connection. The numbers are part of the wire format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CloseCode {
    /// The gateway shuts down.
    Leaving = 1,
    /// Another connection with the same peer is kept.
    Duplicate = 2,
    /// Both ends are the same gateway.
    OwnAddress = 3,
    /// Hash key or wire version differ.
    Mismatch = 4,
    /// The peer broke the rules for framing, hello or streams.
    Protocol = 5,
    /// The node refused the peer. A frame contains the reason.
    Refused = 6,
    /// The gateway continues with a new replica ID.
    Restarting = 7,
    /// A send queue was full.
    Overloaded = 8,
    /// Another running process uses the peer's replica ID (P16).
    ReplicaIdTaken = 9,
    /// The peer has shown no secret that is still accepted.
    Revoked = 10,
}

impl CloseCode {
    pub(crate) fn code(self) -> VarInt {
        VarInt::from_u32(self as u32)
    }
}

/// Creates an endpoint. Must be called on the mesh runtime.
///
/// Connection ids and reset tokens are derived from the secret and the gateway's name. Packets for an earlier replica
/// ID are therefore answered with a valid reset, and the peer detects the restart immediately instead of after
/// [`IDLE`].
pub(crate) fn endpoint(
    socket: Arc<dyn AsyncUdpSocket>,
    platform: &dyn Platform,
    secret: &[u8],
    name: &GatewayName,
    tls: &Tls,
) -> io::Result<Endpoint> {
    let key = derive(secret, b"covey/reset/v1", &[name.as_str().as_bytes()]);
    let mut config = EndpointConfig::new(Arc::new(ring::hmac::Key::new(
        ring::hmac::HMAC_SHA256,
        &key,
    )));
    let ids = derive(
        secret,
        b"covey/connection-id/v1",
        &[name.as_str().as_bytes()],
    );
    let ids = u64::from_le_bytes(ids[..8].try_into().expect("8 of 32 bytes"));
    config.cid_generator(move || Box::new(HashedConnectionIdGenerator::from_key(ids)));
    config.rng_seed(Some(random(platform)));
    let server = Some(server_config(tls));
    Endpoint::new_with_abstract_socket(config, server, socket, platform.quic())
}

/// Returns the settings of incoming connections.
pub(crate) fn server_config(tls: &Tls) -> ServerConfig {
    let mut server =
        ServerConfig::with_crypto(Arc::clone(&tls.server) as Arc<dyn quinn::crypto::ServerConfig>);
    server
        .transport_config(Arc::new(transport_config()))
        .migration(false)
        .max_incoming(INCOMING_MAX)
        .incoming_buffer_size(INCOMING_BUFFER_BYTES)
        .incoming_buffer_size_total(INCOMING_BUFFERS_BYTES);
    server
}

/// Returns the settings of outgoing connections.
pub(crate) fn client_config(tls: &Tls) -> quinn::ClientConfig {
    let mut client =
        quinn::ClientConfig::new(Arc::clone(&tls.client) as Arc<dyn quinn::crypto::ClientConfig>);
    client.transport_config(Arc::new(transport_config()));
    client
}

fn transport_config() -> TransportConfig {
    let mut congestion = CubicConfig::default();
    congestion.initial_window(INITIAL_WINDOW_BYTES);
    let mut config = TransportConfig::default();
    config
        .max_idle_timeout(Some(IDLE.try_into().expect("seconds fit")))
        .keep_alive_interval(Some(KEEP_ALIVE))
        .initial_rtt(INITIAL_RTT)
        .congestion_controller_factory(Arc::new(congestion))
        .max_concurrent_uni_streams(VarInt::from_u32(UNI_STREAMS))
        .max_concurrent_bidi_streams(VarInt::from_u32(BI_STREAMS))
        .stream_receive_window(VarInt::from_u32(STREAM_WINDOW_BYTES))
        .receive_window(VarInt::from_u32(RECEIVE_WINDOW_BYTES))
        .send_window(SEND_WINDOW_BYTES)
        .datagram_receive_buffer_size(None);
    config
}

/// Converts an address for the socket: an IPv6 socket sends to IPv4 hosts through mapped addresses.
pub(crate) fn reachable(address: SocketAddr, from: SocketAddr) -> SocketAddr {
    match (address.ip(), from.ip()) {
        (IpAddr::V4(v4), IpAddr::V6(_)) => {
            SocketAddr::new(v4.to_ipv6_mapped().into(), address.port())
        }
        _ => address,
    }
}

/// Returns the usual form of an address, without IPv4 mapping.
pub(crate) fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

/// Returns the reason for the end of a connection.
pub(crate) fn failure(error: &ConnectionError) -> LinkFailure {
    match error {
        ConnectionError::TransportError(error) => tls_failure(error.code.into()),
        ConnectionError::ConnectionClosed(close) => tls_failure(close.error_code.into()),
        ConnectionError::ApplicationClosed(close) => match close.error_code.into_inner() {
            2 => LinkFailure::Duplicate,
            3 => LinkFailure::OwnAddress,
            4 => LinkFailure::Mismatch,
            5 => LinkFailure::Protocol,
            8 => LinkFailure::Overloaded,
            9 => LinkFailure::ReplicaIdTaken,
            10 => LinkFailure::Secret,
            _ => LinkFailure::Closed,
        },
        ConnectionError::TimedOut => LinkFailure::TimedOut,
        ConnectionError::VersionMismatch => LinkFailure::Mismatch,
        ConnectionError::Reset
        | ConnectionError::LocallyClosed
        | ConnectionError::CidsExhausted => LinkFailure::Closed,
    }
}

/// QUIC encodes a TLS alert as 0x100 + its number.
fn tls_failure(code: u64) -> LinkFailure {
    match code {
        // Bad, unsupported, revoked, unknown or missing certificate; unknown authority; bad signature.
        0x12a | 0x12b | 0x12c | 0x12e | 0x130 | 0x133 | 0x174 => LinkFailure::Secret,
        // Expired or not valid yet.
        0x12d => LinkFailure::Clock,
        // No common application protocol: not a covey gateway.
        0x178 => LinkFailure::Mismatch,
        0x00..=0x01 => LinkFailure::Closed,
        // Connection refused.
        0x02 => LinkFailure::Closed,
        _ => LinkFailure::Protocol,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dual_stack_socket_reaches_both_families() {
        let v4: SocketAddr = "10.0.0.1:5".parse().expect("an address");
        let v6: SocketAddr = "[::]:7".parse().expect("an address");
        assert_eq!(reachable(v4, v6).to_string(), "[::ffff:10.0.0.1]:5");
        assert_eq!(canonical(reachable(v4, v6)), v4);
        assert_eq!(reachable(v4, v4), v4);
        assert_eq!(reachable(v6, v4), v6);
    }

    #[test]
    fn tls_alerts_map_to_distinct_reasons() {
        assert_eq!(tls_failure(0x133), LinkFailure::Secret);
        assert_eq!(tls_failure(0x130), LinkFailure::Secret);
        assert_eq!(tls_failure(0x12d), LinkFailure::Clock);
        assert_eq!(tls_failure(0x178), LinkFailure::Mismatch);
        assert_eq!(tls_failure(0x0a), LinkFailure::Protocol);
    }
}
