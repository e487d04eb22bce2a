//! [`Quiet`] checks the end of a run: a converged, idle mesh must stay converged (I10) and send only periodic messages.
//!
//! Those messages are *exchanges*, which compare version vectors, and *summaries*, which feed the dashboard. The checker
//! waits for traffic to settle, then measures it against a budget. Background activity, such as an expiring cache
//! entry, restarts the measurement. *Held* operations were received but cannot be applied yet, for example because
//! their timestamps are in the future.

use covey_mesh::limits::{EXCHANGE_PERIOD, SUMMARY_PERIOD, SUMMARY_WORKERS, Sizes};
use covey_mesh::time::millis;

use super::deadline::{Deadline, repair_ms};
use super::scene::Scene;
use crate::check::invariants::Violation;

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

impl Activity {
    /// Takes the fingerprint, using the first healthy gateway's version vector.
    fn new(scene: Scene, role_changes: u64) -> Self {
        let first = scene.healthy().next();
        let routers = scene.hosts.iter().filter_map(|host| host.router.as_ref());
        Self {
            vector_hash: first.map_or(0, |(_, node)| node.vector().hash()),
            role_changes,
            pending_prompts: routers
                .map(|hosted| hosted.router.pending_prompts().current)
                .sum(),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Settling,
    Measuring,
    Over,
}

/// The state of the check, from the moment of convergence on.
pub(crate) struct Quiet {
    /// The virtual time of convergence.
    pub(crate) converged_at_ms: u64,
    stage: Stage,
    /// When the stage began.
    since_us: u64,
    /// When the replicas were last seen to be equal.
    equal_us: u64,
    /// The activity fingerprint at the start of the stage.
    activity: Activity,
    /// The frames and bytes that each gateway has sent to healthy peers during the measurement.
    traffic: Vec<(u64, u64)>,
}

impl Quiet {
    /// Starts the check of a mesh that has just converged.
    pub(crate) fn new(scene: Scene, role_changes: u64) -> Self {
        let now_us = scene.timeline.now_us;
        let is_skipped = scene.timeline.plan.quiet_ms == 0;
        Self {
            converged_at_ms: now_us / 1_000,
            stage: if is_skipped {
                Stage::Over
            } else {
                Stage::Settling
            },
            since_us: now_us,
            equal_us: now_us,
            activity: Activity::new(scene, role_changes),
            traffic: vec![(0, 0); scene.hosts.len()],
        }
    }

    pub(crate) fn is_over(&self) -> bool {
        self.stage == Stage::Over
    }

    /// Counts a frame for a healthy gateway. Periodic repair sessions (rule P9) are exempt.
    pub(crate) fn on_frame(&mut self, from: usize, frame: &[u8]) {
        let is_repair =
            || covey_mesh::frame_kind(frame).is_some_and(|kind| kind.starts_with("Repair"));
        if self.stage == Stage::Measuring && !is_repair() {
            let (frames, bytes) = &mut self.traffic[from];
            *frames += 1;
            *bytes += frame.len() as u64;
        }
    }

    /// Checks that the mesh is still converged, given how the gateways differ.
    pub(crate) fn check_equal(
        &mut self,
        scene: Scene,
        deadline: &Deadline,
        difference: Option<&str>,
    ) -> Option<Violation> {
        let now_us = scene.timeline.now_us;
        if now_us / 1_000 - self.converged_at_ms > QUIET_PHASE_MS_MAX {
            let message = "the mesh has converged, but does not become quiet".to_owned();
            return Some(Violation::new("I10", message));
        }

        // Tolerate a difference for as long as an operation needs to propagate.
        let Some(difference) = difference.filter(|_| !has_held_ops(scene)) else {
            self.equal_us = now_us;
            return None;
        };
        let is_late = now_us - self.equal_us > propagation_ms(scene, deadline) * 1_000;
        is_late.then(|| Violation::new("I10", format!("no longer converged: {difference}")))
    }

    /// Advances to the next stage if it is due, and checks the traffic at the end. Starts over if there was background
    /// activity. The gateways must currently agree.
    pub(crate) fn advance(&mut self, scene: Scene, role_changes: u64) -> Vec<Violation> {
        let now_us = scene.timeline.now_us;
        let elapsed_ms = (now_us - self.since_us) / 1_000;
        let is_due = match self.stage {
            // A slow link can delay protocol requests from before convergence by seconds. Wait for them, so that their
            // replies are not counted as idle traffic.
            Stage::Settling => {
                elapsed_ms >= SETTLE_MS && !has_frame_from_before(scene, self.since_us)
            }
            Stage::Measuring => elapsed_ms >= scene.timeline.plan.quiet_ms,
            Stage::Over => false,
        };
        if !is_due {
            return Vec::new();
        }

        let activity = Activity::new(scene, role_changes);
        let is_idle = activity == self.activity && !has_held_ops(scene);
        if is_idle && self.stage == Stage::Measuring {
            self.stage = Stage::Over;
            return self.check_traffic(scene, elapsed_ms);
        }

        self.stage = if is_idle {
            Stage::Measuring
        } else {
            Stage::Settling
        };
        self.since_us = now_us;
        self.activity = activity;
        self.traffic.fill((0, 0));
        Vec::new()
    }

    /// Checks that no healthy gateway sent more frames or bytes than its periodic messages account for.
    fn check_traffic(&self, scene: Scene, elapsed_ms: u64) -> Vec<Violation> {
        let peers = healthy_hosts(scene).count() as u64 - 1;

        // Allow one more exchange, because a periodic repair session ends with one.
        let exchanges =
            peers * (elapsed_ms * EXCHANGES_PERCENT / 100 / millis(EXCHANGE_PERIOD) + 2) + 1;
        let summaries = peers * (elapsed_ms * SUMMARIES_PERCENT / 100 / millis(SUMMARY_PERIOD) + 1);

        let workers = scene.fleet.len();
        let rows = workers.min(SUMMARY_WORKERS) + scene.feeds.map_or(0, |_| workers);
        let summary_bytes = SUMMARY_BASE_BYTES
            + SUMMARY_GATEWAY_BYTES * scene.hosts.len() as u64
            + SUMMARY_ROW_BYTES * rows as u64;
        let frames_max = exchanges + summaries;
        let bytes_max = exchanges * EXCHANGE_BYTES + summaries * summary_bytes;

        let mut violations = Vec::new();
        for index in healthy_hosts(scene) {
            let (frames, bytes) = self.traffic[index];
            if frames > frames_max || bytes > bytes_max {
                let name = &scene.hosts[index].name;
                let message = format!(
                    "{name} sent {frames} frames with {bytes} bytes to {peers} peers in {elapsed_ms} ms without changes; at most \
                     {frames_max} frames with {bytes_max} bytes are allowed"
                );
                violations.push(Violation::new("idle traffic", message));
            }
        }
        violations
    }
}

/// Returns the gateways without a permanent defect, whether they are running or not.
fn healthy_hosts(scene: Scene) -> impl Iterator<Item = usize> {
    (0..scene.hosts.len()).filter(|index| scene.timeline.is_healthy(*index))
}

/// Returns whether a frame that was sent before `before_us` is in transit between two healthy gateways.
fn has_frame_from_before(scene: Scene, before_us: u64) -> bool {
    let network = &scene.links.network;
    healthy_hosts(scene)
        .any(|from| healthy_hosts(scene).any(|to| network.has_older_frame(from, to, before_us)))
}

/// Returns whether any healthy gateway has held operations. Replicas can differ briefly when these are applied.
fn has_held_ops(scene: Scene) -> bool {
    scene.healthy().any(|(_, node)| node.held_ops() > 0)
}

/// Returns how long an operation may take to reach all gateways. This includes repair time, because a periodic
/// anti-entropy session may transfer the operation first, and a defective gateway's operations may require repair.
fn propagation_ms(scene: Scene, deadline: &Deadline) -> u64 {
    let plan = &scene.timeline.plan;
    let mut limit_ms = PROPAGATION_MS + repair_ms(plan, scene.hosts, scene.links);

    // If version vectors are small, a gateway's replica ID may have been pruned. The gateway then takes a new ID
    // when it next writes, and has to reconnect.
    if plan.sizes.replica_ids < Sizes::default().replica_ids {
        limit_ms += NEW_REPLICA_ID_MS;
    }
    if healthy_hosts(scene).count() < scene.hosts.len() {
        limit_ms = limit_ms.max(deadline.bound_ms);
    }
    limit_ms
}
