//! Connections between gateways: attempts, timeouts, and the time at which each side notices that a link is down;
//! reports of the membership service.

use covey_crdt::id::ReplicaId;
use covey_mesh::input::{Input, Link, Member};

use super::World;
use super::event::Event;

/// A link that is older than this and delivers frames is not replaced by a new connection of the same replica ID, in
/// microseconds.
const SETTLED_US: u64 = 4_000_000;

impl World {
    /// Returns the gateway with this replica ID that is connected with `from`.
    pub(super) fn linked_slot(&self, from: usize, replica_id: ReplicaId) -> Option<usize> {
        (0..self.replica_ids.len()).find(|slot| {
            self.replica_ids[*slot] == Some(replica_id) && self.network.is_up(from, *slot)
        })
    }

    fn can_connect(&self, one: usize, other: usize) -> Option<(ReplicaId, ReplicaId)> {
        let (a, b) = (self.replica_ids[one]?, self.replica_ids[other]?);
        let is_paused = self.slots[one].is_paused() || self.slots[other].is_paused();
        let is_possible = a != b && !is_paused && self.network.passes_both(one, other);
        (is_possible && !self.network.is_up(one, other)).then_some((a, b))
    }

    pub(super) fn dial(&mut self, one: usize, other: usize) {
        let (least_ms, most_ms) = self.plan.links.redial_ms;
        let again = self.random.links.between(least_ms * 1_000, most_ms * 1_000);
        self.after(again, Event::Dial { one, other });
        if let Some(replica_ids) = self.can_connect(one, other) {
            let took_us = self.plan.links.handshake_delays * self.network.delay_ms() * 1_000;
            self.after(
                took_us,
                Event::Connected {
                    one,
                    other,
                    replica_ids,
                },
            );
        }
    }

    /// Completes a handshake if both processes still run and reach each other.
    pub(super) fn connected(
        &mut self,
        one: usize,
        other: usize,
        replica_ids: (ReplicaId, ReplicaId),
    ) {
        if self.can_connect(one, other) != Some(replica_ids) {
            return;
        }
        for (node, replica_id, peer) in [(one, replica_ids.1, other), (other, replica_ids.0, one)] {
            if !self.accepts(node, replica_id, peer) {
                return;
            }
        }
        self.replace_half_open(one, replica_ids.1);
        self.replace_half_open(other, replica_ids.0);
        if self.can_connect(one, other) != Some(replica_ids)
            || !self.network.connect(one, other, self.now_us)
        {
            return;
        }
        self.handle(one, Input::Link(Link::Up(replica_ids.1)));
        self.handle(other, Input::Link(Link::Up(replica_ids.0)));
        self.report_member(one, Member::Up(replica_ids.1), 100_000, 600_000);
        self.report_member(other, Member::Up(replica_ids.0), 100_000, 600_000);
    }

    /// Returns whether `node` accepts a connection of `peer`. If another process with the same replica ID is connected
    /// and delivers frames, `peer` learns that its replica ID is taken (P16). Otherwise the old connection is replaced.
    fn accepts(&mut self, node: usize, replica_id: ReplicaId, peer: usize) -> bool {
        let Some(rival) = self
            .linked_slot(node, replica_id)
            .filter(|slot| *slot != peer)
        else {
            return true;
        };
        let age_us = self.now_us - self.network.connected_us(node, rival);
        if age_us >= SETTLED_US && self.network.silent_since_us(node, rival).is_none() {
            self.handle(peer, Input::ReplicaIdTaken);
            return false;
        }
        self.break_link(node, rival, 0);
        true
    }

    /// Reports the old link as down if a gateway has not noticed it before the new connection.
    fn replace_half_open(&mut self, node: usize, replica_id: ReplicaId) {
        if self.half_open.contains_key(&(node, replica_id)) {
            self.increment_counter("link-replaced");
            self.report_down_now(node, replica_id);
        }
    }

    fn report_down_now(&mut self, node: usize, replica_id: ReplicaId) {
        if self.half_open.remove(&(node, replica_id)).is_some() {
            self.slots[node].blocked.remove(&replica_id);
            self.handle(node, Input::Link(Link::Down(replica_id)));
        }
    }

    /// Sends a report of the membership service after a random time.
    pub(super) fn report_member(
        &mut self,
        node: usize,
        member: Member,
        least_us: u64,
        most_us: u64,
    ) {
        let us = self.random.members.between(least_us, most_us) + self.member_delay_us();
        self.after(us, Event::Member { node, member });
    }

    /// Lets the membership service notice that a replica ID has ended.
    pub(super) fn report_ended(&mut self, node: usize, replica_id: ReplicaId) {
        let us = self.random.members.between(800_000, 2_000_000) + self.member_delay_us();
        self.after(us, Event::MemberDown { node, replica_id });
    }

    const fn member_delay_us(&self) -> u64 {
        if self.is_recovering {
            0
        } else {
            self.plan.member_delay_ms * 1_000
        }
    }

    /// Breaks a link. Both gateways notice it within `most_us`, at different times.
    pub(super) fn break_link(&mut self, one: usize, other: usize, most_us: u64) {
        if !self.network.disconnect(one, other) {
            return;
        }
        for (node, peer) in [(one, other), (other, one)] {
            if let Some(replica_id) = self.replica_ids[peer] {
                self.report_down(node, replica_id, most_us);
            }
        }
    }

    /// Lets a gateway notice within `most_us` that its link with a replica ID is down.
    pub(super) fn report_down(&mut self, node: usize, replica_id: ReplicaId, most_us: u64) {
        let number = self.outcome.events;
        self.half_open.insert((node, replica_id), number);
        let us = self.random.links.below(most_us + 1);
        self.after(
            us,
            Event::LinkDown {
                node,
                replica_id,
                number,
            },
        );
    }

    pub(super) fn link_down(&mut self, node: usize, replica_id: ReplicaId, number: u64) {
        if self.half_open.get(&(node, replica_id)) == Some(&number) {
            self.report_down_now(node, replica_id);
        }
    }

    /// Closes a link at the request of a node. Frames that the node has sent still arrive.
    pub(super) fn close(&mut self, node: usize, peer: ReplicaId) {
        let Some(other) = self.linked_slot(node, peer) else {
            return;
        };
        let at_us = self
            .network
            .close(node, other)
            .unwrap_or(0)
            .max(self.now_us)
            + 1;
        let connection = self.network.connection(node, other);
        self.at(
            at_us,
            Event::LinkClosed {
                one: node,
                other,
                connection,
            },
        );
    }

    pub(super) fn link_closed(&mut self, one: usize, other: usize, connection: u32) {
        if self.network.connection(one, other) == connection {
            self.break_link(one, other, 200_000);
        }
    }

    pub(super) fn link_timeout(&mut self, one: usize, other: usize, since_us: u64) {
        if self.network.is_up(one, other)
            && self.network.silent_since_us(one, other) == Some(since_us)
        {
            self.increment_counter("link-timeout");
            self.break_link(one, other, self.plan.links.idle_timeout_ms * 1_000);
        }
    }

    /// Reports to a gateway that another process uses its replica ID, if no peer has noticed it.
    pub(super) fn replica_id_taken(&mut self, node: usize, replica_id: ReplicaId) {
        if self
            .replica_ids
            .iter()
            .filter(|other| **other == Some(replica_id))
            .count()
            > 1
        {
            self.handle(node, Input::ReplicaIdTaken);
        }
    }
}
