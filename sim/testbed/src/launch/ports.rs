//! Allocates loopback ports that remain available until a program binds them, and while that program restarts.
//!
//! Ports are divided into blocks. A process reserves a whole block by listening on its first port, which acts as a lock
//! between processes. This lets tests and demos run concurrently.

use std::collections::VecDeque;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::ops::Range;

use anyhow::{Context as _, Result};
use parking_lot::Mutex;

/// The ports to allocate from. They lie below the ephemeral range used for outgoing connections and for port 0.
const PORTS: Range<u16> = 20_000..32_000;
const BLOCK_PORTS: u16 = 50;
/// How many blocks a process may hold. A soak test keeps allocating ports, so the oldest block is eventually released.
const BLOCKS_MAX: usize = 80;

/// The port blocks that this process has reserved.
struct Reservations {
    /// One listener per block, newest first.
    listeners: VecDeque<TcpListener>,
    /// The ports in the newest block that have not been handed out yet.
    unused: Range<u16>,
}

impl Reservations {
    const fn new() -> Self {
        Self {
            listeners: VecDeque::new(),
            unused: 0..0,
        }
    }

    /// Allocates `count` consecutive ports and returns the first, reserving a new block if necessary.
    fn take(&mut self, count: u16) -> Option<u16> {
        assert!(
            count < BLOCK_PORTS,
            "the requested ports should fit in one port block"
        );

        if self.unused.len() < count.into() {
            let (first, listener) = PORTS
                .step_by(BLOCK_PORTS.into())
                .find_map(|first| Some((first, reserve(first)?)))?;
            self.listeners.push_front(listener);
            self.listeners.truncate(BLOCKS_MAX);
            self.unused = first + 1..first + BLOCK_PORTS;
        }

        let first = self.unused.start;
        self.unused.start += count;
        Some(first)
    }
}

/// Returns the first of `count` consecutive ports that are free for TCP and UDP.
pub fn free_ports(count: u16) -> Result<u16> {
    static RESERVATIONS: Mutex<Reservations> = Mutex::new(Reservations::new());

    let first = RESERVATIONS.lock().take(count);
    first.with_context(|| format!("the loopback ports {PORTS:?} are in use"))
}

/// Returns an address that is free for TCP and UDP.
pub fn free_address() -> Result<SocketAddr> {
    free_ports(1).map(loopback)
}

fn loopback(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

/// Reserves a block, unless one of its ports is in use.
fn reserve(first: u16) -> Option<TcpListener> {
    let listener = TcpListener::bind(loopback(first)).ok()?;
    let mut other_addresses = (first + 1..first + BLOCK_PORTS).map(loopback);
    other_addresses.all(is_free).then_some(listener)
}

fn is_free(address: SocketAddr) -> bool {
    TcpListener::bind(address).is_ok() && UdpSocket::bind(address).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_is_not_offered_while_it_is_reserved_or_used() {
        let (mut one, mut other) = (Reservations::new(), Reservations::new());
        let port = one.take(1).expect("a free port");
        assert!(![one.take(1), other.take(1)].contains(&Some(port)));
        let _used = UdpSocket::bind(loopback(port)).expect("it is free");
        drop(one);
        assert_ne!(Reservations::new().take(1), Some(port));
    }
}
