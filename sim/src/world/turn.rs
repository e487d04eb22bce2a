//! Turns of a node: one input, then all its outputs.

use covey_crdt::change::Change;
use covey_crdt::id::{ReplicaId, WorkerId};
use covey_mesh::class::Class;
use covey_mesh::host::Host;
use covey_mesh::input::{Input, Link, Load, Member};
use covey_mesh::mesh_event::{MeshEvent, RepairReason};
use covey_mesh::node::Node;
use covey_mesh::output::{NewReplicaId, Output};

use super::event::Event;
use super::rules::Before;
use super::{Checks, World};
use crate::check::coverage_counters;
use crate::check::invariants;

impl World {
    pub(super) fn handle(&mut self, nth: usize, input: Input) {
        let (mono, wall) = (self.mono(nth), self.wall(nth));
        let slot = &mut self.slots[nth];
        let Some(node) = &mut slot.node else { return };
        if slot.paused_until_us.is_some() {
            return slot.postpone(input);
        }
        if self.watch.checks == Checks::Off {
            node.handle(mono, wall, input);
            return self.finish_turn(nth);
        }
        let lost = if let Input::Link(Link::Down(peer)) | Input::Member(Member::Down(peer)) = input
        {
            Some(peer)
        } else {
            None
        };
        let (before, retained) = (Before::of(node), node.retained_bytes());
        node.handle(mono, wall, input);
        self.outcome.core_events += 1;
        self.outcome
            .violations
            .extend(before.check(slot.name.as_str(), node));
        slot.written
            .add(mono, node.retained_bytes().saturating_sub(retained));
        self.finish_turn(nth);
        if let Some(peer) = lost {
            self.check_withdrawn(nth, peer);
        }
    }

    /// Records the new state of a node and executes its outputs.
    pub(super) fn finish_turn(&mut self, nth: usize) {
        let slot = &mut self.slots[nth];
        let Some(node) = &slot.node else { return };
        if self.watch.checks > Checks::Off {
            self.oracle.record_process(node, slot.process);
        }
        if self.watch.checks > Checks::Digests {
            let moment = invariants::ReplicaMoment::of(node);
            if slot.moment != Some((node.replica_id(), moment)) {
                slot.moment = Some((node.replica_id(), moment));
                self.truth
                    .record_moment(self.now_us, node.replica_id(), moment);
            }
        }
        self.take_outputs(nth);
        self.set_timer(nth);
    }

    fn set_timer(&mut self, nth: usize) {
        let slot = &mut self.slots[nth];
        let Some(deadline) = slot.node.as_ref().and_then(|node| node.next_deadline()) else {
            return;
        };
        let at = (slot.mono_zero_us + deadline.us).max(self.now_us + 1);
        if slot.timer_us.is_none_or(|timer| timer > at) {
            slot.timer_us = Some(at);
            self.at(at, Event::Timer { node: nth });
        }
    }

    fn take_outputs(&mut self, nth: usize) {
        let Some(replica_id) = self.replica_ids[nth] else {
            return;
        };
        let (mut outputs, mut frames, mut new_replica_id, mut malformed) = (0, 0, None, None);
        while let Some(output) = self.slots[nth]
            .node
            .as_mut()
            .and_then(|node| node.poll_output())
        {
            outputs += 1;
            // The world runs the links and the subscribers itself.
            if let Some(gateway) = &mut self.slots[nth].gateway
                && !matches!(output, Output::Send { .. } | Output::Feed(_))
            {
                gateway.host.on(output.clone());
            }
            match output {
                Output::Send { to, class, bytes } => {
                    frames += 1;
                    self.count_sent(nth, class, bytes.len());
                    self.trace_frame(nth, class, &bytes);
                    self.send(nth, replica_id, to, class, bytes);
                }
                Output::Close { peer } => {
                    malformed = malformed.filter(|replica_id| *replica_id != peer);
                    self.close(nth, peer);
                }
                Output::Load {
                    replica_id,
                    worker,
                    load,
                } => self.receive_load(nth, (replica_id, worker), load),
                Output::Pending {
                    replica_id,
                    worker,
                    hashes,
                } => self.receive_pending(nth, (replica_id, worker), hashes),
                // Only routers write and read them.
                Output::Register { .. } => {}
                Output::MeshEvent(event) => {
                    if let MeshEvent::Malformed { peer, .. } = event {
                        malformed = Some(peer);
                    }
                    self.record_event(nth, &event);
                }
                Output::Feed(command) => self.feed_command(nth, command),
                Output::Changed(change) => self.receive_change(nth, change),
                Output::NewReplicaId { why, after_ms } => new_replica_id = Some((why, after_ms)),
            }
        }
        if malformed.is_some() {
            self.violation(
                "codec",
                format!(
                    "{} kept a link whose frame did not parse",
                    self.slots[nth].name
                ),
            );
        }
        self.outcome.core_events += outputs;
        self.outcome.violations.extend(invariants::check_turn(
            self.slots[nth].name.as_str(),
            frames,
        ));
        if let Some((why, after_ms)) = new_replica_id {
            self.adopt_replica_id(nth, replica_id, why, after_ms);
        }
    }

    fn receive_change(&mut self, nth: usize, change: Change) {
        self.feed_change(nth, &change);
        if let Some(index) = &mut self.slots[nth].index {
            index.changed(change);
        }
    }

    fn receive_load(&mut self, nth: usize, of: (ReplicaId, WorkerId), load: Option<Load>) {
        let slot = &mut self.slots[nth];
        if self.watch.checks == Checks::Off {
            return;
        }
        let load = load.unwrap_or_default();
        if let Some(index) = &mut slot.index {
            index.load(of.0, &of.1, load);
        }
        slot.peer_loads.insert(of, load);
    }

    fn count_sent(&mut self, nth: usize, class: Class, bytes: usize) {
        self.outcome.frames += 1;
        self.outcome.bytes += bytes as u64;
        let (frames, all) = &mut self.slots[nth].sent[class as usize];
        *frames += 1;
        *all += bytes as u64;
    }

    fn adopt_replica_id(&mut self, nth: usize, old: ReplicaId, why: NewReplicaId, after_ms: u64) {
        self.increment_counter(coverage_counters::of_new_replica_id(why));
        if self.replica_ids[nth] == Some(old) {
            self.change_replica_id(nth, after_ms);
        }
    }

    /// Returns whether the state of a node differs from that of a peer.
    fn differs(&self, node: &Node, peer: ReplicaId) -> bool {
        let nth = self
            .replica_ids
            .iter()
            .position(|replica_id| *replica_id == Some(peer));
        let peer = nth.and_then(|nth| self.slots[nth].node.as_ref());
        peer.is_none_or(|peer| {
            !invariants::are_equal(&node.replica().expand(), &peer.replica().expand())
        })
    }

    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "most mesh events have no effect on the checks"
    )]
    fn record_event(&mut self, nth: usize, event: &MeshEvent) {
        self.trace_event(nth, event);
        if self.watch.checks == Checks::Off {
            return;
        }
        self.check_event(nth, event);
        self.increment_counter(coverage_counters::of_event(event));
        let Some(node) = &self.slots[nth].node else {
            return;
        };
        match event {
            MeshEvent::TargetsDropped { .. } => self.oracle.dropped_targets(node),
            MeshEvent::RepairDone { .. } => self.mark_repaired(nth),
            MeshEvent::VectorCut { .. } => self.oracle.cut_vector(node),
            MeshEvent::DigestMismatch { peer }
                if self.oracle.is_exact() && self.differs(node, *peer) =>
            {
                self.violation(
                    "I1",
                    "two clean replicas with equal vectors have different digests".to_owned(),
                );
            }
            MeshEvent::DigestMismatch { .. } => self.allow_spreading(),
            MeshEvent::RepairStarted {
                donor,
                why: RepairReason::Trimmed,
            } => self.allow_slow_donor(*donor),
            MeshEvent::RemovedAgain { worker } => self.removed_as_unlisted(nth, worker),
            MeshEvent::Malformed { .. } => {
                self.violation(
                    "codec",
                    format!("{} could not parse a frame", self.slots[nth].name),
                );
            }
            _ => {}
        }
    }
}
