//! The lifecycle of gateway processes: starting, crashing, suspending, and restoring or cloning a machine snapshot.
//! Graceful shutdowns are in [`super::shutdowns`].
//!
//! A `slot` is the index of a gateway's simulated machine, and a node is the mesh state machine running on it. Each
//! start gets a new replica ID, the identity under which the node writes. Snapshots are hazardous because they bring
//! back a replica ID that has already been used.

use std::time::Duration;

use covey_crdt::id::ReplicaId;
use covey_crdt::timestamp::MeshMs;
use covey_mesh::host::Host;
use covey_mesh::input::{Input, Link, Load, Local, MonoTime};
use covey_mesh::node::{Node, NodeConfig};

use super::Checks;
use super::World;
use super::event::{Event, FollowUp};
use super::links::CLOSE_US;
use super::slot::MachineSnapshot;
use crate::check::invariants::i22_removals::WorkerList;
use crate::check::invariants::{HighWater, PeerPending, ReadIndex};
use crate::kernel::Random;
use crate::scenario::Defect;

impl World {
    /// Breaks all of a gateway's links. Each peer notices within `delay_us_max`.
    fn break_links(&mut self, slot: usize, replica_id: ReplicaId, delay_us_max: u64) {
        for other in 0..self.slots.len() {
            if other != slot && self.network.disconnect(slot, other) {
                self.schedule_link_down(other, replica_id, delay_us_max);
                self.report_replica_gone(other, replica_id);
            }
        }

        self.half_open.retain(|(node, _), _| *node != slot);
        self.slots[slot].blocked.clear();
    }

    /// Kills a gateway process, if it is running. Peers may take up to the idle timeout to notice.
    pub(super) fn stop(&mut self, slot: usize) {
        let Some(replica_id) = self.replica_ids[slot].take() else {
            return;
        };

        self.kill_router(slot);
        self.drop_subscribers(slot);
        self.break_links(slot, replica_id, self.plan.links.idle_timeout_ms * 1_000);

        if let Some(propagation) = &mut self.propagation {
            propagation.observe_stop(slot);
        }

        let state = &mut self.slots[slot];
        state.node = None;
        state.disk.abandon_save();
        state.timer_us = None;
        state.paused_until_us = None;
        state.postponed.clear();
        state.shutdown = None;
        state.retired_replica_id = Some(replica_id);
    }

    /// Generates a replica ID with a start time later than `after_ms`, and a random stream for the node. The random
    /// bits depend only on the seed, the slot and how many IDs the slot has used.
    fn next_replica_id(&mut self, slot: usize, after_ms: u64) -> (ReplicaId, Random) {
        let mut random = Random::new(
            self.plan.seed,
            &format!("life {slot} {}", self.slots[slot].replica_ids),
        );
        self.slots[slot].replica_ids += 1;

        let started_ms = self.wall_time(slot).0.max(after_ms + 1);
        let random_bits = u128::from(random.next_u64()) << 64 | u128::from(random.next_u64());
        (ReplicaId::new(started_ms, random_bits), random)
    }

    /// Starts a gateway process, unless one is already running or the plan keeps this gateway dead.
    pub(super) fn start(&mut self, slot: usize) {
        let stays_dead = self.is_recovering && self.plan.defect(slot) == Some(Defect::Dead);
        if self.slots[slot].node.is_some() || stays_dead {
            return;
        }

        let (replica_id, mut random) = self.next_replica_id(slot, 0);
        let wall = self.wall_time(slot);
        let zone = self.zone_setting(slot);
        let state = &mut self.slots[slot];
        let config = NodeConfig {
            cluster: "sim".to_owned(),
            placement_ttl: Duration::from_millis(self.plan.idle_ms),
            expect_peers: self.plan.has_mesh(),
            zone,
            ..NodeConfig::new(state.name.clone())
        };

        // Discard what was tracked for the previous process.
        state.process = 0;
        state.mono_zero_us = state.clock.oscillator_us(self.now_us);
        state.latest_time = MeshMs::default();
        state.high_water = HighWater::default();
        state.sent = [(0, 0); 3];
        state.worker_list = WorkerList::default();
        state.local_loads.clear();
        state.local_registers.clear();
        state.peer_loads.clear();
        state.local_pending.clear();
        state.peer_pending = PeerPending::default();
        state.index = (self.options.checks == Checks::Full).then(|| ReadIndex::new(replica_id));

        let mut node = Node::new(
            config,
            replica_id,
            random.next_u64(),
            MonoTime::default(),
            wall,
        );
        node.set_sizes(self.plan.sizes);
        state.node = Some(node);
        self.replica_ids[slot] = Some(replica_id);

        // Load the saved state, discover the workers, and let the node take its first step.
        self.restore_from_disk(slot);
        self.record_new_process(slot, false);
        self.start_router(slot, replica_id);
        self.send_worker_list(slot);
        self.register_feeds(slot);
        self.handle(slot, Input::Elapsed);
        self.probe_all(slot);
    }

    /// Gives a running node a new replica ID without restarting its process. All its links are closed.
    pub(super) fn change_replica_id(&mut self, slot: usize, after_ms: u64) {
        let Some(old) = self.replica_ids[slot] else {
            return;
        };
        self.break_links(slot, old, CLOSE_US);

        let (replica_id, _) = self.next_replica_id(slot, after_ms);
        let mono = self.mono_time(slot);
        let wall = self.wall_time(slot);
        self.replica_ids[slot] = Some(replica_id);
        let state = &mut self.slots[slot];
        state.retired_replica_id = Some(old);
        state.process = 0;
        state.sent = [(0, 0); 3];

        if let Some(node) = &mut state.node {
            node.adopt_replica_id(replica_id, mono, wall);
            if node.vector().replica_ids().len() == 0 {
                // The node discarded its replica.
                state.latest_time = MeshMs::default();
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

    /// Restarts a gateway with the same name as `source`, to simulate a misconfiguration.
    pub(super) fn restart_with_name(&mut self, slot: usize, source: usize) {
        self.stop(slot);
        self.slots[slot].name = self.slots[source].name.clone();
        self.start(slot);
    }

    /// Takes a snapshot of a gateway's machine. Returns `None` if the gateway is not running, or is about to exit.
    fn snapshot_machine(&self, slot: usize) -> Option<Box<MachineSnapshot>> {
        if self.is_leaving(slot) {
            return None;
        }

        let state = &self.slots[slot];
        let node = state.node.clone()?;

        // Collect every peer that the node believes to be connected, even if the link has already broken.
        let linked = (0..self.slots.len()).filter(|other| self.network.is_up(slot, *other));
        let half_open = self
            .half_open
            .keys()
            .filter(|(node, _)| *node == slot)
            .map(|(_, replica_id)| *replica_id);

        // A suspended node has not yet processed these link-down notifications.
        let postponed = state.postponed.iter().filter_map(|input| {
            if let Input::Link(Link::Down(replica_id)) = input {
                Some(*replica_id)
            } else {
                None
            }
        });

        Some(Box::new(MachineSnapshot {
            mono: self.mono_time(slot),
            latest_time: state.latest_time,
            worker_list: state.worker_list.clone(),
            local_loads: state.local_loads.clone(),
            local_registers: state.local_registers.clone(),
            peer_loads: state.peer_loads.clone(),
            local_pending: state.local_pending.clone(),
            peer_pending: state.peer_pending.clone(),
            linked: linked
                .filter_map(|other| self.replica_ids[other])
                .chain(half_open)
                .chain(postponed)
                .collect(),
            node,
        }))
    }

    /// Takes a snapshot of a gateway's machine, and schedules a rollback to it after `after_ms`.
    pub(super) fn schedule_rollback(&mut self, slot: usize, after_ms: u64) {
        if let Some(copy) = self.snapshot_machine(slot) {
            self.slots[slot].copy = Some(copy);
            self.follow_up(after_ms * 1_000, FollowUp::Restore { node: slot });
        }
    }

    /// Rolls a gateway back to its snapshot. The node forgets operations that its peers have already seen.
    pub(super) fn restore(&mut self, slot: usize) {
        if let Some(copy) = self.slots[slot].copy.take() {
            self.increment_counter("restored");
            self.resume_snapshot(slot, *copy);
        }
    }

    /// Replaces the gateway in `slot` with a clone of `source`, including its name and replica ID.
    pub(super) fn clone_machine(&mut self, slot: usize, source: usize) {
        if self.slots[source].is_paused() {
            return;
        }
        if let Some(copy) = self.snapshot_machine(source) {
            self.increment_counter("cloned");
            self.slots[slot].name = self.slots[source].name.clone();
            self.resume_snapshot(slot, *copy);
        }
    }

    /// Replaces a slot's process with one resumed from a snapshot. All its links start out down.
    fn resume_snapshot(&mut self, slot: usize, copy: MachineSnapshot) {
        self.stop(slot);
        self.truth.forget_summaries(slot);

        let replica_id = copy.node.replica_id();
        let process = self
            .oracle
            .copy_process(replica_id, copy.node.vector().seq(replica_id));

        // The snapshot may contain queued operator commands that raise a worker's incarnation. Both processes execute
        // them, so the checks must allow for twice as many.
        for engine in &mut self.engines {
            engine.forced_incarnations *= 2;
        }

        let state = &mut self.slots[slot];
        state.process = process;
        let oscillator_us = state.clock.oscillator_us(self.now_us);
        state.mono_zero_us = oscillator_us.saturating_sub(copy.mono.us);
        state.latest_time = copy.latest_time;
        state.high_water = HighWater::default();
        state.worker_list = copy.worker_list;
        state.local_loads = copy.local_loads;
        state.local_registers = copy.local_registers;
        state.peer_loads = copy.peer_loads;
        state.local_pending = copy.local_pending;
        state.peer_pending = copy.peer_pending;
        state.index = None;
        state.node = Some(copy.node);
        self.replica_ids[slot] = Some(replica_id);
        self.record_new_process(slot, true);

        for peer in copy.linked {
            self.handle(slot, Input::Link(Link::Down(peer)));
        }
        self.withdraw_restored_router(slot);
        self.start_subscribers(slot);
        self.handle(slot, Input::Elapsed);
    }

    /// Withdraws the load and the registers in a snapshot. It has no router, so nothing would keep them up to date.
    fn withdraw_restored_router(&mut self, slot: usize) {
        if self.service.is_none() {
            return;
        }

        for worker in std::mem::take(&mut self.slots[slot].local_loads).into_keys() {
            let load = Load::default();
            self.handle(slot, Input::Local(Local::Load { worker, load }));
        }
        for register in std::mem::take(&mut self.slots[slot].local_registers).into_values() {
            self.handle(slot, Input::Local(Local::Register(register.removed())));
        }
    }

    /// Suspends a running gateway for `for_ms`. Overlapping suspensions last until the latest one ends.
    pub(super) fn pause(&mut self, slot: usize, for_ms: u64) {
        if self.slots[slot].node.is_none() {
            return;
        }

        let until_us = self.now_us + for_ms * 1_000;
        let until = &mut self.slots[slot].paused_until_us;
        *until = Some(until.unwrap_or(0).max(until_us));
        self.schedule_at(until_us, Event::Resume { node: slot });

        self.increment_counter("paused");
        self.paths_changed();
    }

    /// Resumes a gateway, unless its suspension was extended.
    pub(super) fn resume(&mut self, slot: usize) {
        if self.slots[slot]
            .paused_until_us
            .is_some_and(|until_us| until_us <= self.now_us)
        {
            self.end_pause(slot);
        }
    }

    /// Resumes a suspended gateway immediately. Its timers fire first, then it handles the postponed inputs in order,
    /// and finally the network delivers the waiting frames.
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
