//! Abstracts the services that the driver needs: clocks, randomness, UDP ports, DNS and a runtime for QUIC.
//!
//! Tests replace them with a simulated network in virtual time and run the rest of the driver unchanged.
//!
//! Start at [`Platform`]. [`System`] implements it with the real [`clock`] and [`udp_port`].

pub(crate) mod clock;
pub(crate) mod udp_port;

use std::fmt;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::Arc;

use covey_crdt::id::ReplicaId;
use covey_crdt::timestamp::WallMs;
use covey_mesh::input::MonoTime;
use quinn::{Runtime, TokioRuntime};

use self::clock::SystemClock;
use self::udp_port::Port;

/// A boxed future.
pub(crate) type Task<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// The environment that the driver runs in.
pub(crate) trait Platform: fmt::Debug + Send + Sync {
    /// Returns the monotonic time since the process started.
    fn mono(&self) -> MonoTime;
    /// Returns the wall-clock time.
    fn wall(&self) -> WallMs;
    /// Converts a monotonic time to a tokio deadline.
    fn instant(&self, at: MonoTime) -> tokio::time::Instant;
    /// Fills `bytes` with random numbers.
    fn fill(&self, bytes: &mut [u8]);
    /// Binds a UDP port until the result is dropped.
    fn bind(&self, listen: SocketAddr) -> io::Result<Box<dyn Port>>;
    /// Returns the runtime on which quinn creates timers and spawns tasks.
    fn quic(&self) -> Arc<dyn Runtime>;
    /// Resolves `host:port`.
    fn resolve(&self, seed: String) -> Task<io::Result<Vec<SocketAddr>>>;
    /// Returns the local address of the route to `peer`, or `None` if there is no route.
    fn source_address(&self, peer: SocketAddr) -> Option<IpAddr>;
    /// Returns whether `ip` is one of this host's addresses.
    fn is_local(&self, ip: IpAddr) -> bool;
}

/// Returns random bytes.
pub(crate) fn random<const N: usize>(platform: &dyn Platform) -> [u8; N] {
    let mut bytes = [0; N];
    platform.fill(&mut bytes);
    bytes
}

/// Creates a random replica ID. Its start time is the current Unix time, raised if necessary to exceed `after`.
pub(crate) fn new_replica_id(platform: &dyn Platform, after: WallMs) -> ReplicaId {
    ReplicaId::new(
        platform.wall().0.max(after.0.saturating_add(1)),
        u128::from_le_bytes(random(platform)),
    )
}

/// Returns a seed for jitter.
pub(crate) fn random_seed(platform: &dyn Platform) -> u64 {
    u64::from_le_bytes(random(platform))
}

/// The real platform, backed by the operating system and tokio.
#[derive(Debug)]
pub(crate) struct System {
    clock: SystemClock,
}

impl System {
    pub(crate) fn new() -> Self {
        Self {
            clock: SystemClock::start(),
        }
    }
}

impl Platform for System {
    fn mono(&self) -> MonoTime {
        self.clock.mono()
    }

    fn wall(&self) -> WallMs {
        self.clock.wall()
    }

    fn instant(&self, at: MonoTime) -> tokio::time::Instant {
        self.clock.instant(at)
    }

    fn fill(&self, bytes: &mut [u8]) {
        clock::fill_random(bytes);
    }

    fn bind(&self, listen: SocketAddr) -> io::Result<Box<dyn Port>> {
        Ok(Box::new(udp_port::bind(listen)?))
    }

    fn quic(&self) -> Arc<dyn Runtime> {
        Arc::new(TokioRuntime)
    }

    fn resolve(&self, seed: String) -> Task<io::Result<Vec<SocketAddr>>> {
        Box::pin(async move { Ok(tokio::net::lookup_host(seed).await?.collect()) })
    }

    fn source_address(&self, peer: SocketAddr) -> Option<IpAddr> {
        let wildcard: IpAddr = match peer {
            SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };

        // Connecting a UDP socket selects a route, and sends nothing.
        let socket = UdpSocket::bind((wildcard, 0)).ok()?;
        socket.connect(peer).ok()?;
        Some(socket.local_addr().ok()?.ip())
    }

    fn is_local(&self, ip: IpAddr) -> bool {
        // Binding alone also succeeds for other addresses on hosts that set `ip_nonlocal_bind`, as load balancers do.
        let connect_to_self = |socket: UdpSocket| socket.connect(socket.local_addr()?);
        ip.is_loopback() || UdpSocket::bind((ip, 0)).and_then(connect_to_self).is_ok()
    }
}
