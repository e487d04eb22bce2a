//! A simulated network that carries datagrams in virtual time.
//!
//! It models delay, bandwidth, reordering, loss, duplication, a path MTU, partitions, bounded receive queues and NAT
//! rebinding.
//! Each datagram's time, addresses and size go into a trace hash, so that tests can check determinism.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::rng::SeededRng;

/// Capacity of a port's receive queue. Further datagrams are dropped.
pub(super) const INBOX_MAX: usize = 512;

/// A bottleneck drops the datagrams that would have to wait longer than this.
const BOTTLENECK_BUFFER: Duration = Duration::from_millis(100);
/// The IPv4 and UDP headers of a datagram.
const HEADER_BYTES: u64 = 20 + 8;

/// Properties of all paths.
#[derive(Clone, Copy, Debug)]
pub(super) struct Paths {
    pub(super) delay_us: u64,
    /// Largest random addition to the delay. It can change the order of datagrams.
    pub(super) jitter_us: u64,
    pub(super) loss_permille: u64,
    pub(super) duplicate_permille: u64,
    /// Larger datagrams are dropped.
    pub(super) mtu_bytes: usize,
    /// How much each port can send.
    pub(super) bytes_per_s: Option<u64>,
}

impl Paths {
    /// Returns the properties of a local network without faults.
    pub(super) const fn healthy() -> Self {
        Self {
            delay_us: 500,
            jitter_us: 0,
            loss_permille: 0,
            duplicate_permille: 0,
            mtu_bytes: 1_500,
            bytes_per_s: None,
        }
    }
}

#[derive(Debug)]
pub(super) struct Datagram {
    pub(super) from: SocketAddr,
    pub(super) bytes: Vec<u8>,
    pub(super) ecn: Option<u8>,
}

/// Identifies one binding of a port, so that sockets from earlier bindings stop working.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Binding(u64);

#[derive(Debug)]
struct Inbox {
    binding: Binding,
    waiting: VecDeque<Datagram>,
    wakers: Vec<Waker>,
}

/// A datagram's arrival time, and a sequence number to break ties.
type Flight = (Instant, u64);

#[derive(Debug)]
struct State {
    paths: Paths,
    rng: SeededRng,
    inboxes: BTreeMap<SocketAddr, Inbox>,
    cut: BTreeSet<(SocketAddr, SocketAddr)>,
    /// The public address of each port that is behind a NAT.
    visible: BTreeMap<SocketAddr, SocketAddr>,
    /// When each port's bottleneck will have sent its queued datagrams.
    busy_until: BTreeMap<SocketAddr, Instant>,
    due: BinaryHeap<Reverse<Flight>>,
    in_transit: BTreeMap<Flight, (SocketAddr, Datagram)>,
    sequence: u64,
    bindings: u64,
    counts: Counts,
    trace: u64,
}

/// Datagram counts by outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Counts {
    pub(super) sent: u64,
    pub(super) lost: u64,
    pub(super) duplicated: u64,
    pub(super) too_large: u64,
    pub(super) cut: u64,
    pub(super) overflowed: u64,
    pub(super) unbound: u64,
    pub(super) delivered: u64,
}

/// The network's name service.
#[derive(Debug, Default)]
pub(super) struct Dns {
    /// The addresses of each `host:port`. Lookups of other names fail.
    pub(super) records: BTreeMap<String, Vec<SocketAddr>>,
    /// How long a lookup takes.
    pub(super) delay: Duration,
}

/// A shared handle to the network.
#[derive(Clone, Debug)]
pub(super) struct Network {
    state: Arc<Mutex<State>>,
    pub(super) dns: Arc<Mutex<Dns>>,
    changed: Arc<Notify>,
    start: Instant,
}

impl Network {
    /// Creates a network. [`Self::carry`] must run, otherwise nothing is delivered.
    pub(super) fn new(seed: u64, paths: Paths, start: Instant) -> Self {
        let state = State {
            paths,
            rng: SeededRng::new(seed, "network"),
            inboxes: BTreeMap::new(),
            cut: BTreeSet::new(),
            visible: BTreeMap::new(),
            busy_until: BTreeMap::new(),
            due: BinaryHeap::new(),
            in_transit: BTreeMap::new(),
            sequence: 0,
            bindings: 0,
            counts: Counts::default(),
            trace: 0,
        };
        Self {
            state: Arc::new(Mutex::new(state)),
            dns: Arc::default(),
            changed: Arc::default(),
            start,
        }
    }

    /// Delivers datagrams. Never returns.
    pub(super) async fn carry(self) {
        loop {
            let next = self.state.lock().due.peek().map(|Reverse((at, _))| *at);
            let Some(at) = next else {
                self.changed.notified().await;
                continue;
            };
            tokio::select! {
                biased;
                () = self.changed.notified() => {}
                () = sleep_until(at) => self.state.lock().deliver(at),
            }
        }
    }

    /// Binds a port. Returns `None` if it is in use.
    pub(super) fn bind(&self, address: SocketAddr) -> Option<Binding> {
        let mut state = self.state.lock();
        if state.inboxes.contains_key(&address) {
            return None;
        }

        state.bindings += 1;
        let binding = Binding(state.bindings);
        state.inboxes.insert(
            address,
            Inbox {
                binding,
                waiting: VecDeque::new(),
                wakers: Vec::new(),
            },
        );
        Some(binding)
    }

    /// Releases a port. Datagrams from and to it are lost.
    pub(super) fn unbind(&self, address: SocketAddr) {
        let mut state = self.state.lock();
        state.inboxes.remove(&address);
        state.visible.remove(&address);
    }

    pub(super) fn set_paths(&self, paths: Paths) {
        self.state.lock().paths = paths;
    }

    /// Drops all datagrams in one direction.
    pub(super) fn cut(&self, from: SocketAddr, to: SocketAddr) {
        self.state.lock().cut.insert((from, to));
    }

    pub(super) fn restore(&self, from: SocketAddr, to: SocketAddr) {
        self.state.lock().cut.remove(&(from, to));
    }

    pub(super) fn restore_all(&self) {
        self.state.lock().cut.clear();
    }

    /// Returns whether datagrams can pass in both directions.
    pub(super) fn are_connected(&self, a: SocketAddr, b: SocketAddr) -> bool {
        let state = self.state.lock();
        !state.cut.contains(&(a, b)) && !state.cut.contains(&(b, a))
    }

    /// Simulates NAT rebinding: the port gets a new public address, and datagrams to the old one are lost.
    pub(super) fn change_address(&self, own: SocketAddr, visible_at: SocketAddr) {
        self.state.lock().visible.insert(own, visible_at);
    }

    pub(super) fn counts(&self) -> Counts {
        self.state.lock().counts
    }

    /// Returns a hash over time, addresses and size of all datagrams.
    pub(super) fn trace(&self) -> u64 {
        self.state.lock().trace
    }

    /// Sends a datagram from the port at `own`.
    pub(super) fn send(
        &self,
        (own, binding): (SocketAddr, Binding),
        to: SocketAddr,
        bytes: &[u8],
        ecn: Option<u8>,
        now: Instant,
    ) {
        let at_us = u64::try_from((now - self.start).as_micros()).expect("a short run");
        let mut state = self.state.lock();
        if state
            .inboxes
            .get(&own)
            .is_none_or(|inbox| inbox.binding != binding)
        {
            return;
        }

        state.send(at_us, now, own, to, bytes, ecn);
        drop(state);
        self.changed.notify_one();
    }

    /// Passes received datagrams to `take` until it returns `false`. Returns `false` if there was none; the waker is
    /// then called after the next one.
    pub(super) fn receive(
        &self,
        (own, binding): (SocketAddr, Binding),
        waker: &Waker,
        mut take: impl FnMut(Datagram) -> bool,
    ) -> bool {
        let mut state = self.state.lock();
        let Some(inbox) = state
            .inboxes
            .get_mut(&own)
            .filter(|inbox| inbox.binding == binding)
        else {
            return false;
        };

        let mut took = false;
        while let Some(datagram) = inbox.waiting.pop_front() {
            took = true;
            if !take(datagram) {
                break;
            }
        }
        if !took {
            inbox.wakers.push(waker.clone());
        }
        took
    }
}

impl State {
    /// Drops a datagram or schedules its delivery, depending on the path properties and current faults.
    fn send(
        &mut self,
        at_us: u64,
        now: Instant,
        own: SocketAddr,
        to: SocketAddr,
        bytes: &[u8],
        ecn: Option<u8>,
    ) {
        self.counts.sent += 1;
        self.record(at_us, own, to, bytes.len());

        let Some(now) = self.pass_bottleneck(own, bytes.len(), now) else {
            self.counts.overflowed += 1;
            return;
        };

        let owner = self
            .visible
            .iter()
            .find(|(_, address)| **address == to)
            .map(|(own, _)| *own);
        // A host behind a NAT is reachable only at its visible address.
        let target = owner.unwrap_or(to);

        if owner.is_none() && self.visible.contains_key(&to) {
            self.counts.unbound += 1;
        } else if bytes.len() > self.paths.mtu_bytes {
            self.counts.too_large += 1;
        } else if self.cut.contains(&(own, target)) {
            self.counts.cut += 1;
        } else if self.rng.happens(self.paths.loss_permille) {
            self.counts.lost += 1;
        } else {
            let from = self.visible.get(&own).copied().unwrap_or(own);
            let twice = self.rng.happens(self.paths.duplicate_permille);
            self.counts.duplicated += u64::from(twice);
            for _ in 0..1 + u64::from(twice) {
                let wait_us = self.paths.delay_us + self.rng.below(self.paths.jitter_us + 1);
                let flight = (now + Duration::from_micros(wait_us), self.sequence);
                self.sequence += 1;
                self.due.push(Reverse(flight));
                self.in_transit.insert(
                    flight,
                    (
                        target,
                        Datagram {
                            from,
                            bytes: bytes.to_vec(),
                            ecn,
                        },
                    ),
                );
            }
        }
    }

    /// Queues a datagram behind its port's bandwidth limit. Returns when it leaves, or `None` if the buffer is full.
    fn pass_bottleneck(&mut self, own: SocketAddr, bytes: usize, now: Instant) -> Option<Instant> {
        let Some(bytes_per_s) = self.paths.bytes_per_s else {
            return Some(now);
        };

        let busy_until = self.busy_until.entry(own).or_insert(now);
        if *busy_until > now + BOTTLENECK_BUFFER {
            return None;
        }

        let duration_us = (HEADER_BYTES + bytes as u64) * 1_000_000 / bytes_per_s;
        *busy_until = now.max(*busy_until) + Duration::from_micros(duration_us);
        Some(*busy_until)
    }

    fn record(&mut self, at_us: u64, from: SocketAddr, to: SocketAddr, bytes: usize) {
        let line = format!("{at_us} {from} {to} {bytes}\n");
        self.trace = xxh3_64_with_seed(line.as_bytes(), self.trace);
    }

    /// Moves all datagrams that have arrived by `until` into their receive queues.
    fn deliver(&mut self, until: Instant) {
        while let Some(Reverse(flight)) = self.due.peek().copied()
            && flight.0 <= until
        {
            self.due.pop();
            let (to, datagram) = self
                .in_transit
                .remove(&flight)
                .expect("the datagram is in transit");
            let Some(inbox) = self.inboxes.get_mut(&to) else {
                self.counts.unbound += 1;
                continue;
            };
            if inbox.waiting.len() >= INBOX_MAX {
                self.counts.overflowed += 1;
                continue;
            }

            self.counts.delivered += 1;
            inbox.waiting.push_back(datagram);
            inbox.wakers.drain(..).for_each(Waker::wake);
        }
    }
}
