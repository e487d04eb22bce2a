//! Drives the mesh nodes, which are state machines without I/O. In one *turn*, a node handles a single input, and the
//! simulator then executes all resulting outputs.
//!
//! Unless checks are disabled, each turn is also checked against the protocol rules and recorded in the oracle, the
//! reference model. A slot is a gateway's simulated machine.

use covey_crdt::change::Change;
use covey_crdt::id::{ReplicaId, WorkerId};
use covey_mesh::class::Class;
use covey_mesh::host::Host;
use covey_mesh::input::{Input, Link, Load, Member};
use covey_mesh::mesh_event::{MeshEvent, RepairReason};
use covey_mesh::node::Node;
use covey_mesh::output::{NewReplicaId, Output};

use super::event::Event;
use super::rules::StateBeforeInput;
use super::{Checks, World};
use crate::check::coverage_counters;
use crate::check::invariants;

impl World {
    /// Runs one turn of a gateway's node. A stopped gateway ignores the input, and a suspended one may postpone it.
    pub(super) fn handle(&mut self, slot_index: usize, input: Input) {
        let mono = self.mono_time(slot_index);
        let wall = self.wall_time(slot_index);
        if let Input::Local(event) = &input
            && self.options.checks > Checks::Off
            && self.slots[slot_index].active_node().is_some()
        {
            self.record_listing(slot_index, event);
            self.record_reset(event);
        }

        let slot = &mut self.slots[slot_index];
        let Some(node) = &mut slot.node else { return };
        if slot.paused_until_us.is_some() {
            return slot.postpone(input);
        }

        if self.options.checks == Checks::Off {
            node.handle(mono, wall, input);
            return self.finish_turn(slot_index);
        }

        // Capture what the checks need before the node consumes the input.
        let lost_peer =
            if let Input::Link(Link::Down(peer)) | Input::Member(Member::Down(peer)) = input {
                Some(peer)
            } else {
                None
            };
        let before = StateBeforeInput::capture(node);
        let retained_before = node.retained_bytes();
        slot.latest_time = slot.latest_time.max(node.time(mono));

        node.handle(mono, wall, input);
        self.outcome.core_events += 1;
        self.outcome
            .violations
            .extend(before.check(slot.name.as_str(), node));
        slot.log_growth
            .add(mono, node.retained_bytes().saturating_sub(retained_before));

        self.check_restored_drains(slot_index);
        self.finish_turn(slot_index);
        if let Some(peer) = lost_peer {
            self.check_withdrawn(slot_index, peer);
        }
    }

    /// Records a node's new state for the checks, executes its outputs and updates its timer.
    pub(super) fn finish_turn(&mut self, slot_index: usize) {
        let slot = &mut self.slots[slot_index];
        let Some(node) = &slot.node else { return };

        if let Some(propagation) = &mut self.propagation {
            propagation.observe_turn(slot_index, node, self.now_us);
        }
        let mut updates = Vec::new();
        if self.options.checks > Checks::Off {
            updates = self.oracle.record_process(node, slot.process);
        }
        if self.options.checks > Checks::Digests {
            let snapshot = invariants::ReplicaSnapshot::from_node(node);
            if slot.replica_snapshot != Some((node.replica_id(), snapshot)) {
                slot.replica_snapshot = Some((node.replica_id(), snapshot));
                self.truth
                    .record_snapshot(self.now_us, node.replica_id(), snapshot);
            }
        }

        for update in &updates {
            self.check_worker_update(slot_index, update);
        }
        self.take_outputs(slot_index);
        self.set_timer(slot_index);
    }

    /// Schedules a timer event for the node's next deadline, unless an earlier one is already pending.
    fn set_timer(&mut self, slot_index: usize) {
        let slot = &mut self.slots[slot_index];
        let Some(deadline) = slot.node.as_ref().and_then(|node| node.next_deadline()) else {
            return;
        };

        let due_us = slot.due_us(deadline).max(self.now_us + 1);
        if slot.timer_us.is_none_or(|timer_us| timer_us > due_us) {
            slot.timer_us = Some(due_us);
            self.schedule_at(due_us, Event::Timer { node: slot_index });
        }
    }

    /// Drains and executes a node's outputs. Also checks that the node sent a bounded number of frames, and that it
    /// closed the link after receiving a malformed frame.
    fn take_outputs(&mut self, slot_index: usize) {
        let Some(replica_id) = self.replica_ids[slot_index] else {
            return;
        };

        let mut outputs = 0;
        let mut frames = 0;
        let mut new_replica_id = None;
        let mut peer_to_close = None;
        while let Some(output) = self.slots[slot_index]
            .node
            .as_mut()
            .and_then(|node| node.poll_output())
        {
            outputs += 1;

            // Forward the output to the router, except for network and KV event I/O, which is simulated here.
            if let Some(gateway) = &mut self.slots[slot_index].gateway
                && !matches!(output, Output::Send { .. } | Output::Feed(_))
            {
                gateway.host.on(output.clone());
            }

            match output {
                Output::Send { to, class, bytes } => {
                    frames += 1;
                    self.count_sent(slot_index, class, bytes.len());
                    self.send(slot_index, replica_id, to, class, bytes);
                }
                Output::Close { peer } => {
                    peer_to_close = peer_to_close.filter(|replica_id| *replica_id != peer);
                    self.close(slot_index, peer);
                }
                Output::Load {
                    replica_id,
                    worker,
                    load,
                } => self.receive_load(slot_index, (replica_id, worker), load),
                Output::Pending {
                    replica_id,
                    worker,
                    hashes,
                } => self.receive_pending(slot_index, (replica_id, worker), hashes),
                // These only matter to the router, which received them above.
                Output::Register { .. } | Output::Time(_) => {}
                Output::MeshEvent(event) => {
                    if let MeshEvent::Malformed { peer, .. } = event {
                        peer_to_close = Some(peer);
                    }
                    self.record_event(slot_index, &event);
                }
                Output::Feed(command) => self.feed_command(slot_index, command),
                Output::Changed(change) => self.receive_change(slot_index, change),
                Output::NewReplicaId { reason, after_ms } => {
                    new_replica_id = Some((reason, after_ms))
                }
            }
        }

        if peer_to_close.is_some() {
            self.report_violation(
                "codec",
                format!(
                    "{} kept a link whose frame did not parse",
                    self.slots[slot_index].name
                ),
            );
        }
        self.outcome.core_events += outputs;
        self.outcome.violations.extend(invariants::check_turn(
            self.slots[slot_index].name.as_str(),
            frames,
        ));

        // Change the replica ID last, because the outputs above belong to the old ID.
        if let Some((reason, after_ms)) = new_replica_id {
            self.adopt_replica_id(slot_index, replica_id, reason, after_ms);
        }
    }

    /// Forwards a replica change to the gateway's KV event subscribers and its lookup index.
    fn receive_change(&mut self, slot_index: usize, change: Change) {
        self.feed_change(slot_index, &change);
        if let Some(index) = &mut self.slots[slot_index].index {
            index.changed(change);
        }
    }

    /// Records a peer's load on a worker for the checks. `None` means that the load was withdrawn.
    fn receive_load(
        &mut self,
        slot_index: usize,
        (peer, worker): (ReplicaId, WorkerId),
        load: Option<Load>,
    ) {
        let slot = &mut self.slots[slot_index];
        if self.options.checks == Checks::Off {
            return;
        }

        let load = load.unwrap_or_default();
        if let Some(index) = &mut slot.index {
            index.load(peer, &worker, load);
        }
        slot.peer_loads.insert((peer, worker), load);
    }

    /// Adds a frame to the global and per-gateway traffic counters.
    fn count_sent(&mut self, slot_index: usize, class: Class, bytes: usize) {
        self.outcome.frames += 1;
        self.outcome.bytes += bytes as u64;

        let (frames, total_bytes) = &mut self.slots[slot_index].sent[class as usize];
        *frames += 1;
        *total_bytes += bytes as u64;
    }

    /// Grants a node's request for a new replica ID, unless its ID has already changed. Checks that the node keeps
    /// its replica.
    fn adopt_replica_id(
        &mut self,
        slot_index: usize,
        old: ReplicaId,
        reason: NewReplicaId,
        after_ms: u64,
    ) {
        self.increment_counter(coverage_counters::for_new_replica_id(reason));
        let had_workers = self.has_workers(slot_index);
        if self.replica_ids[slot_index] == Some(old) {
            self.change_replica_id(slot_index, after_ms);
        }

        if had_workers && self.has_empty_past(slot_index) && reason != NewReplicaId::ClockStepped {
            let message = format!("gw-{slot_index} discarded its replica, but kept its time");
            self.report_violation("I24", message);
        }
    }

    /// Returns whether a gateway has no workers and no ops from before its replica ID. The workers alone prove nothing,
    /// because the gateway may just have removed the last one.
    fn has_empty_past(&self, slot_index: usize) -> bool {
        let node = self.slots[slot_index].node.as_ref();
        let has_earlier_ops = node.is_some_and(|node| {
            let mut writers = node.vector().replica_ids();
            writers.any(|(writer, _)| writer != node.replica_id())
        });
        !has_earlier_ops && !self.has_workers(slot_index)
    }

    /// Returns whether a gateway's replica has any worker.
    fn has_workers(&self, slot_index: usize) -> bool {
        let node = self.slots[slot_index].node.as_ref();
        node.is_some_and(|node| node.replica().counts().workers > 0)
    }

    /// Returns whether a node's state differs from a peer's. A peer that is no longer running counts as different.
    fn differs_from_peer(&self, node: &Node, peer: ReplicaId) -> bool {
        let slot_index = self
            .replica_ids
            .iter()
            .position(|replica_id| *replica_id == Some(peer));
        let peer = slot_index.and_then(|slot_index| self.slots[slot_index].node.as_ref());
        peer.is_none_or(|peer| {
            !invariants::are_equal(&node.replica().expand(), &peer.replica().expand())
        })
    }

    /// Traces, counts and checks a mesh event. Some events also update the oracle or extend the convergence deadline.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "most mesh events have no effect on the checks"
    )]
    fn record_event(&mut self, slot_index: usize, event: &MeshEvent) {
        self.trace_event(slot_index, event);
        let now = self.mono_time(slot_index);
        self.outcome.replication.count(now, event);
        if self.options.checks == Checks::Off {
            return;
        }

        self.increment_counter(coverage_counters::for_mesh_event(event));

        let Some(node) = &self.slots[slot_index].node else {
            return;
        };
        match event {
            MeshEvent::TimeAdopted { step_ms } => self.check_time_step(slot_index, *step_ms),
            MeshEvent::TargetsDropped { .. } => {
                self.oracle.dropped_targets(node);
                self.extend_bound_for_propagation();
            }
            MeshEvent::RepairDone { .. } => self.mark_repaired(slot_index),
            MeshEvent::VectorCut { .. } => self.oracle.cut_vector(node),

            // While no operations were lost, equal version vectors must imply equal state (I1).
            MeshEvent::DigestMismatch { peer }
                if self.oracle.is_exact() && self.differs_from_peer(node, *peer) =>
            {
                self.report_violation(
                    "I1",
                    "two clean replicas with equal vectors have different digests".to_owned(),
                );
            }
            MeshEvent::DigestMismatch { .. } => self.extend_bound_for_propagation(),
            MeshEvent::RepairStarted {
                donor,
                reason: RepairReason::Trimmed,
            } => self.extend_bound_for_slow_donor(*donor),
            MeshEvent::Malformed { .. } => {
                self.report_violation(
                    "codec",
                    format!("{} could not parse a frame", self.slots[slot_index].name),
                );
            }
            _ => {}
        }
    }
}
