//! Tunnels the datagrams of chitchat, the gossip library, through the mesh's QUIC connections.
//!
//! Chitchat can only exchange messages over a UDP socket, so it gets one on the loopback interface. Each QUIC
//! connection has a loopback *proxy* socket that stands in for the peer and relays datagrams to and from a stream.
//! Peers are identified by the [`tunnel_address`] of their authenticated replica ID, never by a UDP source address.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use async_trait::async_trait;
use chitchat::ChitchatEnvelope;
use chitchat::transport::{
    RecvOutcome, SendOutcome, Socket, Transport, UdpSocket as ChitchatSocket,
};
use covey_crdt::id::ReplicaId;
use parking_lot::Mutex;
use quinn::{Connection, RecvStream, SendStream};
use tokio::net::UdpSocket;
use tokio::sync::{Notify, watch};

use super::scan::{MESSAGE_BYTES_MAX, scan};
use crate::statistics::counters::NetCounters;
use crate::transport::framing::{FrameError, length_prefix, read_bounded};

/// A free port on the loopback interface.
const LOOPBACK: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// Returns the address by which chitchat knows a gateway: its replica ID, written as an IPv6 address. Unlike the
/// advertised address, this one is unique, is known from the start, and never changes.
pub(super) fn tunnel_address(replica_id: ReplicaId) -> SocketAddr {
    (Ipv6Addr::from_bits(replica_id.0), 0).into()
}

/// The inverse of [`tunnel_address`].
pub(super) const fn replica_id_at(address: SocketAddr) -> Option<ReplicaId> {
    match address.ip() {
        IpAddr::V6(ip) => Some(ReplicaId(ip.to_bits())),
        IpAddr::V4(_) => None,
    }
}

/// Maps between the peers' tunnel addresses and their proxy sockets.
#[derive(Debug, Default)]
struct Routes {
    proxy_of_peer: BTreeMap<SocketAddr, SocketAddr>,
    peer_of_proxy: BTreeMap<SocketAddr, SocketAddr>,
}

/// The transport that chitchat runs on.
#[derive(Clone, Debug, Default)]
pub(super) struct Tunnel {
    routes: Arc<Mutex<Routes>>,
    /// Notified for each new connection.
    pub(super) connected: Arc<Notify>,
    /// The address of chitchat's socket, which changes when chitchat restarts.
    chitchat: Arc<watch::Sender<Option<SocketAddr>>>,
}

impl Tunnel {
    /// Returns the tunnel addresses of all connected peers.
    pub(super) fn peers(&self) -> Vec<SocketAddr> {
        self.routes.lock().proxy_of_peer.keys().copied().collect()
    }

    fn add_route(&self, peer: SocketAddr, proxy: SocketAddr) -> Route {
        let mut routes = self.routes.lock();
        routes.proxy_of_peer.insert(peer, proxy);
        routes.peer_of_proxy.insert(proxy, peer);
        self.connected.notify_one();
        Route {
            tunnel: self.clone(),
            peer,
            proxy,
        }
    }
}

/// A guard that removes a route when dropped, unless a newer connection has replaced the route.
struct Route {
    tunnel: Tunnel,
    peer: SocketAddr,
    proxy: SocketAddr,
}

impl Drop for Route {
    fn drop(&mut self) {
        let mut routes = self.tunnel.routes.lock();
        routes.peer_of_proxy.remove(&self.proxy);
        if routes.proxy_of_peer.get(&self.peer) == Some(&self.proxy) {
            routes.proxy_of_peer.remove(&self.peer);
        }
    }
}

#[async_trait]
impl Transport for Tunnel {
    async fn open(&self, _: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        let socket = ChitchatSocket::open(LOOPBACK).await?;
        self.chitchat.send_replace(Some(socket.local_addr()?));
        Ok(Box::new(TunnelSocket {
            socket,
            tunnel: self.clone(),
        }))
    }
}

/// Chitchat's socket. It translates between the addresses of peers and proxies.
struct TunnelSocket {
    socket: ChitchatSocket,
    tunnel: Tunnel,
}

#[async_trait]
impl Socket for TunnelSocket {
    fn local_addr(&self) -> anyhow::Result<SocketAddr> {
        self.socket.local_addr()
    }

    /// Sends a message to the peer's proxy, or drops it if the peer is not connected.
    async fn send(
        &mut self,
        to: SocketAddr,
        envelope: ChitchatEnvelope,
    ) -> anyhow::Result<SendOutcome> {
        let proxy = self.tunnel.routes.lock().proxy_of_peer.get(&to).copied();
        let Some(proxy) = proxy else {
            return Ok(SendOutcome { num_bytes_sent: 0 });
        };

        // The proxy may have just closed. Treat that as a lost datagram, because an error would stop chitchat.
        Ok(self
            .socket
            .send(proxy, envelope)
            .await
            .unwrap_or(SendOutcome { num_bytes_sent: 0 }))
    }

    /// Receives the next message from a known proxy, and attributes it to the peer behind that proxy.
    async fn recv(&mut self) -> anyhow::Result<RecvOutcome> {
        loop {
            let outcome = self.socket.recv().await?;
            let peer = self
                .tunnel
                .routes
                .lock()
                .peer_of_proxy
                .get(&outcome.from_addr)
                .copied();
            if let Some(peer) = peer {
                return Ok(RecvOutcome {
                    from_addr: peer,
                    ..outcome
                });
            }
        }
    }
}

/// Relays messages between chitchat and a connection's membership stream until the stream or the tunnel closes.
pub(super) async fn forward(
    tunnel: &Tunnel,
    counters: &NetCounters,
    connection: &Connection,
    peer: SocketAddr,
) -> Result<(), FrameError> {
    let is_dialler = connection.side().is_client();
    let (mut send, mut recv) = if is_dialler {
        connection.open_bi().await?
    } else {
        connection.accept_bi().await?
    };
    if is_dialler {
        // The peer only sees a QUIC stream once it carries data, so start with an empty message.
        send.write_all(&0u32.to_le_bytes()).await?;
    }

    let ended = |_: std::io::Error| FrameError::ConnectionLost;
    let proxy = UdpSocket::bind(LOOPBACK).await.map_err(ended)?;
    let mut chitchat = tunnel.chitchat.subscribe();
    let address = *chitchat
        .wait_for(Option::is_some)
        .await
        .map_err(|_| FrameError::ConnectionLost)?;
    // Connecting the socket makes the kernel drop datagrams from other local processes.
    proxy
        .connect(address.ok_or(FrameError::ConnectionLost)?)
        .await
        .map_err(ended)?;

    let _route = tunnel.add_route(peer, proxy.local_addr().map_err(ended)?);
    tokio::select! {
        result = send_messages(counters, &proxy, &mut chitchat, &mut send) => result,
        result = receive_messages(counters, &proxy, &mut recv) => result,
    }
}

/// Copies chitchat's datagrams from the proxy to the peer's stream, and reconnects the proxy if chitchat restarts.
async fn send_messages(
    counters: &NetCounters,
    proxy: &UdpSocket,
    chitchat: &mut watch::Receiver<Option<SocketAddr>>,
    send: &mut SendStream,
) -> Result<(), FrameError> {
    let mut buffer = vec![0; MESSAGE_BYTES_MAX as usize];
    loop {
        tokio::select! {
            received = proxy.recv(&mut buffer) => {
                let Ok(bytes) = received else {
                    // Chitchat closed its socket, and will open a new one shortly.
                    tokio::task::yield_now().await;
                    continue;
                };

                let message = &buffer[..bytes];
                send.write_all(&length_prefix(message)).await?;
                send.write_all(message).await?;
                counters.membership_messages_out.add(1);
            }
            changed = chitchat.changed() => {
                changed.map_err(|_| FrameError::ConnectionLost)?;
                let address = *chitchat.borrow_and_update();
                if let Some(address) = address {
                    let _ = proxy.connect(address).await;
                }
            }
        }
    }
}

/// Validates the messages on the peer's stream, and passes them to chitchat through the proxy.
async fn receive_messages(
    counters: &NetCounters,
    proxy: &UdpSocket,
    recv: &mut RecvStream,
) -> Result<(), FrameError> {
    loop {
        let message = read_bounded(recv, MESSAGE_BYTES_MAX).await?;
        if message.is_empty() {
            continue;
        }
        if scan(&message).is_err() {
            counters.membership_refused.add(1);
            continue;
        }

        counters.membership_messages_in.add(1);
        // The datagram is lost if the socket buffer is full or chitchat is restarting. Gossip tolerates this.
        let _ = proxy.send(&message).await;
    }
}
