//! The lifecycle of links between gateways: dialing, handshakes, timeouts and membership reports.
//!
//! The two ends of a broken link notice the failure at different times. Until a gateway notices, its end is
//! *half-open*. The simulator identifies gateways by slot index, while gateways know each other by replica ID, which
//! changes on every restart. A cloned machine has the same replica ID as its original.

use covey_crdt::id::ReplicaId;
use covey_mesh::input::{Input, Link, Member};

use super::World;
use super::event::Event;

/// Once a working link is this old, a new connection with the same replica ID can no longer replace it.
const SETTLED_US: u64 = 4_000_000;
/// The maximum time for a peer to notice a graceful close.
pub(super) const CLOSE_US: u64 = 200_000;

impl World {
    /// Returns the index of the gateway that uses `replica_id` and is connected to `from`.
    pub(super) fn linked_slot(&self, from: usize, replica_id: ReplicaId) -> Option<usize> {
        (0..self.replica_ids.len()).find(|slot| {
            self.replica_ids[*slot] == Some(replica_id) && self.network.is_up(from, *slot)
        })
    }

    /// Returns whether the network is too slow for two gateways to complete a handshake.
    pub(crate) fn is_too_slow_to_connect(&self, one: usize, other: usize) -> bool {
        self.network.is_too_slow_to_connect(one, other)
    }

    /// Returns both replica IDs if two gateways are running, can reach each other and are not yet connected.
    fn can_connect(&self, one: usize, other: usize) -> Option<(ReplicaId, ReplicaId)> {
        let one_id = self.replica_ids[one]?;
        let other_id = self.replica_ids[other]?;

        let is_paused = self.slots[one].is_paused() || self.slots[other].is_paused();
        let is_possible =
            one_id != other_id && !is_paused && self.network.are_mutually_reachable(one, other);
        (is_possible && !self.network.is_up(one, other)).then_some((one_id, other_id))
    }

    /// Starts a handshake if the two gateways can connect, and always schedules the next attempt.
    pub(super) fn dial(&mut self, one: usize, other: usize) {
        self.meter_background(one, other);

        let (redial_ms_min, redial_ms_max) = self.plan.links.redial_ms;
        let redial_us = self
            .random
            .links
            .between(redial_ms_min * 1_000, redial_ms_max * 1_000);
        self.schedule_after(redial_us, Event::Dial { one, other });

        let flights = self.plan.links.handshake_delays;
        if let Some(replica_ids) = self.can_connect(one, other)
            && let Some(handshake_us) = self.network.handshake_us(one, other, flights)
        {
            self.schedule_after(
                handshake_us,
                Event::Connected {
                    one,
                    other,
                    replica_ids,
                },
            );
        }
    }

    /// Completes a handshake, provided that the same two processes are still running and can reach each other.
    pub(super) fn connected(
        &mut self,
        one: usize,
        other: usize,
        replica_ids: (ReplicaId, ReplicaId),
    ) {
        let (one_id, other_id) = replica_ids;
        if self.can_connect(one, other) != Some(replica_ids) {
            return;
        }
        if !self.accept_connection(one, other_id, other)
            || !self.accept_connection(other, one_id, one)
        {
            return;
        }

        self.replace_half_open(one, other_id);
        self.replace_half_open(other, one_id);

        // Check again, because a node may have changed its replica ID while handling the inputs above.
        if self.can_connect(one, other) != Some(replica_ids)
            || !self.network.connect(one, other, self.now_us)
        {
            return;
        }

        self.meter_handshake(one, other);
        self.handle(one, Input::Link(Link::Up(other_id)));
        self.handle(other, Input::Link(Link::Up(one_id)));
        self.report_member_up(one, other_id);
        self.report_member_up(other, one_id);
    }

    /// Decides whether `node` accepts a connection from `peer`, which presents `replica_id`.
    ///
    /// If another process with that replica ID has an established, working link, `peer` is rejected and told that its
    /// ID is taken (rule P12). A recent or silent link is replaced instead.
    fn accept_connection(&mut self, node: usize, replica_id: ReplicaId, peer: usize) -> bool {
        let Some(incumbent) = self
            .linked_slot(node, replica_id)
            .filter(|slot| *slot != peer)
        else {
            return true;
        };

        let age_us = self.now_us - self.network.connected_us(node, incumbent);
        if age_us >= SETTLED_US && self.network.silent_since_us(node, incumbent).is_none() {
            self.handle(peer, Input::ReplicaIdTaken);
            return false;
        }

        self.break_link(node, incumbent, 0);
        true
    }

    /// Reports a half-open link as down before a new connection replaces it.
    fn replace_half_open(&mut self, node: usize, replica_id: ReplicaId) {
        if self.half_open.contains_key(&(node, replica_id)) {
            self.increment_counter("link-replaced");
            self.report_down_now(node, replica_id);
        }
    }

    /// Tells a node that its link to `replica_id` is down, if that link is half-open.
    fn report_down_now(&mut self, node: usize, replica_id: ReplicaId) {
        if self.half_open.remove(&(node, replica_id)).is_some() {
            self.slots[node].blocked.remove(&replica_id);
            self.handle(node, Input::Link(Link::Down(replica_id)));
        }
    }

    /// Delivers a membership report to `node` after a random delay.
    pub(super) fn report_member(
        &mut self,
        node: usize,
        member: Member,
        delay_us_min: u64,
        delay_us_max: u64,
    ) {
        let delay_us =
            self.random.members.between(delay_us_min, delay_us_max) + self.member_delay_us();
        self.schedule_after(delay_us, Event::Member { node, member });
    }

    /// Tells `node` that a peer is alive, after the usual gossip delay of 100 to 600 ms.
    pub(super) fn report_member_up(&mut self, node: usize, replica_id: ReplicaId) {
        self.report_member(node, Member::Up(replica_id), 100_000, 600_000);
    }

    /// Tells `node` that a replica ID is gone, after a failure detection delay of 0.8 to 2 s.
    pub(super) fn report_replica_gone(&mut self, node: usize, replica_id: ReplicaId) {
        let delay_us = self.random.members.between(800_000, 2_000_000) + self.member_delay_us();
        self.schedule_after(delay_us, Event::MemberDown { node, replica_id });
    }

    /// Returns the extra delay that the plan adds to membership reports during the fault phase.
    const fn member_delay_us(&self) -> u64 {
        if self.is_recovering {
            0
        } else {
            self.plan.member_delay_ms * 1_000
        }
    }

    /// Breaks a link. Each end notices independently, within `delay_us_max`.
    pub(super) fn break_link(&mut self, one: usize, other: usize, delay_us_max: u64) {
        if !self.network.disconnect(one, other) {
            return;
        }

        for (node, peer) in [(one, other), (other, one)] {
            if let Some(replica_id) = self.replica_ids[peer] {
                self.schedule_link_down(node, replica_id, delay_us_max);
            }
        }
    }

    /// Marks a gateway's link to `replica_id` as half-open, and schedules the gateway to notice within `delay_us_max`.
    pub(super) fn schedule_link_down(
        &mut self,
        node: usize,
        replica_id: ReplicaId,
        delay_us_max: u64,
    ) {
        // Tag the notification with the current event number, so that it cannot affect a later connection.
        let number = self.outcome.events;
        self.half_open.insert((node, replica_id), number);

        let delay_us = self.random.links.below(delay_us_max + 1);
        self.schedule_after(
            delay_us,
            Event::LinkDown {
                node,
                replica_id,
                number,
            },
        );
    }

    /// Delivers a link-down notification, unless it was superseded.
    pub(super) fn link_down(&mut self, node: usize, replica_id: ReplicaId, number: u64) {
        if self.half_open.get(&(node, replica_id)) == Some(&number) {
            self.report_down_now(node, replica_id);
        }
    }

    /// Gracefully closes a link at a node's request. The link stays up until the node's last frame arrives.
    pub(super) fn close(&mut self, node: usize, peer: ReplicaId) {
        let Some(other) = self.linked_slot(node, peer) else {
            return;
        };

        let last_arrival_us = self.network.close(node, other).unwrap_or(0);
        let at_us = last_arrival_us.max(self.now_us) + 1;
        let connection = self.network.connection(node, other);
        self.schedule_at(
            at_us,
            Event::LinkClosed {
                one: node,
                other,
                connection,
            },
        );
    }

    /// Completes a graceful close, unless the gateways have reconnected in the meantime.
    pub(super) fn link_closed(&mut self, one: usize, other: usize, connection: u32) {
        if self.network.connection(one, other) == connection {
            self.break_link(one, other, CLOSE_US);
        }
    }

    /// Breaks a link if it has been continuously silent since `since_us`.
    pub(super) fn link_timeout(&mut self, one: usize, other: usize, since_us: u64) {
        if self.network.is_up(one, other)
            && self.network.silent_since_us(one, other) == Some(since_us)
        {
            self.increment_counter("link-timeout");
            self.break_link(one, other, self.plan.links.idle_timeout_ms * 1_000);
        }
    }

    /// Tells a gateway that another process is using its replica ID, if the conflict still exists.
    pub(super) fn replica_id_taken(&mut self, node: usize, replica_id: ReplicaId) {
        let processes_with_id = self
            .replica_ids
            .iter()
            .filter(|id| **id == Some(replica_id));
        if processes_with_id.count() > 1 {
            self.handle(node, Input::ReplicaIdTaken);
        }
    }
}
