//! The virtual network between gateways, which are identified by index.
//!
//! Links are reliable and ordered per traffic class, like QUIC streams: frames are never lost, duplicated, corrupted or
//! reordered while a link is up. When a link breaks, all frames in transit are lost. Packet loss and limited
//! bandwidth only delay frames, as the module `paths` describes.
//!
//! A network partition (a [`Cut`]) stalls delivery. If the partition heals before the connection's idle timeout, the
//! frames arrive late. Otherwise, the link breaks. The network only computes delivery times; the caller schedules the
//! deliveries and timeouts.

mod paths;
mod queues;
mod stream;

use std::collections::BTreeMap;

use covey_mesh::class::Class;
use covey_mesh::status::LinkQuality;

use crate::kernel::Random;
use crate::scenario::{Cut, NetworkPlan, PathOverride, SendQueuePlan};
pub use paths::Congestion;
use paths::Paths;
use queues::SendQueues;
pub use stream::Frame;
use stream::FrameStream;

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

impl Route {
    /// Returns the route of each traffic class from one gateway to another.
    fn all(from: usize, to: usize) -> [Self; Class::ALL.len()] {
        Class::ALL.map(|class| Self { from, to, class })
    }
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
    /// Active changes to the paths by ID.
    degradations: BTreeMap<u64, PathOverride>,
    faults_started: u64,
    paths: Paths,
    /// Whether a partition blocks traffic, for each sender and receiver.
    stopped: Vec<bool>,
    /// One link for each unordered pair of gateways.
    links: Vec<Link>,
    /// The frames in transit on each [`Route`].
    streams: Vec<FrameStream>,
    /// Send queues by sender and receiver. Only modelled for the gateways to which the plan gives small queues.
    queues: BTreeMap<(usize, usize), SendQueues>,
    breaks: Random,
}

impl Network {
    /// Creates a network of `nodes` gateways with all links down.
    #[must_use]
    pub fn new(seed: u64, nodes: usize, plan: NetworkPlan, idle_timeout_ms: u64) -> Self {
        let mut network = Self {
            nodes,
            cuts: BTreeMap::new(),
            degradations: BTreeMap::new(),
            faults_started: 0,
            paths: Paths::new(seed, nodes, idle_timeout_ms),
            stopped: vec![false; nodes * nodes],
            links: vec![Link::default(); nodes * nodes],
            streams: vec![FrameStream::default(); nodes * nodes * Class::ALL.len()],
            queues: BTreeMap::new(),
            breaks: Random::new(seed, "breaks"),
            plan,
        };
        network.apply_paths();
        network
    }

    /// Changes some paths, and returns an ID for [`Self::end_degradation`]. Call [`Self::take_unsent`] after either.
    pub fn degrade(&mut self, change: PathOverride) -> u64 {
        self.faults_started += 1;
        self.degradations.insert(self.faults_started, change);
        self.apply_paths();
        self.faults_started
    }

    /// Undoes a change to the paths.
    pub fn end_degradation(&mut self, number: u64) {
        self.degradations.remove(&number);
        self.apply_paths();
    }

    /// Returns the active changes to the paths, oldest first.
    pub fn degradations(&self) -> impl Iterator<Item = &PathOverride> {
        self.degradations.values()
    }

    fn apply_paths(&mut self) {
        self.paths.configure(&self.plan, self.degradations.values());
        self.apply_cuts();
    }

    /// Removes the frames that still wait for bandwidth or a retransmission, oldest first. The caller must send them again,
    /// so that they take the time that the paths need now.
    pub fn take_unsent(&mut self, now_us: u64) -> Vec<(Route, Frame)> {
        let mut unsent = Vec::new();
        for index in 0..self.nodes * self.nodes {
            for route in Route::all(index / self.nodes, index % self.nodes) {
                let frames = self.stream_mut(route).take_unsent(now_us);
                unsent.extend(frames.into_iter().map(|frame| (route, frame)));
            }
        }

        // The sort is stable, so each stream keeps its order.
        unsent.sort_by_key(|(_, frame)| frame.sent_us);
        unsent
    }

    /// Starts a partition and returns its ID for [`Self::end_cut`].
    pub fn cut(&mut self, cut: Cut) -> u64 {
        self.faults_started += 1;
        self.cuts.insert(self.faults_started, cut);
        self.apply_cuts();
        self.faults_started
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
                self.stopped[from * self.nodes + to] = self.paths.is_dead(from, to)
                    || self.cuts.values().any(|cut| cut.stops(from, to));
            }
        }
    }

    /// Ends all network faults. The configured paths remain. Call [`Self::take_unsent`] afterwards.
    pub fn recover(&mut self) {
        self.cuts.clear();
        self.degradations.clear();
        self.apply_paths();

        self.plan.break_chance = 0.0;
        self.plan.queues = None;
        self.queues.clear();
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
    fn link(&self, one: usize, other: usize) -> usize {
        one.min(other) * self.nodes + one.max(other)
    }

    /// Returns the index into `streams`.
    const fn stream(&self, route: Route) -> usize {
        (route.from * self.nodes + route.to) * Class::ALL.len() + route.class as usize
    }

    fn stream_mut(&mut self, route: Route) -> &mut FrameStream {
        let index = self.stream(route);
        &mut self.streams[index]
    }

    /// Drops the frames in transit in one direction of a link.
    fn drop_frames(&mut self, from: usize, to: usize) {
        for route in Route::all(from, to) {
            *self.stream_mut(route) = FrameStream::default();
        }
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
            self.drop_frames(from, to);
        }
        true
    }

    /// Starts a graceful close. Frames already sent by `closer` still arrive, while frames in the other direction are
    /// dropped. Returns the last frame's arrival time in microseconds, if any are in transit.
    pub fn close(&mut self, closer: usize, other: usize) -> Option<u64> {
        let link = self.link(closer, other);
        self.links[link].closed_by = Some(closer);

        self.drop_frames(other, closer);

        Route::all(closer, other)
            .into_iter()
            .filter_map(|route| self.streams[self.stream(route)].last_us())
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
        if let Some(plan) = small_queues(&self.plan, route.from) {
            let queues = self.queues.entry((route.from, route.to)).or_default();
            let Some(queued) = queues.push(plan, now_us, route.class, frame.bytes.len() as u64)
            else {
                return Sent::Overflow;
            };
            departure_us += queued.drain_us;
            is_blocked = queued.is_blocked;
        }

        for (to, delay_us) in self.paths.overtaken(route, departure_us, frame.wire_bytes) {
            let class = Class::Repair;
            let bulk = self.stream_mut(Route { to, class, ..route });
            bulk.postpone_unsent(departure_us, delay_us);
        }

        let Some(transit) = self.paths.transmit(route, departure_us, frame.wire_bytes) else {
            return Sent::Lost;
        };
        frame.departure_us = transit.departure_us;
        frame.due_us = transit.arrival_us;

        Sent::Queued {
            deliver_us: self.stream_mut(route).push(frame),
            is_blocked,
        }
    }

    /// Returns the frame that is delivered next on a route.
    #[must_use]
    pub fn next(&self, route: Route) -> Option<&Frame> {
        self.streams[self.stream(route)].frames().next()
    }

    /// Returns whether a frame that was sent before `before_us` is still in transit in one direction of a link.
    #[must_use]
    pub fn has_older_frame(&self, from: usize, to: usize, before_us: u64) -> bool {
        Route::all(from, to)
            .into_iter()
            .filter_map(|route| self.next(route))
            .any(|frame| frame.sent_us < before_us)
    }

    /// Pops a route's next frame. Also returns the delivery time of the frame after it, in microseconds.
    pub fn take(&mut self, route: Route, now_us: u64) -> Option<(Frame, Option<u64>)> {
        self.stream_mut(route).take(now_us)
    }

    /// Marks a route as stalled because its next frame cannot be delivered yet.
    pub fn suspend(&mut self, route: Route) {
        self.stream_mut(route).is_suspended = true;
    }

    /// Resumes a route. Returns `true` if it was suspended, in which case the caller must schedule a delivery.
    pub fn resume(&mut self, route: Route) -> bool {
        std::mem::take(&mut self.stream_mut(route).is_suspended)
    }

    /// Returns whether backpressure prevents a sender from pushing updates to a peer.
    #[must_use]
    pub fn is_blocked(&self, from: usize, to: usize) -> bool {
        let queues = self.queues.get(&(from, to));
        queues.is_some_and(|queues| queues.is_blocked)
    }

    /// Unblocks a sender if its queue has drained enough.
    ///
    /// # Errors
    /// If the queue is still too full, returns how many microseconds to wait before trying again.
    pub fn unblock(&mut self, from: usize, to: usize, now_us: u64) -> Result<(), u64> {
        match (&self.plan.queues, self.queues.get_mut(&(from, to))) {
            (Some(plan), Some(queues)) => queues.unblock(plan, now_us),
            _ => Ok(()),
        }
    }

    /// Returns the probability that a packet from one gateway to another is lost and has to be retransmitted.
    #[must_use]
    pub fn loss(&self, from: usize, to: usize) -> f64 {
        // Nothing acknowledges packets across a partition, so the sender only probes.
        if self.is_reachable(from, to) {
            self.paths.loss(from, to)
        } else {
            0.0
        }
    }

    /// Returns the round-trip time and packet loss that QUIC would measure on average, apart from queueing delay.
    #[must_use]
    pub fn quality(&self, from: usize, to: usize) -> LinkQuality {
        LinkQuality {
            rtt_us: self.paths.mean_round_trip_us(from, to),
            loss_permille: Some((self.paths.loss(from, to) * 1e3).round() as u16),
        }
    }

    /// Returns whether the round trip between two gateways is longer than a dialler waits.
    #[must_use]
    pub fn is_too_slow_to_connect(&self, one: usize, other: usize) -> bool {
        self.paths.is_too_slow_to_connect(one, other)
    }

    /// Returns how busy the busiest bottleneck is.
    #[must_use]
    pub fn congestion(&self, now_us: u64) -> Congestion {
        self.paths.congestion(now_us)
    }

    /// Returns the frames that have not left their senders by `now_us`.
    pub fn unsent(&self, now_us: u64) -> impl Iterator<Item = (Class, &Frame)> {
        let streams = Class::ALL.into_iter().cycle().zip(&self.streams);
        let frames =
            streams.flat_map(|(class, stream)| stream.frames().map(move |frame| (class, frame)));
        frames.filter(move |(_, frame)| frame.departure_us > now_us)
    }

    /// Draws the duration of a handshake of `flights` one-way trips in microseconds, or `None` if it times out.
    pub fn handshake_us(&mut self, dialler: usize, peer: usize, flights: u64) -> Option<u64> {
        self.paths.handshake_us(dialler, peer, flights)
    }

    /// Returns the longest round-trip time between any two gateways. On a lossy path, this includes one retransmission.
    #[must_use]
    pub fn longest_round_trip_ms(&self) -> u64 {
        self.paths.longest_round_trip_us().div_ceil(1_000)
    }

    /// Returns the lowest bandwidth between any two gateways in bytes per second, or `None` if there is no limit.
    #[must_use]
    pub fn lowest_bandwidth(&self) -> Option<u64> {
        self.paths.lowest_bandwidth()
    }
}

/// Returns the limits of a gateway's send queues, or `None` if they are unbounded.
fn small_queues(plan: &NetworkPlan, node: usize) -> Option<&SendQueuePlan> {
    let queues = plan.queues.as_ref()?;
    queues.nodes.contains(&node).then_some(queues)
}

#[cfg(test)]
mod tests;
