//! Creates the QUIC endpoint, with its timeouts and flow control settings.
//!
//! Windows, streams, buffers and concurrent handshakes all have explicit limits (I9: memory is bounded).

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use covey_crdt::id::GatewayName;
use quinn::congestion::CubicConfig;
use quinn::{AsyncUdpSocket, Endpoint, EndpointConfig, ServerConfig, TransportConfig, VarInt};
use quinn_proto::HashedConnectionIdGenerator;

use crate::authentication::key_derivation::derive;
use crate::authentication::tls::Tls;
use crate::platform::{Platform, random};

/// Timeout for the TLS handshake, and separately for the exchange of hellos that follows it.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
/// The limit on concurrent incoming handshakes. Further attempts are ignored, and those peers retry.
pub(crate) const HANDSHAKES_MAX: usize = 64;
/// Above this many concurrent handshakes, clients must pass QUIC address validation first.
pub(crate) const HANDSHAKES_UNVALIDATED_MAX: usize = 16;

/// The idle timeout is short because replicas must agree within two seconds after a partition heals. QUIC probes a
/// silent path with exponential backoff, so an outage of length T can stall a connection for 2T. Redialling is faster.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);
const KEEP_ALIVE: Duration = Duration::from_secs(1);
const INITIAL_RTT: Duration = Duration::from_millis(10);
/// One stream per traffic class, one for proofs and one for questions. A spare lets us see and reject a duplicate.
const UNI_STREAMS: u32 = 6;
/// The membership stream.
const BI_STREAMS: u32 = 1;
const STREAM_WINDOW_BYTES: u32 = 1 << 20;
const RECEIVE_WINDOW_BYTES: u32 = 3 << 20;
/// The limit on unacknowledged bytes per connection. quinn ignores priorities when it hands out this window, so it is
/// larger than what pushes and bulk data can fill together. Heartbeats then never have to wait for it.
const SEND_WINDOW_BYTES: u64 = RECEIVE_WINDOW_BYTES as u64;
const _: () = assert!(RECEIVE_WINDOW_BYTES > 2 * STREAM_WINDOW_BYTES);
/// The initial congestion window, sized for one second of a busy gateway's updates. While the window is full, quinn
/// sends only probes with exponential backoff, and no acknowledgements. If both sides filled their windows during a
/// brief outage, they could stay silent for twice its length.
const INITIAL_WINDOW_BYTES: u64 = 256 << 10;
const INCOMING_MAX: usize = 256;
const INCOMING_BUFFER_BYTES: u64 = 64 << 10;
const INCOMING_BUFFERS_BYTES: u64 = 4 << 20;

/// Creates a QUIC endpoint. Must be called on the mesh thread's runtime.
///
/// The keys for connection IDs and reset tokens are derived from the secret and the gateway's name, so they survive a
/// restart. A restarted gateway can therefore send a valid stateless reset for its old connections, and peers notice
/// immediately instead of after [`IDLE_TIMEOUT`].
pub(crate) fn endpoint(
    socket: Arc<dyn AsyncUdpSocket>,
    platform: &dyn Platform,
    secret: &[u8],
    name: &GatewayName,
    tls: &Tls,
) -> io::Result<Endpoint> {
    let name = name.as_str().as_bytes();
    let reset_key = derive(secret, b"covey/reset/v1", &[name]);
    let reset_key = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, &reset_key);
    let id_key = derive(secret, b"covey/connection-id/v1", &[name]);
    let id_key = u64::from_le_bytes(
        id_key[..8]
            .try_into()
            .expect("the slice should be 8 bytes long"),
    );

    let mut config = EndpointConfig::new(Arc::new(reset_key));
    config.cid_generator(move || Box::new(HashedConnectionIdGenerator::from_key(id_key)));
    config.rng_seed(Some(random(platform)));

    let server = Some(server_config(tls));
    Endpoint::new_with_abstract_socket(config, server, socket, platform.quic())
}

/// Returns the settings for incoming connections.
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

/// Returns the settings for outgoing connections.
pub(crate) fn client_config(tls: &Tls) -> quinn::ClientConfig {
    let mut client =
        quinn::ClientConfig::new(Arc::clone(&tls.client) as Arc<dyn quinn::crypto::ClientConfig>);
    client.transport_config(Arc::new(transport_config()));
    client
}

/// Returns the timeouts and flow control limits that apply to every connection.
fn transport_config() -> TransportConfig {
    let mut congestion = CubicConfig::default();
    congestion.initial_window(INITIAL_WINDOW_BYTES);

    let mut config = TransportConfig::default();
    config
        .max_idle_timeout(Some(
            IDLE_TIMEOUT
                .try_into()
                .expect("the idle timeout should be within QUIC's range"),
        ))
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

/// Converts a destination for a socket bound to `from`. An IPv6 socket needs IPv4-mapped addresses for IPv4 hosts.
pub(crate) fn reachable(address: SocketAddr, from: SocketAddr) -> SocketAddr {
    match (address.ip(), from.ip()) {
        (IpAddr::V4(v4), IpAddr::V6(_)) => {
            SocketAddr::new(v4.to_ipv6_mapped().into(), address.port())
        }
        _ => address,
    }
}

/// Converts an IPv4-mapped IPv6 address back to IPv4, so that addresses can be compared.
pub(crate) fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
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
}
