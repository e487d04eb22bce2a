//! The end of the fault phase: everything except a minority recovers, and the others must converge in time (I10).

use covey_crdt::id::ReplicaId;
use covey_mesh::input::{Input, Member};

use super::checks::CHECK_US;
use super::event::Event;
use super::{World, bound};
use crate::scenario::{Broken, Cut, Defect};

/// If no peer notices that two gateways have one replica ID, one of them learns it after this time, in microseconds.
const REPLICA_ID_TAKEN_US: u64 = 5_000_000;

impl World {
    pub(super) fn start_recovery(&mut self) {
        self.is_recovering = true;
        self.network.recover();
        let healthy: Vec<usize> = (0..self.slots.len())
            .filter(|slot| self.is_healthy(*slot))
            .collect();
        (0..self.engines.len()).for_each(|worker| self.revive_worker(worker));
        for engine in &mut self.engines {
            (engine.flaps, engine.is_removed) = (false, false);
            // The healthy gateways must converge without the others, so one of them must reach the worker.
            if !healthy.iter().any(|slot| engine.is_listed_by(*slot)) {
                engine.listed_by = u64::MAX;
            }
        }
        for slot in 0..self.slots.len() {
            for replica_id in std::mem::take(&mut self.slots[slot].blocked) {
                self.slots[slot].blocked.insert(replica_id);
                self.unblock(slot, replica_id);
            }
            self.recover(slot);
        }
        self.paths_changed();
        for slot in 0..self.slots.len() {
            // Copied machines have the configuration of an earlier time.
            self.list_all(slot);
            self.register_feeds(slot);
            self.probe_all(slot);
        }
        self.report_true_members();
        self.apply_defects();
        self.outcome.bound_ms += self.repair_ms();
    }

    fn recover(&mut self, slot: usize) {
        let error_ms = match self.plan.defect(slot) {
            Some(Defect::Clock { ms }) => Some(ms),
            _ => None,
        };
        let state = &mut self.slots[slot];
        state.clock.correct(self.now_us, error_ms);
        state.copy = None;
        self.set_newer(slot, false);
        if self.slots[slot].name != self.slots[slot].first_name {
            self.stop(slot);
            self.slots[slot].name = self.slots[slot].first_name.clone();
        }
        self.end_pause(slot);
        self.start(slot);
        self.handle(slot, Input::Elapsed);
        let replica_id = self.replica_ids[slot]
            .filter(|replica_id| self.replica_ids[..slot].contains(&Some(*replica_id)));
        if let Some(replica_id) = replica_id {
            self.after(
                REPLICA_ID_TAKEN_US,
                Event::ReplicaIdTaken {
                    node: slot,
                    replica_id,
                },
            );
        }
    }

    fn report_true_members(&mut self) {
        for node in 0..self.slots.len() {
            for other in (0..self.slots.len()).filter(|other| *other != node) {
                if let Some(replica_id) = self.replica_ids[other] {
                    self.report_member(node, Member::Up(replica_id), 100_000, 600_000);
                }
                if let Some(replica_id) = self.slots[other].ended {
                    self.report_ended(node, replica_id);
                }
            }
        }
    }

    fn apply_defects(&mut self) {
        for nth in 0..self.plan.broken.len() {
            let Broken { node, defect } = self.plan.broken[nth];
            match defect {
                Defect::Dead => {
                    self.increment_counter("left-dead");
                    self.stop(node);
                }
                Defect::Isolated => self.cut_permanently(Cut::Isolate { node }),
                Defect::NoInbound => self.cut_permanently(Cut::Inbound { node }),
                Defect::NoOutbound => self.cut_permanently(Cut::Outbound { node }),
                Defect::Clock { .. } => self.increment_counter("left-clock"),
                Defect::Slow { .. } => {
                    self.increment_counter("left-slow");
                    self.stall(nth);
                }
            }
        }
    }

    fn cut_permanently(&mut self, cut: Cut) {
        let _ = self.network.cut(cut);
        self.increment_counter("left-cut");
        self.paths_changed();
    }

    /// Suspends a gateway that stays slow, and schedules its next suspension.
    pub(super) fn stall(&mut self, broken: usize) {
        let Broken {
            node,
            defect: Defect::Slow { every_ms, for_ms },
        } = self.plan.broken[broken]
        else {
            return;
        };
        self.pause(node, for_ms);
        self.after(every_ms * 1_000, Event::Stall { broken });
    }

    /// Returns the time of the repair sessions that can follow each other.
    pub(super) fn repair_ms(&self) -> u64 {
        bound::SESSIONS * self.session_ms(0)
    }

    /// Returns the time that a repair session over the largest replica takes with the sizes of this plan, if each reply
    /// is late by `stall_ms`.
    fn session_ms(&self, stall_ms: u64) -> u64 {
        let sizes = self.nodes().map(|(_, _, node)| {
            let replica = node.replica();
            let segments: usize = replica
                .holders()
                .map(|(_, _, placed)| placed.segments(None).count())
                .sum();
            let records = replica.counts().workers + replica.counts().removed;
            (
                segments as u64 * 48 + records * 64 + 8 * replica.chains().blocks(),
                records,
            )
        });
        let (bytes, records) = sizes.max().unwrap_or_default();
        bound::of_session(
            bytes,
            records,
            &self.plan.sizes,
            self.network.recovered_round_trip_ms() + stall_ms,
        )
    }

    /// Extends the bound once, when replicas with equal vectors differ after the faults because ops were lost.
    pub(super) fn allow_spreading(&mut self) {
        if self.is_recovering && !self.oracle.is_exact() && !self.is_spreading {
            self.is_spreading = true;
            self.outcome.bound_ms +=
                bound::spreading_sessions(self.slots.len()) * self.session_ms(0);
        }
    }

    /// Extends the bound once, when a repair session needs a gateway that stays slow, because no healthy one has all
    /// its ops.
    pub(super) fn allow_slow_donor(&mut self, donor: ReplicaId) {
        if !self.is_recovering || self.needs_slow_donor {
            return;
        }
        let Some((nth, _, node)) = self.nodes().find(|(_, _, node)| node.replica_id() == donor)
        else {
            return;
        };
        let Some(Defect::Slow { for_ms, .. }) = self.plan.defect(nth) else {
            return;
        };
        let is_unique = |(writer, seq)| {
            let mut healthy = self.nodes().filter(|(nth, ..)| self.is_healthy(*nth));
            healthy.all(|(_, _, other)| other.vector().seq(writer) < seq)
        };
        if node.vector().replica_ids().any(is_unique) {
            self.needs_slow_donor = true;
            self.outcome.bound_ms += self.session_ms(for_ms);
        }
    }

    /// Checks whether the mesh has converged in time, and whether it stays converged.
    pub(super) fn check_recovery(&mut self) {
        if self.is_draining() {
            // The last placements and events follow the last request, so the time to converge starts there.
            self.outcome.bound_ms += CHECK_US / 1_000;
            return;
        }
        let difference = self.difference();
        if self.quiet.is_some() {
            return self.check_quiet(&difference);
        }
        if difference.is_empty() {
            self.check_all();
            self.outcome.converged_ms = Some(self.now_us / 1_000 - self.plan.faults_ms);
            self.start_quiet();
            self.is_done = self.plan.quiet_ms == 0;
        } else if self.now_us > (self.plan.faults_ms + self.outcome.bound_ms) * 1_000 {
            let what = format!(
                "not converged {} ms after the faults: {difference}",
                self.outcome.bound_ms
            );
            self.violation("I10", what);
        }
    }
}
