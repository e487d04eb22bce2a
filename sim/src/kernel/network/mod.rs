//! The virtual network between gateways, which are identified by index.
//!
//! Links are reliable and ordered per traffic class, like QUIC streams: frames are never lost, duplicated, corrupted or
//! reordered while a link is up. When a link breaks, all frames in transit are lost.
//!
//! A network partition (a [`Cut`]) stalls delivery. If the partition heals before the connection's idle timeout, the
//! frames arrive late. Otherwise, the link breaks. The network only computes delivery times; the caller schedules the
//! deliveries and timeouts.

mod queues;
mod stream;

use std::collections::BTreeMap;

use covey_mesh::class::Class;

use crate::kernel::Random;
use crate::scenario::{Cut, NetworkPlan};
use queues::{QueueSize, SendQueues};
pub use stream::Frame;
use stream::FrameStream;

/// The maximum one-way delay after fault injection ends.
const RECOVERED_DELAY_MS: u64 = 50;
/// The jitter that every link has, in addition to the configured jitter.
const BASE_JITTER_US: u64 = 100;

/// One direction and traffic class of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Route {
    /// The sender.
    pub from: usize,
    /// The receiver.
    pub to: usize,
    /// The traffic class.
    pub class: Class,
}

/// Result of sending a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sent {
    /// The frame is in transit.
    Queued {
        /// When the caller must schedule a delivery, or `None` if no new delivery event is needed.
        deliver_us: Option<u64>,
        /// Whether the sender must stop pushing to this peer.
        is_blocked: bool,
    },
    /// The send queue overflowed. The link must be broken.
    Overflow,
    /// The frame was lost. The link must be broken.
    Lost,
}

/// State of a connection between two gateways.
#[derive(Clone, Copy, Debug, Default)]
struct Link {
    is_up: bool,
    /// Incremented on every connect, so that events from earlier connections can be ignored.
    connection: u32,
    connected_us: u64,
    /// The gateway that closed the link. Its last frames are still in transit.
    closed_by: Option<usize>,
    /// When traffic stopped flowing in at least one direction.
    silent_since_us: Option<u64>,
}

/// All links between gateways.
#[derive(Clone, Debug)]
pub struct Network {
    nodes: usize,
    plan: NetworkPlan,
    /// Active partitions by ID.
    cuts: BTreeMap<u64, Cut>,
    cuts_started: u64,
    /// Whether a partition blocks traffic, for each sender and receiver.
    stopped: Vec<bool>,
    /// One link for each unordered pair of gateways.
    links: Vec<Link>,
    /// The frames in transit on each [`Route`].
    streams: Vec<FrameStream>,
    /// Send queues by sender and receiver. Only modelled for the gateways in `has_small_queues`.
    queues: BTreeMap<(usize, usize), SendQueues>,
    has_small_queues: Vec<bool>,
    delays: Random,
    breaks: Random,
}

impl Network {
    /// Creates a network of `nodes` gateways with all links down.
    #[must_use]
    pub fn new(seed: u64, nodes: usize, plan: NetworkPlan) -> Self {
        let mut has_small_queues = vec![false; nodes];
        for node in plan.queues.iter().flat_map(|queues| &queues.nodes) {
            has_small_queues[*node] = true;
        }

        Self {
            nodes,
            cuts: BTreeMap::new(),
            cuts_started: 0,
            stopped: vec![false; nodes * nodes],
            links: vec![Link::default(); nodes * nodes],
            streams: vec![FrameStream::default(); nodes * nodes * Class::ALL.len()],
            queues: BTreeMap::new(),
            has_small_queues,
            delays: Random::new(seed, "delays"),
            breaks: Random::new(seed, "breaks"),
            plan,
        }
    }

    /// Starts a partition and returns its ID for [`Self::end_cut`].
    pub fn cut(&mut self, cut: Cut) -> u64 {
        self.cuts_started += 1;
        self.cuts.insert(self.cuts_started, cut);
        self.apply_cuts();
        self.cuts_started
    }

    /// Ends a partition. Returns `false` if it had already ended.
    pub fn end_cut(&mut self, number: u64) -> bool {
        let ended = self.cuts.remove(&number).is_some();
        self.apply_cuts();
        ended
    }

    /// Ends all partitions.
    pub fn heal(&mut self) {
        self.cuts.clear();
        self.apply_cuts();
    }

    /// Returns the active partitions, oldest first.
    pub fn cuts(&self) -> impl Iterator<Item = Cut> + '_ {
        self.cuts.values().copied()
    }

    /// Recomputes which paths the active partitions block.
    fn apply_cuts(&mut self) {
        for from in 0..self.nodes {
            for to in 0..self.nodes {
                self.stopped[from * self.nodes + to] =
                    self.cuts.values().any(|cut| cut.stops(from, to));
            }
        }
    }

    /// Ends all network faults, and caps the one-way delay at 50 ms.
    pub fn recover(&mut self) {
        self.heal();

        let delay_ms = self.plan.delay_ms.min(RECOVERED_DELAY_MS);
        self.plan = NetworkPlan {
            delay_ms,
            ..NetworkPlan::default()
        };

        self.queues.clear();
        self.has_small_queues.fill(false);
    }

    /// Returns whether frames from one gateway to another arrive.
    #[must_use]
    pub fn is_reachable(&self, from: usize, to: usize) -> bool {
        !self.stopped[from * self.nodes + to]
    }

    /// Returns whether frames arrive in both directions.
    #[must_use]
    pub fn are_mutually_reachable(&self, one: usize, other: usize) -> bool {
        self.is_reachable(one, other) && self.is_reachable(other, one)
    }

    /// Returns the index into `links`, which is the same for either argument order.
    const fn link(&self, one: usize, other: usize) -> usize {
        if one < other {
            one * self.nodes + other
        } else {
            other * self.nodes + one
        }
    }

    /// Returns the index into `streams`.
    const fn stream(&self, route: Route) -> usize {
        (route.from * self.nodes + route.to) * Class::ALL.len() + route.class as usize
    }

    /// Returns whether two gateways are connected.
    #[must_use]
    pub fn is_up(&self, one: usize, other: usize) -> bool {
        self.links[self.link(one, other)].is_up
    }

    /// Returns the sequence number of the latest connection between two gateways.
    #[must_use]
    pub fn connection(&self, one: usize, other: usize) -> u32 {
        self.links[self.link(one, other)].connection
    }

    /// Returns when the latest connection between two gateways was established.
    #[must_use]
    pub fn connected_us(&self, one: usize, other: usize) -> u64 {
        self.links[self.link(one, other)].connected_us
    }

    /// Connects two gateways. Returns `false` if they were already connected.
    pub fn connect(&mut self, one: usize, other: usize, now_us: u64) -> bool {
        let index = self.link(one, other);
        let link = &mut self.links[index];
        if link.is_up {
            return false;
        }

        *link = Link {
            is_up: true,
            connection: link.connection + 1,
            connected_us: now_us,
            ..Link::default()
        };
        true
    }

    /// Breaks a link and drops all frames in transit. Returns `false` if the link was already down.
    pub fn disconnect(&mut self, one: usize, other: usize) -> bool {
        let link = self.link(one, other);
        if !std::mem::take(&mut self.links[link].is_up) {
            return false;
        }

        for (from, to) in [(one, other), (other, one)] {
            self.queues.remove(&(from, to));
            for class in Class::ALL {
                let stream = self.stream(Route { from, to, class });
                self.streams[stream].clear();
            }
        }
        true
    }

    /// Starts a graceful close. Frames already sent by `closer` still arrive, while frames in the other direction are
    /// dropped. Returns the last frame's arrival time in microseconds, if any are in transit.
    pub fn close(&mut self, closer: usize, other: usize) -> Option<u64> {
        let link = self.link(closer, other);
        self.links[link].closed_by = Some(closer);

        let route = |from, to, class| Route { from, to, class };
        for class in Class::ALL {
            let stream = self.stream(route(other, closer, class));
            self.streams[stream].clear();
        }

        Class::ALL
            .into_iter()
            .filter_map(|class| self.streams[self.stream(route(closer, other, class))].last_us())
            .max()
    }

    /// Records whether traffic on a link is stalled. Returns `true` if the link just went silent, in which case the
    /// caller starts the idle timeout.
    pub fn set_silent(&mut self, one: usize, other: usize, is_silent: bool, now_us: u64) -> bool {
        let link = self.link(one, other);
        let since = &mut self.links[link].silent_since_us;
        let went_silent = is_silent && since.is_none();
        *since = is_silent.then(|| since.unwrap_or(now_us));
        went_silent
    }

    /// Returns when a link went silent, or `None` if traffic is flowing.
    #[must_use]
    pub fn silent_since_us(&self, one: usize, other: usize) -> Option<u64> {
        self.links[self.link(one, other)].silent_since_us
    }

    /// Sends a frame on a connected link, applying random link failures, queueing delay and network delay.
    pub fn send(&mut self, route: Route, now_us: u64, mut frame: Frame) -> Sent {
        // A link that is closing silently discards new frames.
        let link = &self.links[self.link(route.from, route.to)];
        if link.closed_by.is_some() {
            return Sent::Queued {
                deliver_us: None,
                is_blocked: false,
            };
        }
        if self.plan.break_chance > 0.0 && self.breaks.chance(self.plan.break_chance) {
            return Sent::Lost;
        }

        let mut departure_us = now_us;
        let mut is_blocked = false;
        if let Some(size) = self.queue_size(route.from) {
            let queues = self.queues.entry((route.from, route.to)).or_default();
            let Some(queued) = queues.push(size, now_us, route.class, frame.bytes.len() as u64)
            else {
                return Sent::Overflow;
            };
            departure_us += queued.drain_us;
            is_blocked = queued.is_blocked;
        }

        frame.due_us = departure_us + self.delay_us();
        let stream = self.stream(route);
        Sent::Queued {
            deliver_us: self.streams[stream].push(frame),
            is_blocked,
        }
    }

    /// Returns a gateway's send queue size, or `None` if its queues are unbounded.
    fn queue_size(&self, from: usize) -> Option<QueueSize> {
        let queues = self.plan.queues.as_ref()?;
        if !self.has_small_queues[from] {
            return None;
        }

        Some(QueueSize {
            bytes: queues.bytes,
            bytes_per_s: queues.bytes_per_s,
        })
    }

    /// Draws a frame's one-way delay, including jitter.
    fn delay_us(&mut self) -> u64 {
        self.plan.delay_ms * 1_000
            + self.plan.delay_rest_us.map_or(0, u64::from)
            + self
                .delays
                .below(self.plan.jitter_ms * 1_000 + BASE_JITTER_US)
    }

    /// Returns the frame that is delivered next on a route.
    #[must_use]
    pub fn next(&self, route: Route) -> Option<&Frame> {
        self.streams[self.stream(route)].front()
    }

    /// Returns whether a frame that was sent before `before_us` is still in transit in one direction of a link.
    #[must_use]
    pub fn has_older_frame(&self, from: usize, to: usize, before_us: u64) -> bool {
        Class::ALL
            .into_iter()
            .filter_map(|class| self.next(Route { from, to, class }))
            .any(|frame| frame.sent_us < before_us)
    }

    /// Pops a route's next frame. Also returns the delivery time of the frame after it, in microseconds.
    pub fn take(&mut self, route: Route, now_us: u64) -> Option<(Frame, Option<u64>)> {
        let stream = self.stream(route);
        self.streams[stream].take(now_us)
    }

    /// Marks a route as stalled because its next frame cannot be delivered yet.
    pub fn suspend(&mut self, route: Route) {
        let stream = self.stream(route);
        self.streams[stream].suspend();
    }

    /// Resumes a route. Returns `true` if it was suspended, in which case the caller must schedule a delivery.
    pub fn resume(&mut self, route: Route) -> bool {
        let stream = self.stream(route);
        self.streams[stream].resume()
    }

    /// Returns whether backpressure prevents a sender from pushing updates to a peer.
    #[must_use]
    pub fn is_blocked(&self, from: usize, to: usize) -> bool {
        self.queues
            .get(&(from, to))
            .is_some_and(SendQueues::is_blocked)
    }

    /// Unblocks a sender if its queue has drained enough.
    ///
    /// # Errors
    /// If the queue is still too full, returns how many microseconds to wait before trying again.
    pub fn unblock(&mut self, from: usize, to: usize, now_us: u64) -> Result<(), u64> {
        match (self.queue_size(from), self.queues.get_mut(&(from, to))) {
            (Some(size), Some(queues)) => queues.unblock(size, now_us),
            _ => Ok(()),
        }
    }

    /// Returns the one-way delay without jitter in milliseconds.
    #[must_use]
    pub const fn delay_ms(&self) -> u64 {
        self.plan.delay_ms
    }

    /// Returns the maximum round-trip time after fault injection ends.
    #[must_use]
    pub fn recovered_round_trip_ms(&self) -> u64 {
        2 * self.plan.delay_ms.min(RECOVERED_DELAY_MS) + 1
    }
}

#[cfg(test)]
mod tests;
