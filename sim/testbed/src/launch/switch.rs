//! A user-space UDP switch that relays all mesh traffic between gateways. It counts their bytes, and can cut their
//! links or add delay and packet loss.
//!
//! Each gateway is assigned a switch port, which it advertises as its address. A datagram that arrives at a gateway's
//! port is forwarded to that gateway from the sender's port. Gateways therefore see only switch ports, and replies also
//! pass through the switch. Datagrams from unknown senders are dropped.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use covey_simulator::kernel::Random;
use parking_lot::Mutex;
use tokio::net::UdpSocket;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

const DATAGRAM_BYTES_MAX: usize = 65_535;
/// The IPv4 and UDP headers of a datagram.
const HEADER_BYTES: u64 = 20 + 8;
/// The backoff after a receive error, which prevents a busy loop if the error persists.
const ERROR_BACKOFF: Duration = Duration::from_millis(1);

/// A running switch.
#[derive(Debug)]
pub struct Switch {
    ports: Arc<Ports>,
    _forwarding: JoinSet<()>,
}

/// The delay and packet loss on every link. The default has neither.
#[derive(Clone, Copy, Debug, Default)]
pub struct Impairment {
    /// The one-way delay. Timers add about a millisecond to any delay above zero.
    pub delay: Duration,
    /// The probability that a datagram is dropped.
    pub loss: f64,
}

/// A datagram that is waiting for its delay to pass.
struct Delayed {
    due: Instant,
    from: usize,
    bytes: Vec<u8>,
}

#[derive(Debug)]
struct Ports {
    /// Each gateway's real address.
    gateways: Vec<SocketAddr>,
    /// Each gateway's switch port.
    sockets: Vec<UdpSocket>,
    /// The links that are cut, as the indexes of sender and receiver.
    cuts: Mutex<BTreeSet<[usize; 2]>>,
    impairment: Mutex<Impairment>,
    sent_bytes: AtomicU64,
}

impl Switch {
    /// Starts a switch for the gateways at these addresses. Also returns the address that each gateway must advertise.
    pub async fn start(gateways: Vec<SocketAddr>) -> io::Result<(Self, Vec<SocketAddr>)> {
        let mut advertised = Vec::new();
        let mut sockets = Vec::new();
        for _ in &gateways {
            let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await?;
            advertised.push(socket.local_addr()?);
            sockets.push(socket);
        }

        let ports = Arc::new(Ports {
            gateways,
            sockets,
            cuts: Mutex::default(),
            impairment: Mutex::default(),
            sent_bytes: AtomicU64::new(0),
        });
        let forwarding = (0..ports.gateways.len())
            .map(|to| Arc::clone(&ports).forward(to))
            .collect();

        let switch = Self {
            ports,
            _forwarding: forwarding,
        };
        Ok((switch, advertised))
    }

    /// Starts dropping all datagrams to and from a gateway.
    pub fn isolate(&self, gateway: usize) {
        for peer in 0..self.ports.gateways.len() {
            self.cut_link(gateway, peer);
        }
    }

    /// Starts dropping the datagrams between two gateways, in both directions.
    pub fn cut_link(&self, first: usize, second: usize) {
        self.ports
            .cuts
            .lock()
            .extend([[first, second], [second, first]]);
    }

    /// Sets the delay and the packet loss on all links.
    pub fn impair(&self, impairment: Impairment) {
        *self.ports.impairment.lock() = impairment;
    }

    /// Returns the bytes that all gateways have sent, including IP and UDP headers and dropped datagrams.
    #[must_use]
    pub fn sent_bytes(&self) -> u64 {
        self.ports.sent_bytes.load(Ordering::Relaxed)
    }

    /// Restores the links that were cut. Their delay and packet loss remain.
    pub fn heal(&self) {
        self.ports.cuts.lock().clear();
    }
}

impl Ports {
    /// Forwards datagrams addressed to the gateway with index `to`, unless they are lost or their link is cut.
    async fn forward(self: Arc<Self>, to: usize) {
        let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
        let mut losses = Random::new(to as u64, "losses");
        let mut queue = VecDeque::<Delayed>::new();

        loop {
            while let Some(datagram) = queue.pop_front_if(|datagram| datagram.due <= Instant::now())
            {
                // Treat a send error as ordinary packet loss.
                let _ = self.sockets[datagram.from]
                    .send_to(&datagram.bytes, self.gateways[to])
                    .await;
            }

            let next_due = queue
                .front()
                .map_or_else(Instant::now, |datagram| datagram.due);
            let received = tokio::select! {
                received = self.sockets[to].recv_from(&mut buffer) => received,
                () = sleep_until(next_due), if !queue.is_empty() => continue,
            };
            let Ok((length, sender)) = received else {
                sleep(ERROR_BACKOFF).await;
                continue;
            };
            let Some(from) = self.gateways.iter().position(|gateway| *gateway == sender) else {
                continue;
            };

            let impairment = *self.impairment.lock();
            let is_cut = self.cuts.lock().contains(&[from, to]);
            self.sent_bytes
                .fetch_add(HEADER_BYTES + length as u64, Ordering::Relaxed);
            if !is_cut && !losses.chance(impairment.loss) {
                queue.push_back(Delayed {
                    due: Instant::now() + impairment.delay,
                    from,
                    bytes: buffer[..length].to_vec(),
                });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    async fn received(socket: &UdpSocket) -> (Vec<u8>, SocketAddr) {
        let mut buffer = [0; 64];
        let received = timeout(Duration::from_secs(60), socket.recv_from(&mut buffer)).await;
        let (bytes, from) = received.expect("in time").expect("received");
        (buffer[..bytes].to_vec(), from)
    }

    #[tokio::test]
    async fn an_impaired_link_drops_or_delays_datagrams_and_counts_them_all() {
        let sender = UdpSocket::bind("127.0.0.1:0").await.expect("a free port");
        let receiver = UdpSocket::bind("127.0.0.1:0").await.expect("a free port");
        let addresses = [&sender, &receiver]
            .into_iter()
            .flat_map(UdpSocket::local_addr);
        let (switch, ports) = Switch::start(addresses.collect())
            .await
            .expect("free ports");
        let delay = Duration::from_millis(40);

        switch.impair(Impairment { delay, loss: 1.0 });
        sender.send_to(b"lost", ports[1]).await.expect("sent");
        crate::until("the datagram is counted", async || switch.sent_bytes() > 0)
            .await
            .expect("in time");

        switch.impair(Impairment { delay, loss: 0.0 });
        let sent = Instant::now();
        sender.send_to(b"late", ports[1]).await.expect("sent");
        assert_eq!(received(&receiver).await.0, b"late");
        assert!(sent.elapsed() >= delay);
        assert_eq!(switch.sent_bytes(), 2 * (HEADER_BYTES + 4));
    }

    #[tokio::test]
    async fn datagrams_arrive_from_the_sender_s_port_and_a_cut_drops_them_in_both_directions() {
        let mut gateways = Vec::new();
        for _ in 0..3 {
            gateways.push(UdpSocket::bind("127.0.0.1:0").await.expect("a free port"));
        }
        let addresses = gateways.iter().flat_map(UdpSocket::local_addr).collect();
        let (switch, ports) = Switch::start(addresses).await.expect("free ports");
        gateways[0].send_to(b"there", ports[1]).await.expect("sent");
        assert_eq!(received(&gateways[1]).await, (b"there".to_vec(), ports[0]));
        gateways[1].send_to(b"back", ports[0]).await.expect("sent");
        assert_eq!(received(&gateways[0]).await, (b"back".to_vec(), ports[1]));
        switch.isolate(1);
        gateways[0].send_to(b"lost", ports[1]).await.expect("sent");
        gateways[1].send_to(b"lost", ports[2]).await.expect("sent");
        gateways[0]
            .send_to(b"others", ports[2])
            .await
            .expect("sent");
        assert_eq!(received(&gateways[2]).await, (b"others".to_vec(), ports[0]));
        let stranger = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))
            .await
            .expect("a free port");
        stranger.send_to(b"unknown", ports[1]).await.expect("sent");
        // The switch counts a datagram once it has decided whether to drop it.
        let all_bytes = 5 * HEADER_BYTES + "therebacklostlostothers".len() as u64;
        crate::until("both are dropped", async || {
            switch.sent_bytes() == all_bytes
        })
        .await
        .expect("in time");
        switch.heal();
        gateways[2]
            .send_to(b"healed", ports[1])
            .await
            .expect("sent");
        assert_eq!(received(&gateways[1]).await, (b"healed".to_vec(), ports[2]));
    }
}
