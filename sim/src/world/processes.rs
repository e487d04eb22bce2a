//! Processes and replica IDs: start, stop, suspension, new replica IDs, and copies of machines.

use covey_crdt::id::ReplicaId;
use covey_mesh::host::Host;
use covey_mesh::input::{Input, Link, Local, MonoTime};
use covey_mesh::mesh_event::ClockState;
use covey_mesh::node::{Node, NodeConfig};

use super::World;
use super::event::{Event, FollowUp};
use super::outcome::Checks;
use super::slot::MachineCopy;
use crate::check::invariants::{HighWater, PeerPending, ReadIndex};
use crate::kernel::Random;
use crate::scenario::Defect;

/// Peers notice a graceful close within this time, in microseconds.
const CLOSE_US: u64 = 200_000;

impl World {
    /// Breaks all links of a gateway. Each peer notices it within `most_us`.
    fn break_links(&mut self, slot: usize, replica_id: ReplicaId, most_us: u64) {
        for other in 0..self.slots.len() {
            if other != slot && self.network.disconnect(slot, other) {
                self.report_down(other, replica_id, most_us);
                self.report_ended(other, replica_id);
            }
        }
        self.half_open.retain(|(node, _), _| *node != slot);
        self.slots[slot].blocked.clear();
    }

    pub(super) fn stop(&mut self, slot: usize) {
        let Some(replica_id) = self.replica_ids[slot].take() else {
            return;
        };
        self.kill_router(slot);
        self.drop_subscribers(slot);
        self.break_links(slot, replica_id, self.plan.links.idle_timeout_ms * 1_000);
        let state = &mut self.slots[slot];
        state.node = None;
        state.timer_us = None;
        state.paused_until_us = None;
        state.postponed.clear();
        state.ended = Some(replica_id);
    }

    /// Returns the next replica ID of a slot, and random numbers for its node. They depend only on the slot and the
    /// number of its replica IDs.
    fn next_replica_id(&mut self, slot: usize, after_ms: u64) -> (ReplicaId, Random) {
        let mut random = Random::new(
            self.plan.seed,
            &format!("life {slot} {}", self.slots[slot].replica_ids),
        );
        self.slots[slot].replica_ids += 1;
        let started_ms = self.wall(slot).0.max(after_ms + 1);
        let id = u128::from(random.word()) << 64 | u128::from(random.word());
        (ReplicaId::new(started_ms, id), random)
    }

    /// Starts a process if none runs in the slot.
    pub(super) fn start(&mut self, slot: usize) {
        let stays_dead = self.is_recovering && self.plan.defect(slot) == Some(Defect::Dead);
        if self.slots[slot].node.is_some() || stays_dead {
            return;
        }
        let (replica_id, mut random) = self.next_replica_id(slot, 0);
        let wall = self.wall(slot);
        let state = &mut self.slots[slot];
        let config = NodeConfig {
            cluster: "sim".to_owned(),
            placement_ttl_ms: self.plan.idle_ms,
            expect_peers: self.plan.has_mesh(),
            ..NodeConfig::new(state.name.clone())
        };
        state.process = 0;
        state.mono_zero_us = self.now_us;
        state.reported_clock = ClockState::Good;
        state.high_water = HighWater::default();
        state.sent = [(0, 0); 3];
        state.own_loads.clear();
        state.peer_loads.clear();
        state.own_pending.clear();
        state.peer_pending = PeerPending::default();
        state.index = (self.watch.checks == Checks::Full).then(|| ReadIndex::new(replica_id));
        let mut node = Node::new(config, replica_id, random.word(), MonoTime::default(), wall);
        node.set_sizes(self.plan.sizes);
        state.node = Some(node);
        self.replica_ids[slot] = Some(replica_id);
        self.restore_from_disk(slot);
        self.start_router(slot, replica_id);
        self.list_all(slot);
        self.register_feeds(slot);
        self.handle(slot, Input::Elapsed);
        self.probe_all(slot);
    }

    /// Gives a running node a new replica ID. The process and its replica continue.
    pub(super) fn change_replica_id(&mut self, slot: usize, after_ms: u64) {
        let Some(old) = self.replica_ids[slot] else {
            return;
        };
        self.break_links(slot, old, CLOSE_US);
        let (replica_id, _) = self.next_replica_id(slot, after_ms);
        let (mono, wall) = (self.mono(slot), self.wall(slot));
        self.replica_ids[slot] = Some(replica_id);
        let state = &mut self.slots[slot];
        state.ended = Some(old);
        state.process = 0;
        state.sent = [(0, 0); 3];
        if let Some(node) = &mut state.node {
            node.adopt_replica_id(replica_id, mono, wall);
            if node.vector().replica_ids().len() == 0 {
                // The clock has stepped back, so the node discarded its replica.
                state.high_water = HighWater::default();
            }
        }
        if let Some(gateway) = &mut state.gateway {
            gateway.host.replica_id_changed(replica_id);
        }
        self.record_pending(slot);
        self.change_subscriber_replica_id(slot, replica_id);
        self.finish_turn(slot);
    }

    pub(super) fn leave(&mut self, slot: usize) {
        self.dismiss_router(slot);
        self.handle(slot, Input::Local(Local::Leave));
        self.save_at_shutdown(slot);
        self.stop(slot);
    }

    pub(super) fn restart_with_name(&mut self, slot: usize, of: usize) {
        self.stop(slot);
        self.slots[slot].name = self.slots[of].name.clone();
        self.start(slot);
    }

    fn copy(&self, slot: usize) -> Option<Box<MachineCopy>> {
        let state = &self.slots[slot];
        let node = state.node.clone()?;
        let linked = (0..self.slots.len()).filter(|other| self.network.is_up(slot, *other));
        let half_open = self
            .half_open
            .keys()
            .filter(|(node, _)| *node == slot)
            .map(|(_, replica_id)| *replica_id);
        // A suspended node has not processed the end of these links.
        let postponed = state.postponed.iter().filter_map(|input| {
            if let Input::Link(Link::Down(replica_id)) = input {
                Some(*replica_id)
            } else {
                None
            }
        });
        Some(Box::new(MachineCopy {
            mono: self.mono(slot),
            own_loads: state.own_loads.clone(),
            peer_loads: state.peer_loads.clone(),
            own_pending: state.own_pending.clone(),
            peer_pending: state.peer_pending.clone(),
            linked: linked
                .filter_map(|other| self.replica_ids[other])
                .chain(half_open)
                .chain(postponed)
                .collect(),
            node,
        }))
    }

    pub(super) fn save(&mut self, slot: usize, after_ms: u64) {
        if let Some(copy) = self.copy(slot) {
            self.slots[slot].copy = Some(copy);
            self.follow_up(after_ms * 1_000, FollowUp::Restore { node: slot });
        }
    }

    /// Restores a gateway from a snapshot. Its peers have seen its later ops, and the node has no record of them.
    pub(super) fn restore(&mut self, slot: usize) {
        if let Some(copy) = self.slots[slot].copy.take() {
            self.increment_counter("restored");
            self.continue_copy(slot, *copy);
        }
    }

    pub(super) fn clone_machine(&mut self, slot: usize, of: usize) {
        if self.slots[of].is_paused() {
            return;
        }
        if let Some(copy) = self.copy(of) {
            self.increment_counter("cloned");
            self.slots[slot].name = self.slots[of].name.clone();
            self.continue_copy(slot, *copy);
        }
    }

    /// Continues a copied node in a slot. All its links are down.
    fn continue_copy(&mut self, slot: usize, copy: MachineCopy) {
        self.stop(slot);
        self.truth.forget_summaries(slot);
        let replica_id = copy.node.replica_id();
        let process = self
            .oracle
            .copy_process(replica_id, copy.node.vector().seq(replica_id));
        // Both processes execute events that waited for the gateway to join.
        self.engines
            .iter_mut()
            .for_each(|engine| engine.raised *= 2);
        let state = &mut self.slots[slot];
        state.process = process;
        state.mono_zero_us = self.now_us.saturating_sub(copy.mono.us);
        state.reported_clock = copy.node.clock();
        state.high_water = HighWater::default();
        state.own_loads = copy.own_loads;
        state.peer_loads = copy.peer_loads;
        state.own_pending = copy.own_pending;
        state.peer_pending = copy.peer_pending;
        state.index = None;
        state.node = Some(copy.node);
        self.replica_ids[slot] = Some(replica_id);
        for peer in copy.linked {
            self.handle(slot, Input::Link(Link::Down(peer)));
        }
        self.start_subscribers(slot);
        self.handle(slot, Input::Elapsed);
    }

    pub(super) fn pause(&mut self, slot: usize, for_ms: u64) {
        if self.slots[slot].node.is_none() {
            return;
        }
        let until_us = self.now_us + for_ms * 1_000;
        let until = &mut self.slots[slot].paused_until_us;
        *until = Some(until.unwrap_or(0).max(until_us));
        self.at(until_us, Event::Resume { node: slot });
        self.increment_counter("paused");
        self.paths_changed();
    }

    pub(super) fn resume(&mut self, slot: usize) {
        if self.slots[slot]
            .paused_until_us
            .is_some_and(|until_us| until_us <= self.now_us)
        {
            self.end_pause(slot);
        }
    }

    /// Continues a suspended gateway: first its timers, then the postponed inputs in order. Frames follow from the
    /// network.
    pub(super) fn end_pause(&mut self, slot: usize) {
        if self.slots[slot].paused_until_us.take().is_none() {
            return;
        }
        self.truth.record_resume(self.now_us, slot);
        self.handle(slot, Input::Elapsed);
        while let Some(input) = self.slots[slot].postponed.pop_front() {
            self.handle(slot, input);
        }
        self.paths_changed();
    }
}
