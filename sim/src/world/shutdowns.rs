//! Graceful shutdowns, and the restarts that have to wait for them.
//!
//! As in the real gateway's `Running::stop`, a gateway first becomes unready, then finishes its requests as a full
//! member of the mesh, and only then says goodbye to its peers. There is no `drain_delay`, because the simulated load
//! balancer reacts at once.
//!
//! A plan's restart can come due while the old process is still shutting down. The restart is then *late*, and happens
//! when that process exits. Like a rolling update in Kubernetes, the plan shuts down no further gateway until the new
//! process is ready.

use covey_mesh::input::{Input, Local};

use super::World;
use super::event::FollowUp;

/// How often a shutdown checks whether it can proceed.
const POLL_US: u64 = 10_000;
/// The default of the gateway's `limits.drain_timeout`.
const DRAIN_TIMEOUT_US: u64 = 3_600_000_000;
/// How long a real gateway waits for its last frames to reach its peers.
const LEAVE_TIMEOUT_US: u64 = 2_000_000;

/// The progress of a gateway's graceful shutdown.
#[derive(Clone, Copy, Debug)]
pub(super) struct Shutdown {
    stage: Stage,
    /// When the current stage began.
    since_us: u64,
    is_restart_late: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The gateway serves normally, and waits for another gateway's late restart.
    Queued,
    /// The gateway gets no new requests, and finishes those that it has.
    Draining,
    /// The gateway has said goodbye, and its links are closing.
    Leaving,
    /// The new process of a late restart is running, but is not ready yet.
    Starting,
}

impl World {
    /// Begins the graceful shutdown of a gateway, if it is running.
    pub(super) fn shut_down(&mut self, slot: usize) {
        if self.slots[slot].node.is_none() {
            return;
        }

        // A second shutdown supersedes the restart that was to follow the first one.
        if self.is_shutting_down(slot) {
            return self.set_restart_late(slot, false);
        }

        self.slots[slot].shutdown = Some(Shutdown {
            stage: Stage::Queued,
            since_us: self.now_us,
            is_restart_late: false,
        });
        self.continue_shutdown(slot);
    }

    /// Starts a gateway now, or as soon as its previous process has shut down.
    pub(super) fn restart(&mut self, slot: usize) {
        if self.is_shutting_down(slot) {
            self.increment_counter("restart-late");
            self.set_restart_late(slot, true);
        } else {
            self.start(slot);
        }
    }

    /// Takes a shutdown as far as it can go now, and schedules the next attempt.
    pub(super) fn continue_shutdown(&mut self, slot: usize) {
        while let Some(shutdown) = self.slots[slot].shutdown {
            if !self.is_stage_over(slot, shutdown) {
                return self.follow_up(POLL_US, FollowUp::Shutdown { node: slot });
            }

            let next_stage = self.end_stage(slot, shutdown);
            self.slots[slot].shutdown = next_stage.map(|stage| Shutdown {
                stage,
                since_us: self.now_us,
                ..shutdown
            });
        }
    }

    /// Ends a shutdown because the fault phase is over. The gateway keeps running, unless it has already said goodbye.
    pub(super) fn abort_shutdown(&mut self, slot: usize) {
        if self.is_leaving(slot) {
            self.stop(slot);
        }
        self.slots[slot].shutdown = None;
    }

    /// Returns whether a gateway has been told to shut down, and has not exited yet.
    pub(crate) fn is_shutting_down(&self, slot: usize) -> bool {
        self.stage(slot)
            .is_some_and(|stage| stage != Stage::Starting)
    }

    /// Returns whether a gateway's shutdown has closed its listener for clients.
    pub(super) fn refuses_requests(&self, slot: usize) -> bool {
        matches!(self.stage(slot), Some(Stage::Draining | Stage::Leaving))
    }

    /// Returns whether a gateway has said goodbye to its peers, and has not exited yet.
    pub(super) fn is_leaving(&self, slot: usize) -> bool {
        self.stage(slot) == Some(Stage::Leaving)
    }

    fn stage(&self, slot: usize) -> Option<Stage> {
        self.slots[slot].shutdown.map(|shutdown| shutdown.stage)
    }

    fn set_restart_late(&mut self, slot: usize, is_late: bool) {
        if let Some(shutdown) = &mut self.slots[slot].shutdown {
            shutdown.is_restart_late = is_late;
        }
    }

    fn is_stage_over(&self, slot: usize, shutdown: Shutdown) -> bool {
        if self.slots[slot].is_paused() {
            return false;
        }

        let elapsed_us = self.now_us - shutdown.since_us;
        match shutdown.stage {
            Stage::Queued => {
                let mut all = self.slots.iter().filter_map(|slot| slot.shutdown);
                !all.any(|other| other.goes_before(shutdown))
            }
            Stage::Draining => self.requests_at(slot) == 0 || elapsed_us >= DRAIN_TIMEOUT_US,
            Stage::Leaving => {
                // Peers keep dialing, but their new links carry nothing that is worth waiting for.
                let is_closing = |other: usize| {
                    other != slot
                        && self.network.is_up(slot, other)
                        && self.network.connected_us(slot, other) <= shutdown.since_us
                };
                !(0..self.slots.len()).any(is_closing) || elapsed_us >= LEAVE_TIMEOUT_US
            }
            Stage::Starting => self.is_ready(slot),
        }
    }

    /// Does what ends a shutdown's current stage. Returns the next stage, if there is one.
    fn end_stage(&mut self, slot: usize, shutdown: Shutdown) -> Option<Stage> {
        match shutdown.stage {
            Stage::Queued => Some(Stage::Draining),
            Stage::Draining => {
                self.leave_mesh(slot);
                Some(Stage::Leaving)
            }
            Stage::Leaving => {
                self.stop(slot);
                if !shutdown.is_restart_late {
                    return None;
                }
                self.start(slot);
                Some(Stage::Starting)
            }
            Stage::Starting => None,
        }
    }

    /// Stops a gateway's router, says goodbye to its peers and saves its replica. Closes its links gracefully, so that
    /// the last updates and the goodbye still arrive.
    fn leave_mesh(&mut self, slot: usize) {
        self.kill_router(slot);
        self.handle(slot, Input::Local(Local::Leave));
        self.save_at_shutdown(slot);

        for other in (0..self.slots.len()).filter(|other| *other != slot) {
            if let Some(peer) = self.replica_ids[other] {
                self.close(slot, peer);
            }
        }
    }
}

impl Shutdown {
    /// Returns whether the `queued` shutdown has to wait for this one.
    fn goes_before(self, queued: Self) -> bool {
        if self.stage == Stage::Queued {
            self.since_us < queued.since_us
        } else {
            self.is_restart_late
        }
    }
}
