//! I16 for shared health checks: every gateway notices in time that a worker has died, recovered or restarted, and no
//! gateway marks a reachable worker as down.
//!
//! Two gateways, the worker's *owners*, probe it on behalf of the others. The invariant must hold even if both fail. A
//! restart is visible as a new *boot ID*, the value that identifies the engine process.

use covey_crdt::id::BootId;
use covey_router::workers::Worker;

use super::Violation;

/// The deadline for noticing a health change: 2.2 s for a gateway that probes by itself, plus 5 s if both owners fail.
const HEALTH_US_MAX: u64 = 7_200_000;
/// The deadline for noticing a restart: 3.3 s for a gateway that probes by itself, plus 5 s if both owners fail.
const BOOT_ID_US_MAX: u64 = 8_300_000;
/// The time between checks. A worker that became reachable more recently may have failed a connection since the last
/// one.
const CHECK_INTERVAL_US: u64 = 100_000;

/// The most consecutive probes that it takes to notice a change: health, models, metrics, and models again.
const PROBES_MAX: u64 = 4;

/// The ground truth about a worker and its reachability from one gateway.
pub(crate) struct Truth {
    /// Whether the engine process is stopped.
    pub(crate) is_down: bool,
    /// The boot ID of the most recent engine process. If the engine reports none, [`super::i16_restarts`] applies.
    pub(crate) boot_id: Option<BootId>,
    /// When the engine last started or stopped, or when a fault in this gateway's connections ends. Deadlines never
    /// start before this time, which may be in the future.
    pub(crate) reachable_since_us: u64,
    /// The longest time that a probe takes.
    pub(crate) round_trip_us: u64,
    /// The longest time until the gateway learns that a connection was refused. It is 0 within a zone.
    pub(crate) refusal_delay_us: u64,
}

/// What a gateway believes about a worker.
#[derive(Clone, Copy, Debug)]
pub(crate) struct View {
    is_down: bool,
    /// Whether the gateway has marked the worker as down since the previous check.
    has_gone_down: bool,
    /// When the gateway was last right about the worker's health, or when checking began.
    health_correct_at_us: u64,
    /// When the gateway was last right about the worker's boot ID, or when checking began.
    boot_id_correct_at_us: u64,
}

impl View {
    /// Captures what the gateway believes about `worker` now. `previous` is the view from the previous check.
    #[must_use]
    pub(crate) fn observe(
        worker: &Worker,
        truth: &Truth,
        previous: Option<Self>,
        now_us: u64,
    ) -> Self {
        let is_down = worker.health().is_down();
        let is_boot_id_correct = truth.is_down
            || worker.last_report().is_some_and(|report| {
                truth
                    .boot_id
                    .as_ref()
                    .is_none_or(|boot_id| report.boot_id == boot_id.as_str())
            });

        let mut view = Self {
            is_down,
            has_gone_down: false,
            health_correct_at_us: now_us,
            boot_id_correct_at_us: now_us,
        };
        let Some(previous) = previous else {
            return view;
        };
        view.has_gone_down = is_down && !previous.is_down;

        // A wrong belief keeps its old timestamp, which tells `check` how long the gateway has been wrong.
        if is_down != truth.is_down {
            view.health_correct_at_us = previous.health_correct_at_us;
        }
        if !is_boot_id_correct {
            view.boot_id_correct_at_us = previous.boot_id_correct_at_us;
        }
        view
    }

    /// Reports a violation if gateway `name` just marked a reachable worker as down, or has been wrong about the worker
    /// for longer than the deadline.
    #[must_use]
    pub(crate) fn check(
        self,
        name: &str,
        worker: usize,
        truth: &Truth,
        now_us: u64,
    ) -> Option<Violation> {
        let reachable_for_us = now_us.saturating_sub(truth.reachable_since_us);
        let wrong_for_us = |correct_at_us| {
            now_us
                .saturating_sub(correct_at_us)
                .min(reachable_for_us)
                .saturating_sub(PROBES_MAX * truth.round_trip_us)
        };

        let may_have_failed = reachable_for_us <= CHECK_INTERVAL_US + truth.refusal_delay_us;
        let symptom = if self.has_gone_down && !truth.is_down && !may_have_failed {
            "was marked as down although it is reachable"
        } else if wrong_for_us(self.health_correct_at_us) > HEALTH_US_MAX {
            if truth.is_down {
                "died, but the gateway did not detect it in time"
            } else {
                "returned, but the gateway did not detect it in time"
            }
        } else if wrong_for_us(self.boot_id_correct_at_us) > BOOT_ID_US_MAX {
            "restarted, but the gateway did not detect it in time"
        } else {
            return None;
        };
        Some(Violation::new(
            "I16",
            format!("{name}: w{worker} {symptom}"),
        ))
    }
}
