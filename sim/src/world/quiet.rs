//! The quiet phase: a converged mesh without requests must stay equal and send only its regular frames.

use covey_mesh::limits::{EXCHANGE_MS, SUMMARY_MS, SUMMARY_WORKERS, Sizes};

use super::World;

/// Replicas may differ for this time while an op spreads, for example an expiry, in milliseconds.
const SPREAD_MS: u64 = 1_500;
/// The links of a gateway with a new replica ID are replaced within this time, in milliseconds.
const NEW_REPLICA_ID_MS: u64 = 5_000;
/// Held ops of a fast clock become valid within this time, in milliseconds.
const SETTLED_MS: u64 = 180_000;
/// Time between convergence and the measurement in milliseconds. Open requests are answered by then.
const SETTLE_MS: u64 = 1_000;
/// The measurement is repeated at most this often if the vectors change during it.
const MEASUREMENTS_MAX: u32 = 8;
/// Most exchanges with a peer per period, in percent. Periods have a jitter of a quarter.
const EXCHANGES_PERCENT: u64 = 135;
/// Most bytes of an exchange without changes.
const EXCHANGE_BYTES: u64 = 420;
/// Most summaries to a peer per period, in percent.
const SUMMARIES_PERCENT: u64 = 135;
/// Most bytes of a summary: fixed part, per gateway, per worker or feed.
const SUMMARY_BYTES: [u64; 3] = [460, 48, 72];

/// State of the measurement.
#[derive(Clone, Copy, Debug)]
pub(super) struct Quiet {
    since_us: u64,
    /// Time at which the replicas were equal last.
    equal_us: u64,
    /// Hash of the vectors and number of commands for subscribers of engine events at the start.
    activity: (u64, u64),
    pub(super) is_measuring: bool,
    measurements: u32,
}

impl World {
    pub(super) fn start_quiet(&mut self) {
        let measurements = self.quiet.map_or(0, |quiet| quiet.measurements);
        self.restart_quiet(false, measurements);
    }

    fn restart_quiet(&mut self, is_measuring: bool, measurements: u32) {
        for slot in &mut self.slots {
            slot.quiet_sent = (0, 0);
        }
        let (now_us, activity) = (self.now_us, self.activity());
        self.quiet = Some(Quiet {
            since_us: now_us,
            equal_us: now_us,
            activity,
            is_measuring,
            measurements,
        });
    }

    pub(super) fn check_quiet(&mut self, difference: &str) {
        let Some(mut quiet) = self.quiet else { return };
        let converged_ms = self.plan.faults_ms + self.outcome.converged_ms.unwrap_or(0);
        if self.now_us / 1_000 > converged_ms + SETTLED_MS {
            return self.violation(
                "I10",
                format!("not settled after convergence: {difference}"),
            );
        }
        if difference.is_empty() || self.has_held_ops() {
            quiet.equal_us = self.now_us;
            self.quiet = Some(quiet);
        } else if self.now_us - quiet.equal_us > self.spread_ms() * 1_000 {
            return self.violation("I10", format!("no longer converged: {difference}"));
        }
        let quiet_us = self.now_us - quiet.since_us;
        let needed_ms = if quiet.is_measuring {
            self.plan.quiet_ms
        } else {
            SETTLE_MS
        };
        // A slow link can hold requests from before the convergence for seconds. Their replies are not idle traffic.
        let is_settled = quiet.is_measuring || !self.has_frame_from_before(quiet.since_us);
        if difference.is_empty() && quiet_us >= needed_ms * 1_000 && is_settled {
            self.end_interval(quiet);
        }
    }

    /// Returns whether a frame that was sent before `before_us` is in transit between two healthy gateways.
    fn has_frame_from_before(&self, before_us: u64) -> bool {
        let healthy = || (0..self.slots.len()).filter(|nth| self.is_healthy(*nth));
        healthy().any(|from| healthy().any(|to| self.network.has_older_frame(from, to, before_us)))
    }

    /// Ends the measurement, or repeats it if an op was written or the subscriber of a feed changed.
    fn end_interval(&mut self, quiet: Quiet) {
        let has_changed = self.activity() != quiet.activity || self.has_held_ops();
        if has_changed && quiet.measurements < MEASUREMENTS_MAX {
            self.restart_quiet(false, quiet.measurements + 1);
        } else if !quiet.is_measuring {
            self.restart_quiet(true, quiet.measurements);
        } else {
            if has_changed {
                self.increment_counter("never-quiet");
            } else {
                self.check_idle_traffic(quiet);
            }
            self.check_all();
            self.is_done = true;
        }
    }

    /// Returns the time that an op needs to reach all gateways. A periodic session that transfers it first keeps the
    /// replica dirty until its end. Ops of a defective gateway may need repair sessions.
    fn spread_ms(&self) -> u64 {
        // A gateway with a replica ID that does not fit into the vectors takes a new one with its first op, and its
        // links are replaced.
        let new_replica_id_ms = if self.plan.sizes.replica_ids < Sizes::default().replica_ids {
            NEW_REPLICA_ID_MS
        } else {
            0
        };
        let usual_ms = SPREAD_MS + self.repair_ms() + new_replica_id_ms;
        if self.plan.broken.is_empty() {
            usual_ms
        } else {
            self.outcome.bound_ms.max(usual_ms)
        }
    }

    /// Returns whether a healthy gateway holds ops. Replicas can differ for a moment when such ops become valid.
    fn has_held_ops(&self) -> bool {
        let mut healthy = self.nodes().filter(|(nth, _, _)| self.is_healthy(*nth));
        healthy.any(|(_, _, node)| node.waits_for_clock() || node.held_ops() > 0)
    }

    fn activity(&self) -> (u64, u64) {
        let mut healthy = self.nodes().filter(|(nth, _, _)| self.is_healthy(*nth));
        (
            healthy
                .next()
                .map_or(0, |(_, _, node)| node.vector().hash()),
            self.role_changes,
        )
    }

    /// Counts a frame to a healthy gateway. Periodic repair sessions (P13) are not counted.
    pub(super) fn count_quiet(&mut self, from: usize, to: usize, bytes: &[u8]) {
        let is_measuring =
            self.quiet.is_some_and(|quiet| quiet.is_measuring) && self.is_healthy(to);
        let is_repair = || {
            covey_mesh::frame_kind(bytes)
                .is_some_and(|kind| kind.starts_with("Repair") || kind.starts_with("Content"))
        };
        if is_measuring && !is_repair() {
            let (frames, all) = &mut self.slots[from].quiet_sent;
            *frames += 1;
            *all += bytes.len() as u64;
        }
    }

    fn check_idle_traffic(&mut self, quiet: Quiet) {
        let ms = (self.now_us - quiet.since_us) / 1_000;
        let peers = (0..self.slots.len())
            .filter(|node| self.is_healthy(*node))
            .count() as u64
            - 1;
        let exchanges = peers * (ms * EXCHANGES_PERCENT / 100 / EXCHANGE_MS + 2);
        let feeds = if self.feeds.is_some() {
            self.engines.len() as u64
        } else {
            0
        };
        let summaries = peers * (ms * SUMMARIES_PERCENT / 100 / SUMMARY_MS + 1);
        let [fixed, per_gateway, per_worker] = SUMMARY_BYTES;
        let rows = self.engines.len().min(SUMMARY_WORKERS) as u64 + feeds;
        let summary_bytes = fixed + per_gateway * self.slots.len() as u64 + per_worker * rows;
        // A periodic repair session ends with an exchange.
        let exchanges = exchanges + 1;
        let (frames_max, bytes_max) = (
            exchanges + summaries,
            exchanges * EXCHANGE_BYTES + summaries * summary_bytes,
        );
        for nth in (0..self.slots.len())
            .filter(|nth| self.is_healthy(*nth))
            .collect::<Vec<_>>()
        {
            let (frames, bytes) = self.slots[nth].quiet_sent;
            if frames > frames_max || bytes > bytes_max {
                let name = &self.slots[nth].name;
                let what = format!(
                    "{name} sent {frames} frames with {bytes} bytes to {peers} peers in {ms} ms without changes; at most \
                     {frames_max} frames with {bytes_max} bytes are allowed"
                );
                self.violation("idle traffic", what);
            }
        }
    }
}
