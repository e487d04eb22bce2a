//! The recovery phase: all faults end, and the healthy gateways must converge within a bounded time (invariant I10).
//! The plan may leave a minority of gateways with a permanent [`Defect`].
//!
//! The bound grows with the repair work that turns out to be needed. A *repair session* is an anti-entropy transfer
//! from a peer called the *donor*. A `slot` is the index of a gateway's simulated machine.

use covey_crdt::id::ReplicaId;
use covey_mesh::input::Input;

use super::checks::CHECK_US;
use super::event::Event;
use super::{World, bound};
use crate::scenario::{Broken, Cut, Defect};

/// How long it takes a cloned gateway to learn about its duplicate replica ID if no peer detects it first.
const REPLICA_ID_TAKEN_US: u64 = 5_000_000;

// Approximate encoded sizes, for estimating how long a repair session takes.
const SEGMENT_BYTES: u64 = 48;
const RECORD_BYTES: u64 = 64;
const BLOCK_BYTES: u64 = 8;

/// How long a slow gateway keeps stalling after the mesh has converged.
const STALLS_AFTER_CONVERGENCE_MS: u64 = 60_000;

impl World {
    /// Ends the fault phase: heals the network, restores all workers and gateways, and applies the permanent defects.
    pub(super) fn start_recovery(&mut self) {
        self.is_recovering = true;
        self.network.recover();
        self.resend_waiting_frames();

        let healthy: Vec<usize> = (0..self.slots.len())
            .filter(|slot| self.is_healthy(*slot))
            .collect();
        self.end_autoscaling();
        for worker in 0..self.engines.len() {
            self.revive_worker(worker);
        }
        for worker in 0..self.engines.len() {
            let is_listed = healthy.iter().any(|slot| self.lists(*slot, worker));
            let engine = &mut self.engines[worker];
            engine.flaps = false;
            engine.is_removed = false;
            // The healthy gateways must converge without the others, so one of them must reach the worker.
            if !is_listed {
                engine.listed_by = u64::MAX;
            }
        }

        for slot in 0..self.slots.len() {
            // Release all backpressure. `unblock` only notifies the node about peers that are in the set.
            for replica_id in std::mem::take(&mut self.slots[slot].blocked) {
                self.slots[slot].blocked.insert(replica_id);
                self.unblock(slot, replica_id);
            }
            self.recover(slot);
        }
        self.paths_changed();

        for slot in 0..self.slots.len() {
            // A machine restored from a snapshot may have an outdated worker list.
            self.send_worker_list(slot);
            self.register_feeds(slot);
            self.probe_all(slot);
        }

        self.report_true_members();
        self.apply_defects();
        self.outcome.bound_ms += self.repair_ms();
    }

    /// Restores a gateway's wire version and name, and makes sure that it is running. Its clock stays as wrong as it is.
    fn recover(&mut self, slot: usize) {
        self.slots[slot].copy = None;

        self.abort_shutdown(slot);
        self.set_newer_version(slot, false);
        if self.slots[slot].name != self.slots[slot].first_name {
            self.stop(slot);
            self.slots[slot].name = self.slots[slot].first_name.clone();
        }

        self.end_pause(slot);
        self.start(slot);
        self.handle(slot, Input::Elapsed);

        // If clones share a replica ID, all but the first must eventually give it up.
        if let Some(replica_id) = self.replica_ids[slot]
            && self.replica_ids[..slot].contains(&Some(replica_id))
        {
            self.schedule_after(
                REPLICA_ID_TAKEN_US,
                Event::ReplicaIdTaken {
                    node: slot,
                    replica_id,
                },
            );
        }
    }

    /// Sends every gateway accurate membership reports, to override any false ones from the fault phase.
    fn report_true_members(&mut self) {
        for node in 0..self.slots.len() {
            for other in (0..self.slots.len()).filter(|other| *other != node) {
                if let Some(replica_id) = self.replica_ids[other] {
                    self.report_member_up(node, replica_id);
                }
                if let Some(replica_id) = self.slots[other].retired_replica_id {
                    self.report_replica_gone(node, replica_id);
                }
            }
        }
    }

    /// Applies and counts the plan's permanent defects.
    fn apply_defects(&mut self) {
        for index in 0..self.plan.broken.len() {
            let Broken { node, defect } = self.plan.broken[index];
            match defect {
                Defect::Dead => {
                    self.increment_counter("left-dead");
                    self.stop(node);
                }
                Defect::Isolated => self.cut_permanently(Cut::Isolate { node }),
                Defect::NoInbound => self.cut_permanently(Cut::Inbound { node }),
                Defect::NoOutbound => self.cut_permanently(Cut::Outbound { node }),
                Defect::Clock { ms } => {
                    self.increment_counter("left-clock");
                    self.slots[node].clock.step(ms);
                }
                Defect::Slow { .. } => {
                    self.increment_counter("left-slow");
                    self.stall(index);
                }
            }
        }
    }

    /// Starts a network partition that never heals.
    fn cut_permanently(&mut self, cut: Cut) {
        let _ = self.network.cut(cut);
        self.increment_counter("left-cut");
        self.paths_changed();
    }

    /// Suspends a permanently slow gateway and schedules its next stall. `broken` is an index into `plan.broken`.
    pub(super) fn stall(&mut self, broken: usize) {
        let Broken {
            node,
            defect: Defect::Slow { every_ms, for_ms },
        } = self.plan.broken[broken]
        else {
            return;
        };

        // Its peers take over its probes in each stall, so the mesh can only become quiet if the stalls end at last.
        if self.ms_since_convergence() > Some(STALLS_AFTER_CONVERGENCE_MS) {
            return;
        }

        self.pause(node, for_ms);
        self.schedule_after(every_ms * 1_000, Event::Stall { broken });
    }

    /// Returns the worst-case duration of consecutive repair sessions.
    pub(super) fn repair_ms(&self) -> u64 {
        bound::SESSIONS * self.session_ms(0)
    }

    /// Estimates how long a repair session takes to transfer the largest replica, if each reply is delayed by
    /// `stall_ms`.
    fn session_ms(&self, stall_ms: u64) -> u64 {
        let sizes = self.nodes().map(|(_, _, node)| {
            let replica = node.replica();
            let segments: usize = replica
                .holders()
                .map(|(_, _, placed)| placed.segments(None).count())
                .sum();
            let records = replica.counts().workers + replica.counts().removed;
            let bytes = segments as u64 * SEGMENT_BYTES
                + records * RECORD_BYTES
                + replica.chains().blocks() * BLOCK_BYTES;
            (bytes, records)
        });
        let (bytes, records) = sizes.max().unwrap_or_default();

        let mut sizes = self.plan.sizes;
        if let Some(bytes_per_s) = self.network.lowest_bandwidth() {
            sizes.repair_bytes_per_s = sizes.repair_bytes_per_s.min(bytes_per_s);
        }
        let round_trip_ms = self.network.longest_round_trip_ms() + stall_ms;
        bound::session_ms(bytes, records, &sizes, round_trip_ms)
    }

    /// Extends the convergence bound, at most once, when operations turn out to be lost, so that only repair can spread
    /// their effects.
    pub(super) fn extend_bound_for_propagation(&mut self) {
        if self.is_recovering && !self.oracle.is_exact() && !self.needs_propagation {
            self.needs_propagation = true;
            self.outcome.bound_ms +=
                bound::propagation_sessions(self.slots.len()) * self.session_ms(0);
        }
    }

    /// Extends the convergence bound, at most once, if `donor` is permanently slow and has operations that no healthy
    /// gateway can provide.
    pub(super) fn extend_bound_for_slow_donor(&mut self, donor: ReplicaId) {
        if !self.is_recovering || self.needs_slow_donor {
            return;
        }
        let Some((index, _, node)) = self.nodes().find(|(_, _, node)| node.replica_id() == donor)
        else {
            return;
        };
        let Some(Defect::Slow { for_ms, .. }) = self.plan.defect(index) else {
            return;
        };

        let has_unique_ops = node.vector().replica_ids().any(|(origin_id, seq)| {
            let mut healthy = self.nodes().filter(|(index, ..)| self.is_healthy(*index));
            healthy.all(|(_, _, other)| other.vector().seq(origin_id) < seq)
        });
        if has_unique_ops {
            self.needs_slow_donor = true;
            self.outcome.bound_ms += self.session_ms(for_ms);
        }
    }

    /// Checks whether the mesh has converged in time, and whether it stays converged.
    pub(super) fn check_recovery(&mut self) {
        if self.is_draining() {
            // Requests in flight still change the replicated state, so push the deadline back until they finish.
            self.outcome.bound_ms += CHECK_US / 1_000;
            return;
        }

        let difference = self.describe_divergence();
        if self.quiet.is_some() {
            return self.check_quiet(&difference);
        }

        if difference.is_empty() {
            self.check_all();
            self.check_essentials();
            self.outcome.converged_ms = Some(self.now_us / 1_000 - self.plan.faults_ms);
            self.start_quiet();
            self.is_done = self.plan.quiet_ms == 0;
        } else if self.now_us > (self.plan.faults_ms + self.outcome.bound_ms) * 1_000 {
            let message = format!(
                "not converged {} ms after the faults: {difference}",
                self.outcome.bound_ms
            );
            self.report_violation("I10", message);
        }
    }
}
