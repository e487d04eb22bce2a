//! [`Links`]: the connections between gateways, from dialing to timeouts, and the membership reports about them.
//!
//! The two ends of a broken link notice the failure at different times. Until a gateway notices, its end is
//! *half-open*. The simulator identifies gateways by index, while gateways know each other by replica ID, which
//! changes on every restart. A cloned machine has the same replica ID as its original.
//!
//! A [`Route`] is one direction and traffic class of a link. Only the first frame on each route has a delivery event
//! scheduled. The [`Network`] decides how long a frame takes, and whether it is lost.

mod wire;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use covey_crdt::id::ReplicaId;
use covey_mesh::class::Class;
use covey_mesh::input::Member;
use covey_mesh::limits::WIRE_VERSION;

use super::event::{Event, LinkEvent};
use super::hosts::Host;
use super::timeline::Timeline;
use crate::kernel::Random;
use crate::network::{Frame, Network, Route, Sent};
use crate::scenario::Plan;
pub use wire::WireBytes;
use wire::WireMeter;

/// The maximum time for a peer to notice a graceful close.
pub(crate) const CLOSE_US: u64 = 200_000;
/// A wire version that no gateway can parse.
const NEWER_VERSION: u16 = WIRE_VERSION + 1;
/// The maximum retransmission delay for the first frame after a partition heals.
const RETRANSMIT_US: u64 = 200_000;
/// The maximum time for a gateway to notice that a send queue overflow broke its link.
const OVERFLOW_NOTICE_US: u64 = 500_000;

/// All links, and what each gateway believes about its own.
pub(crate) struct Links {
    pub(crate) network: Network,
    /// The replica ID that each running gateway presents.
    pub(crate) replica_ids: Vec<Option<ReplicaId>>,
    /// For each gateway, the peers to which its node must not push.
    pub(crate) blocked: Vec<BTreeSet<ReplicaId>>,
    /// For each gateway, the broken links that it has not noticed yet. The value identifies the pending notification.
    pub(crate) half_open: Vec<BTreeMap<ReplicaId, u64>>,
    wire: WireMeter,
    random: Random,
    member_random: Random,
}

impl Links {
    pub(crate) fn new(plan: &Plan) -> Self {
        let timeout_ms = plan.links.idle_timeout_ms;
        Self {
            network: Network::new(plan.seed, plan.nodes, plan.network.clone(), timeout_ms),
            wire: WireMeter::new(plan.nodes),
            replica_ids: vec![None; plan.nodes],
            blocked: vec![BTreeSet::new(); plan.nodes],
            half_open: vec![BTreeMap::new(); plan.nodes],
            random: Random::new(plan.seed, "links"),
            member_random: Random::new(plan.seed, "membership"),
        }
    }

    /// Returns the indexes of all gateways but one.
    pub(crate) fn others(&self, gateway: usize) -> impl Iterator<Item = usize> + use<> {
        (0..self.replica_ids.len()).filter(move |other| *other != gateway)
    }

    /// Returns the indexes of the gateways that use `replica_id`.
    pub(crate) fn users(&self, replica_id: ReplicaId) -> impl Iterator<Item = usize> {
        (0..self.replica_ids.len()).filter(move |user| self.replica_ids[*user] == Some(replica_id))
    }

    /// Returns the index of the gateway that uses `replica_id` and is connected to `from`.
    pub(crate) fn linked(&self, from: usize, replica_id: ReplicaId) -> Option<usize> {
        self.users(replica_id)
            .find(|user| self.network.is_up(from, *user))
    }

    /// Returns whether frames can flow between two gateways in both directions, given a link.
    pub(crate) fn is_passable(&self, one: &Host, other: &Host) -> bool {
        !one.is_paused()
            && !other.is_paused()
            && self.network.are_mutually_reachable(one.index, other.index)
    }

    /// Returns both replica IDs if two gateways are running, can reach each other and are not yet connected.
    pub(crate) fn can_connect(&self, one: &Host, other: &Host) -> Option<(ReplicaId, ReplicaId)> {
        let (one_id, other_id) = one.replica_id().zip(other.replica_id())?;
        let is_possible = one_id != other_id && self.is_passable(one, other);
        (is_possible && !self.network.is_up(one.index, other.index)).then_some((one_id, other_id))
    }

    /// Starts one dial loop between a gateway and each gateway with a lower index.
    pub(crate) fn start_dialing(&mut self, timeline: &mut Timeline, other: usize) {
        for one in 0..other {
            let at_us = self.random.between(20_000, 200_000);
            timeline.at(at_us, LinkEvent::Dial { one, other });
        }
    }

    /// Starts a handshake if the two gateways can connect, and always schedules the next attempt.
    pub(crate) fn dial(
        &mut self,
        timeline: &mut Timeline,
        hosts: &[Host],
        one: usize,
        other: usize,
    ) {
        self.wire
            .count_background(timeline.now_us, &self.network, hosts, one, other);

        let (ms_min, ms_max) = timeline.plan.links.redial_ms;
        let redial_us = self.random.between(ms_min * 1_000, ms_max * 1_000);
        timeline.after(redial_us, LinkEvent::Dial { one, other });

        let flights = timeline.plan.links.handshake_delays;
        if let Some(replica_ids) = self.can_connect(&hosts[one], &hosts[other])
            && let Some(handshake_us) = self.network.handshake_us(one, other, flights)
        {
            let connected = LinkEvent::Connected {
                one,
                other,
                replica_ids,
            };
            timeline.after(handshake_us, connected);
        }
    }

    /// Brings a link up after its handshake. Returns `false` if the handshake has failed.
    pub(crate) fn connect(&mut self, now_us: u64, one: usize, other: usize) -> bool {
        let is_up = self.network.connect(one, other, now_us);
        if is_up {
            self.wire.count_handshake(self.network.loss(one, other));
        }
        is_up
    }

    /// Returns the bytes that all gateways together have sent so far.
    pub(crate) fn sent_bytes(&self, now_us: u64) -> WireBytes {
        self.wire.sent(now_us, &self.network)
    }

    /// Sends a frame from a running gateway on a link that is up.
    pub(crate) fn send(
        &mut self,
        timeline: &mut Timeline,
        route: Route,
        sender: &Host,
        mut bytes: Bytes,
    ) {
        let loss = self.network.loss(route.from, route.to);
        let wire_bytes = self.wire.count_frame(timeline.now_us, route, &bytes, loss);
        if sender.is_newer {
            // A frame begins with its version.
            bytes = [&NEWER_VERSION.to_le_bytes(), &bytes[2..]].concat().into();
        }

        let frame = Frame {
            sender: sender.replica_id().expect("the sender should be running"),
            wire_bytes,
            bytes,
            departure_us: 0,
            sent_us: timeline.now_us,
            cause: timeline.events,
            due_us: 0,
        };
        self.transmit(timeline, route, frame);
    }

    /// Reschedules the frames that wait for bandwidth or a retransmission. Must be called whenever a path's properties change.
    pub(crate) fn resend_waiting_frames(&mut self, timeline: &mut Timeline) {
        for (route, frame) in self.network.take_unsent(timeline.now_us) {
            if self.network.is_up(route.from, route.to) {
                self.transmit(timeline, route, frame);
            }
        }
    }

    /// Hands a frame to the network. A queue overflow or a lost frame breaks the link.
    fn transmit(&mut self, timeline: &mut Timeline, route: Route, frame: Frame) {
        let Route { from, to, .. } = route;
        match self.network.send(route, timeline.now_us, frame) {
            Sent::Queued {
                deliver_us,
                is_blocked,
            } => {
                if is_blocked {
                    timeline.after(0, LinkEvent::CheckBlocked { node: from, to });
                }
                if let Some(at_us) = deliver_us {
                    timeline.at(at_us, self.delivery(route));
                }
            }
            Sent::Overflow => {
                timeline.count("queue-overflow");
                self.break_link(timeline, from, to, OVERFLOW_NOTICE_US);
            }
            Sent::Lost => {
                timeline.count("link-lost");
                self.break_link(timeline, from, to, idle_timeout_us(timeline));
            }
        }
    }

    fn delivery(&self, route: Route) -> Event {
        let connection = self.network.connection(route.from, route.to);
        Event::Deliver { route, connection }
    }

    /// Returns the frame that a delivery event is for, or `None` if that frame has been dropped.
    pub(crate) fn frame_for(&self, route: Route, connection: u32) -> Option<&Frame> {
        let Route { from, to, .. } = route;
        let is_current =
            self.network.is_up(from, to) && self.network.connection(from, to) == connection;
        self.network.next(route).filter(|_| is_current)
    }

    /// Takes a route's next frame and schedules the one after it. Suspends the route instead if it is partitioned or the
    /// `receiver` is paused.
    pub(crate) fn receive(
        &mut self,
        timeline: &mut Timeline,
        route: Route,
        receiver: &Host,
    ) -> Option<Frame> {
        if !self.network.is_reachable(route.from, route.to) || receiver.is_paused() {
            timeline.count("frame-delayed");
            self.network.suspend(route);
            return None;
        }

        let (frame, next_us) = self.network.take(route, timeline.now_us)?;
        if let Some(at_us) = next_us {
            timeline.at(at_us, self.delivery(route));
        }
        Some(frame)
    }

    /// Starts the idle timeout on links that just went silent, and resumes routes that can deliver again. Must be called
    /// whenever a partition or a gateway suspension starts or ends.
    pub(crate) fn follow_paths(&mut self, timeline: &mut Timeline, hosts: &[Host]) {
        let since_us = timeline.now_us;
        for other in 0..hosts.len() {
            for one in 0..other {
                if !self.network.is_up(one, other) {
                    continue;
                }

                let is_silent = !self.is_passable(&hosts[one], &hosts[other]);
                if self.network.set_silent(one, other, is_silent, since_us) {
                    let timeout = LinkEvent::LinkTimeout {
                        one,
                        other,
                        since_us,
                    };
                    timeline.after(idle_timeout_us(timeline), timeout);
                }

                self.resume_routes(timeline, one, &hosts[other]);
                self.resume_routes(timeline, other, &hosts[one]);
            }
        }
    }

    /// Resumes the suspended routes in one direction of a link, if frames can be delivered again.
    fn resume_routes(&mut self, timeline: &mut Timeline, from: usize, receiver: &Host) {
        let to = receiver.index;
        if !self.network.is_reachable(from, to) || receiver.is_paused() {
            return;
        }

        for class in Class::ALL {
            let route = Route { from, to, class };
            if self.network.resume(route) {
                timeline.after(self.random.below(RETRANSMIT_US), self.delivery(route));
            }
        }
    }

    /// Gracefully closes a link at a node's request. The link stays up until the node's last frame arrives.
    pub(crate) fn close(&mut self, timeline: &mut Timeline, one: usize, peer: ReplicaId) {
        let Some(other) = self.linked(one, peer) else {
            return;
        };

        let last_arrival_us = self.network.close(one, other).unwrap_or(0);
        let connection = self.network.connection(one, other);
        let closed = LinkEvent::LinkClosed {
            one,
            other,
            connection,
        };
        timeline.at(last_arrival_us.max(timeline.now_us) + 1, closed);
    }

    /// Breaks a link. Each end notices independently, within `delay_us_max`.
    pub(crate) fn break_link(
        &mut self,
        timeline: &mut Timeline,
        one: usize,
        other: usize,
        delay_us_max: u64,
    ) {
        if self.network.disconnect(one, other) {
            self.leave_half_open(timeline, one, other, delay_us_max);
            self.leave_half_open(timeline, other, one, delay_us_max);
        }
    }

    /// Ends a gateway's use of its replica ID, which breaks all its links. Each peer notices within `delay_us_max`.
    pub(crate) fn retire(&mut self, timeline: &mut Timeline, gateway: usize, delay_us_max: u64) {
        let Some(replica_id) = self.replica_ids[gateway] else {
            return;
        };
        for other in self.others(gateway) {
            if self.network.disconnect(gateway, other) {
                self.leave_half_open(timeline, other, gateway, delay_us_max);
                self.report_gone(timeline, other, replica_id);
            }
        }

        self.replica_ids[gateway] = None;
        self.half_open[gateway].clear();
        self.blocked[gateway].clear();
    }

    /// Marks the link from `node` to `peer` as half-open, and schedules `node` to notice within `delay_us_max`.
    fn leave_half_open(
        &mut self,
        timeline: &mut Timeline,
        node: usize,
        peer: usize,
        delay_us_max: u64,
    ) {
        let Some(replica_id) = self.replica_ids[peer] else {
            return;
        };

        // Tag the notification with the current event number, so that it cannot affect a later connection.
        let number = timeline.events;
        self.half_open[node].insert(replica_id, number);
        let down = LinkEvent::LinkDown {
            node,
            replica_id,
            number,
        };
        timeline.after(self.random.below(delay_us_max + 1), down);
    }

    /// Tells `node` that a peer is alive, after the usual gossip delay of 100 to 600 ms.
    pub(crate) fn report_up(&mut self, timeline: &mut Timeline, node: usize, peer: ReplicaId) {
        let member = Member::Up(peer);
        let delay_us = self.member_delay_us(timeline, 100_000, 600_000);
        timeline.after(delay_us, LinkEvent::Member { node, member });
    }

    /// Tells `node` that a replica ID is gone, after a failure detection delay of 0.8 to 2 s.
    fn report_gone(&mut self, timeline: &mut Timeline, node: usize, replica_id: ReplicaId) {
        let delay_us = self.member_delay_us(timeline, 800_000, 2_000_000);
        timeline.after(delay_us, LinkEvent::MemberDown { node, replica_id });
    }

    /// Sends every gateway accurate membership reports, to override any false ones from the fault phase.
    pub(crate) fn report_true_members(&mut self, timeline: &mut Timeline, hosts: &[Host]) {
        for node in 0..hosts.len() {
            for other in self.others(node) {
                if let Some(replica_id) = hosts[other].replica_id() {
                    self.report_up(timeline, node, replica_id);
                }
                if let Some(replica_id) = hosts[other].retired_replica_id {
                    self.report_gone(timeline, node, replica_id);
                }
            }
        }
    }

    /// Draws the delay of a membership report. During the fault phase, the plan can add to it.
    pub(crate) fn member_delay_us(&mut self, timeline: &Timeline, us_min: u64, us_max: u64) -> u64 {
        let delay_us = self.member_random.between(us_min, us_max);
        if timeline.is_recovering() {
            return delay_us;
        }
        delay_us + timeline.plan.member_delay_ms * 1_000
    }
}

/// Returns how long a silent link stays up.
pub(crate) const fn idle_timeout_us(timeline: &Timeline) -> u64 {
    timeline.plan.links.idle_timeout_ms * 1_000
}
