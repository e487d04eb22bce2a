//! [`Transport`] tells the nodes what happens on their links: frames, handshakes, failures and backpressure.

use covey_crdt::id::ReplicaId;
use covey_mesh::class::Class;
use covey_mesh::input::{Input, Link, Member};

use super::mesh::Mesh;
use crate::network::Route;
use crate::world::event::LinkEvent;
use crate::world::links::{CLOSE_US, idle_timeout_us};
use crate::world::timeline::Timeline;

/// Once a working link is this old, a new connection with the same replica ID can no longer replace it.
const SETTLED_US: u64 = 4_000_000;

/// Handles the events that lead from the links to the nodes.
pub(crate) struct Transport<'a> {
    pub(crate) timeline: &'a mut Timeline,
    pub(crate) mesh: &'a mut Mesh,
}

impl Transport<'_> {
    /// Passes an event to the links, or to the node that it concerns.
    pub(crate) fn handle(&mut self, event: LinkEvent) {
        let Mesh { hosts, links, .. } = self.mesh;
        match event {
            LinkEvent::Dial { one, other } => links.dial(self.timeline, hosts, one, other),
            LinkEvent::Connected {
                one,
                other,
                replica_ids,
            } => self.connect(one, other, replica_ids),
            LinkEvent::LinkTimeout {
                one,
                other,
                since_us,
            } => {
                // The link breaks only if it has been continuously silent.
                if links.network.is_up(one, other)
                    && links.network.silent_since_us(one, other) == Some(since_us)
                {
                    self.timeline.count("link-timeout");
                    links.break_link(self.timeline, one, other, idle_timeout_us(self.timeline));
                }
            }
            LinkEvent::LinkClosed {
                one,
                other,
                connection,
            } => {
                // The gateways may have reconnected since the graceful close began.
                if links.network.connection(one, other) == connection {
                    links.break_link(self.timeline, one, other, CLOSE_US);
                }
            }
            LinkEvent::LinkDown {
                node,
                replica_id,
                number,
            } => {
                // A later connection may have superseded the notification.
                if links.half_open[node].get(&replica_id) == Some(&number) {
                    self.report_down(node, replica_id);
                }
            }
            LinkEvent::Member { node, member } => self.input(node, Input::Member(member)),
            LinkEvent::MemberDown { node, replica_id } => {
                if links.users(replica_id).count() == 0 {
                    self.input(node, Input::Member(Member::Down(replica_id)));
                }
            }
            LinkEvent::ReplicaIdTaken { node, replica_id } => {
                if links.users(replica_id).count() > 1 {
                    self.input(node, Input::ReplicaIdTaken);
                }
            }
            LinkEvent::CheckBlocked { node, to } => self.check_blocked(node, to),
        }
    }

    /// Delivers a route's next frame, if it can get through.
    pub(crate) fn deliver(&mut self, route: Route) {
        let Mesh { hosts, links, .. } = self.mesh;
        let Route { from, to, class } = route;
        let Some(frame) = links.receive(self.timeline, route, &hosts[to]) else {
            return;
        };
        if self.timeline.is_checked() {
            let reports = &mut self.mesh.checkers.reports;
            reports.record_arrival(self.timeline.now_us, to, &frame);
        }

        // Every working link carries control frames regularly, so they stand in for the driver's periodic measurement.
        if class == Class::Control
            && let Some(node) = &mut hosts[to].node
        {
            node.set_link_quality(frame.sender, links.network.quality(to, from));
        }

        let received = Input::Received {
            from: frame.sender,
            bytes: frame.bytes,
        };
        self.input(to, received);
    }

    /// Completes a handshake, provided that the same two processes are still running and can reach each other.
    fn connect(&mut self, one: usize, other: usize, replica_ids: (ReplicaId, ReplicaId)) {
        let (one_id, other_id) = replica_ids;
        let is_possible = |mesh: &Mesh| {
            mesh.links.can_connect(&mesh.hosts[one], &mesh.hosts[other]) == Some(replica_ids)
        };
        if !is_possible(self.mesh)
            || !self.accept(one, other_id, other)
            || !self.accept(other, one_id, one)
        {
            return;
        }

        // A half-open link is reported as down before the new connection replaces it.
        for (gateway, peer) in [(one, other_id), (other, one_id)] {
            if self.mesh.links.half_open[gateway].contains_key(&peer) {
                self.timeline.count("link-replaced");
                self.report_down(gateway, peer);
            }
        }

        // Check again, because a node may have changed its replica ID while handling the inputs above.
        if !is_possible(self.mesh) || !self.mesh.links.connect(self.timeline.now_us, one, other) {
            return;
        }

        self.report(one, Link::Up(other_id));
        self.report(other, Link::Up(one_id));
        self.mesh.links.report_up(self.timeline, one, other_id);
        self.mesh.links.report_up(self.timeline, other, one_id);
    }

    /// Decides whether `gateway` accepts a connection from `peer`, which presents `replica_id`.
    ///
    /// If another process with that replica ID has an established, working link, `peer` is rejected and told that its
    /// ID is taken (rule P12). A recent or silent link is replaced instead.
    fn accept(&mut self, gateway: usize, replica_id: ReplicaId, peer: usize) -> bool {
        let links = &mut self.mesh.links;
        let linked = links.linked(gateway, replica_id);
        let Some(incumbent) = linked.filter(|user| *user != peer) else {
            return true;
        };

        let age_us = self.timeline.now_us - links.network.connected_us(gateway, incumbent);
        if age_us >= SETTLED_US && links.network.silent_since_us(gateway, incumbent).is_none() {
            self.input(peer, Input::ReplicaIdTaken);
            return false;
        }

        links.break_link(self.timeline, gateway, incumbent, 0);
        true
    }

    fn report_down(&mut self, gateway: usize, peer: ReplicaId) {
        self.mesh.links.half_open[gateway].remove(&peer);
        self.mesh.links.blocked[gateway].remove(&peer);
        self.report(gateway, Link::Down(peer));
    }

    /// Tells a node to stop pushing updates to a peer whose send queue is nearly full. Reschedules itself until the
    /// queue has drained, and then unblocks the node.
    fn check_blocked(&mut self, node: usize, to: usize) {
        let links = &mut self.mesh.links;
        let is_blocked = links.network.is_up(node, to) && links.network.is_blocked(node, to);
        let Some(peer) = links.replica_ids[to].filter(|_| is_blocked) else {
            return;
        };

        if links.blocked[node].insert(peer) {
            self.timeline.count("blocked");
            self.report(node, Link::Blocked(peer));
        }

        let links = &mut self.mesh.links;
        if let Err(wait_us) = links.network.unblock(node, to, self.timeline.now_us) {
            self.timeline
                .after(wait_us, LinkEvent::CheckBlocked { node, to });
        } else if links.blocked[node].remove(&peer) {
            self.report_writable(node, peer);
        }
    }

    /// Releases all backpressure on a gateway.
    pub(crate) fn unblock_all(&mut self, gateway: usize) {
        for peer in std::mem::take(&mut self.mesh.links.blocked[gateway]) {
            self.report_writable(gateway, peer);
        }
    }

    fn report_writable(&mut self, gateway: usize, peer: ReplicaId) {
        self.timeline.count("writable");
        self.report(gateway, Link::Writable(peer));
    }

    fn report(&mut self, gateway: usize, link: Link) {
        self.input(gateway, Input::Link(link));
    }

    fn input(&mut self, gateway: usize, input: Input) {
        self.mesh.handle(self.timeline, gateway, input);
    }
}
