//! The quiet phase at the end of a run: a converged, idle mesh must stay converged (invariant I10) and send only
//! periodic messages.
//!
//! Those messages are *exchanges*, which compare version vectors, and *summaries*, which feed the dashboard. The phase
//! waits for traffic to settle, then measures it against a budget. Background activity, such as an expiring cache
//! entry, restarts the measurement. *Held* operations were received but cannot be applied yet, for example because
//! their timestamps are in the future.

use covey_mesh::limits::{EXCHANGE_PERIOD, SUMMARY_PERIOD, SUMMARY_WORKERS, Sizes};
use covey_mesh::time::millis;

use super::World;

/// How long replicas may differ while an operation, such as an expiry, propagates.
const PROPAGATION_MS: u64 = 1_500;
/// The time a gateway needs to reconnect after changing its replica ID.
const NEW_REPLICA_ID_MS: u64 = 5_000;
/// The time within which a converged mesh must become quiet. Gateways report a tenant's usage until it has decayed,
/// which can take ten minutes.
const QUIET_PHASE_MS_MAX: u64 = 15 * 60_000;
/// The delay before measuring, which lets outstanding protocol requests complete.
const SETTLE_MS: u64 = 1_000;
/// The allowed exchange rate, as a percentage of the nominal rate. Periods have 25% jitter.
const EXCHANGES_PERCENT: u64 = 135;
/// The maximum size of an exchange that reports no changes.
const EXCHANGE_BYTES: u64 = 420;
/// The allowed summary rate, as a percentage of the nominal rate.
const SUMMARIES_PERCENT: u64 = 135;
/// The size budget for a summary's fixed fields.
const SUMMARY_BASE_BYTES: u64 = 460;
/// The size budget for each gateway in a summary.
const SUMMARY_GATEWAY_BYTES: u64 = 48;
/// The size budget for each worker or KV event feed in a summary.
const SUMMARY_ROW_BYTES: u64 = 72;

/// A fingerprint that changes whenever the mesh does something other than idle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Activity {
    vector_hash: u64,
    role_changes: u64,
    /// The prompts that the routers announce. A cancelled request's prompt is withdrawn long after the traffic ends.
    pending_prompts: usize,
}

/// The current interval of the quiet phase, which is spent either settling or measuring.
#[derive(Clone, Copy, Debug)]
pub(super) struct Quiet {
    since_us: u64,
    /// When the replicas were last seen to be equal.
    equal_us: u64,
    /// The activity fingerprint at the start of the interval.
    activity: Activity,
    pub(super) is_measuring: bool,
}

impl World {
    /// Enters the quiet phase, starting with a settling interval.
    pub(super) fn start_quiet(&mut self) {
        self.restart_quiet(false);
    }

    /// Resets the traffic counters and starts a new settling or measuring interval.
    fn restart_quiet(&mut self, is_measuring: bool) {
        for slot in &mut self.slots {
            slot.idle_traffic = (0, 0);
        }

        let now_us = self.now_us;
        let activity = self.activity();
        self.quiet = Some(Quiet {
            since_us: now_us,
            equal_us: now_us,
            activity,
            is_measuring,
        });
    }

    /// Checks that the mesh is still converged, and ends the current interval when it is due. `difference` describes
    /// how the gateways differ, and is empty if they agree.
    pub(super) fn check_quiet(&mut self, difference: &str) {
        let Some(mut quiet) = self.quiet else { return };
        if self.ms_since_convergence() > Some(QUIET_PHASE_MS_MAX) {
            let message = "the mesh has converged, but does not become quiet".to_owned();
            return self.report_violation("I10", message);
        }

        // Tolerate a difference for as long as an operation needs to propagate.
        if difference.is_empty() || self.has_held_ops() {
            quiet.equal_us = self.now_us;
            self.quiet = Some(quiet);
        } else if self.now_us - quiet.equal_us > self.propagation_ms() * 1_000 {
            return self.report_violation("I10", format!("no longer converged: {difference}"));
        }

        let quiet_us = self.now_us - quiet.since_us;
        let needed_ms = if quiet.is_measuring {
            self.plan.quiet_ms
        } else {
            SETTLE_MS
        };

        // A slow link can delay protocol requests from before convergence by seconds. Wait for them, so that their
        // replies are not counted as idle traffic.
        let is_settled = quiet.is_measuring || !self.has_frame_from_before(quiet.since_us);
        if difference.is_empty() && quiet_us >= needed_ms * 1_000 && is_settled {
            self.end_interval(quiet);
        }
    }

    /// Returns how long ago the replicas converged after the faults, or `None` if they have not.
    pub(super) fn ms_since_convergence(&self) -> Option<u64> {
        let converged_ms = self.plan.faults_ms + self.outcome.converged_ms?;
        Some(self.now_us / 1_000 - converged_ms)
    }

    /// Returns whether a frame that was sent before `before_us` is in transit between two healthy gateways.
    fn has_frame_from_before(&self, before_us: u64) -> bool {
        let healthy = || (0..self.slots.len()).filter(|index| self.is_healthy(*index));
        healthy().any(|from| healthy().any(|to| self.network.has_older_frame(from, to, before_us)))
    }

    /// Advances from settling to measuring, or from measuring to the end of the run. Starts over if there was
    /// background activity during the interval.
    fn end_interval(&mut self, quiet: Quiet) {
        let has_changed = self.activity() != quiet.activity || self.has_held_ops();
        if has_changed {
            self.restart_quiet(false);
        } else if !quiet.is_measuring {
            self.restart_quiet(true);
        } else {
            self.check_idle_traffic(quiet);
            self.check_tenant_usage();
            self.check_all();
            self.is_done = true;
        }
    }

    /// Returns how long an operation may take to reach all gateways. This includes repair time, because a periodic
    /// anti-entropy session may transfer the operation first, and a defective gateway's operations may require repair.
    fn propagation_ms(&self) -> u64 {
        // If version vectors are small, a gateway's replica ID may have been pruned. The gateway then takes a new ID
        // when it next writes, and has to reconnect.
        let new_replica_id_ms = if self.plan.sizes.replica_ids < Sizes::default().replica_ids {
            NEW_REPLICA_ID_MS
        } else {
            0
        };

        let usual_ms = PROPAGATION_MS + self.repair_ms() + new_replica_id_ms;
        if (0..self.slots.len()).all(|slot| self.is_healthy(slot)) {
            usual_ms
        } else {
            self.outcome.bound_ms.max(usual_ms)
        }
    }

    /// Returns whether any healthy gateway has held operations. Replicas can differ briefly when these are applied.
    fn has_held_ops(&self) -> bool {
        let mut healthy = self.nodes().filter(|(index, _, _)| self.is_healthy(*index));
        healthy.any(|(_, _, node)| node.held_ops() > 0)
    }

    /// Returns the current activity fingerprint, using the first healthy gateway's version vector.
    fn activity(&self) -> Activity {
        let mut healthy = self.nodes().filter(|(index, _, _)| self.is_healthy(*index));
        let gateways = self.slots.iter().filter_map(|slot| slot.gateway.as_ref());

        Activity {
            vector_hash: healthy
                .next()
                .map_or(0, |(_, _, node)| node.vector().hash()),
            role_changes: self.role_changes,
            pending_prompts: gateways
                .map(|gateway| gateway.router.pending_prompts().current)
                .sum(),
        }
    }

    /// Counts a frame as idle traffic if it is sent to a healthy gateway during the measurement. Periodic repair
    /// sessions (rule P9) are exempt.
    pub(super) fn count_idle_frame(&mut self, from: usize, to: usize, bytes: &[u8]) {
        let is_measuring =
            self.quiet.is_some_and(|quiet| quiet.is_measuring) && self.is_healthy(to);
        if !is_measuring {
            return;
        }

        let is_repair =
            covey_mesh::frame_kind(bytes).is_some_and(|kind| kind.starts_with("Repair"));
        if !is_repair {
            let (frames, total_bytes) = &mut self.slots[from].idle_traffic;
            *frames += 1;
            *total_bytes += bytes.len() as u64;
        }
    }

    /// Checks that no healthy gateway sent more frames or bytes than its periodic messages account for.
    fn check_idle_traffic(&mut self, quiet: Quiet) {
        let elapsed_ms = (self.now_us - quiet.since_us) / 1_000;
        let healthy: Vec<usize> = (0..self.slots.len())
            .filter(|node| self.is_healthy(*node))
            .collect();
        let peers = healthy.len() as u64 - 1;

        let exchanges =
            peers * (elapsed_ms * EXCHANGES_PERCENT / 100 / millis(EXCHANGE_PERIOD) + 2);
        let feeds = if self.feeds.is_some() {
            self.engines.len() as u64
        } else {
            0
        };
        let summaries = peers * (elapsed_ms * SUMMARIES_PERCENT / 100 / millis(SUMMARY_PERIOD) + 1);

        let rows = self.engines.len().min(SUMMARY_WORKERS) as u64 + feeds;
        let summary_bytes = SUMMARY_BASE_BYTES
            + SUMMARY_GATEWAY_BYTES * self.slots.len() as u64
            + SUMMARY_ROW_BYTES * rows;

        // Allow one more exchange, because a periodic repair session ends with one.
        let exchanges = exchanges + 1;
        let frames_max = exchanges + summaries;
        let bytes_max = exchanges * EXCHANGE_BYTES + summaries * summary_bytes;

        for index in healthy {
            let (frames, bytes) = self.slots[index].idle_traffic;
            if frames > frames_max || bytes > bytes_max {
                let name = &self.slots[index].name;
                let message = format!(
                    "{name} sent {frames} frames with {bytes} bytes to {peers} peers in {elapsed_ms} ms without changes; at most \
                     {frames_max} frames with {bytes_max} bytes are allowed"
                );
                self.report_violation("idle traffic", message);
            }
        }
    }
}
