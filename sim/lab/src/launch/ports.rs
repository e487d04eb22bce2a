//! Loopback ports that stay free before a program binds them, and while it restarts.
//!
//! A process reserves a block of ports by listening on the first one. So tests and demos can run at the same time.

use std::collections::VecDeque;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::ops::Range;

use parking_lot::Mutex;

/// Operating systems assign higher ports to outgoing connections, and for port 0.
const PORTS: Range<u16> = 20_000..32_000;
const BLOCK_PORTS: u16 = 50;
/// A soak takes ports without end, so the oldest block is released.
const BLOCKS_MAX: usize = 80;

/// The blocks of one process.
struct Reservations {
    listeners: VecDeque<TcpListener>,
    unused: Range<u16>,
}

impl Reservations {
    const fn new() -> Self {
        Self {
            listeners: VecDeque::new(),
            unused: 0..0,
        }
    }

    fn take(&mut self, count: u16) -> Option<u16> {
        assert!(count < BLOCK_PORTS, "the ports fit into a block");
        if self.unused.len() < count.into() {
            let (first, listener) = PORTS
                .step_by(BLOCK_PORTS.into())
                .find_map(|first| Some((first, reserve(first)?)))?;
            self.listeners.push_front(listener);
            self.listeners.truncate(BLOCKS_MAX);
            self.unused = first + 1..first + BLOCK_PORTS;
        }
        self.unused.start += count;
        Some(self.unused.start - count)
    }
}

/// Returns the first of `count` successive ports that are free for TCP and UDP.
pub fn free_ports(count: u16) -> Result<u16, String> {
    static OWN: Mutex<Reservations> = Mutex::new(Reservations::new());
    let first = OWN.lock().take(count);
    first.ok_or_else(|| format!("the loopback ports {PORTS:?} are in use"))
}

/// Returns an address that is free for TCP and UDP.
pub fn free_address() -> Result<SocketAddr, String> {
    free_ports(1).map(loopback)
}

fn loopback(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

/// Reserves a block, unless one of its ports is in use.
fn reserve(first: u16) -> Option<TcpListener> {
    let listener = TcpListener::bind(loopback(first)).ok()?;
    let is_free = |at| TcpListener::bind(at).is_ok() && UdpSocket::bind(at).is_ok();
    let mut others = (first + 1..first + BLOCK_PORTS).map(loopback);
    others.all(is_free).then_some(listener)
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
