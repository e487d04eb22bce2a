//! Binds the UDP port that carries all mesh traffic.

use std::fmt;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Arc;

use quinn::{AsyncUdpSocket, Runtime, TokioRuntime};
use socket2::{Domain, Protocol, Socket, Type};
use tracing::info;

/// Size of the send and receive buffers.
const BUFFER_BYTES: usize = 4 << 20;

/// A bound UDP port. Each QUIC endpoint opens its own handle to it, so the port stays bound across network restarts.
pub(crate) trait Port: fmt::Debug + Send + Sync {
    /// Returns the bound address.
    fn address(&self) -> io::Result<SocketAddr>;
    /// Opens another socket on the port. Must be called on the mesh runtime.
    fn open(&self) -> io::Result<Arc<dyn AsyncUdpSocket>>;
}

impl Port for UdpSocket {
    fn address(&self) -> io::Result<SocketAddr> {
        self.local_addr()
    }

    fn open(&self) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        TokioRuntime.wrap_udp_socket(self.try_clone()?)
    }
}

/// Binds a non-blocking UDP socket with large buffers. The IPv6 wildcard address also accepts IPv4 traffic, even on a
/// host without IPv6.
pub(crate) fn bind(listen: SocketAddr) -> io::Result<UdpSocket> {
    let socket = Socket::new(
        Domain::for_address(listen),
        Type::DGRAM,
        Some(Protocol::UDP),
    );
    if socket.is_err() && listen.ip() == Ipv6Addr::UNSPECIFIED {
        return bind((Ipv4Addr::UNSPECIFIED, listen.port()).into());
    }

    let socket = socket?;
    if listen.is_ipv6() {
        socket.set_only_v6(!listen.ip().is_unspecified())?;
    }
    socket.set_recv_buffer_size(BUFFER_BYTES)?;
    socket.set_send_buffer_size(BUFFER_BYTES)?;
    socket.set_nonblocking(true)?;
    socket.bind(&listen.into())?;

    // The kernel silently caps the requested buffer size.
    let actual = socket.recv_buffer_size()?;
    if actual < BUFFER_BYTES {
        info!(
            bytes = actual,
            wanted = BUFFER_BYTES,
            "the UDP receive buffer is small; raise net.core.rmem_max"
        );
    }
    Ok(socket.into())
}
