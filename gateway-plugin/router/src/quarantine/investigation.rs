//! [`Investigation`] finds out whether a failed attempt's engine has died, from its health checks and its boot ID.

use std::sync::Arc;
use std::time::Duration;

use super::evidence::Strike;
use crate::engine::UNTRACKED;
use crate::workers::Worker;

/// An engine has died if it still fails health checks this long after the attempt. Shorter outages are network faults.
const DEAD_AFTER: Duration = Duration::from_secs(2);
/// A crashing engine's HTTP server can pass health checks for a moment, so earlier checks do not prove that it survived.
const ALIVE_AFTER: Duration = Duration::from_secs(1);
/// Consecutive health checks that must agree. The pause between them also leaves time to read a new boot ID.
const CHECKS_MIN: u32 = 2;
/// An investigation without a result is abandoned after this time.
pub(super) const INVESTIGATION_TIMEOUT: Duration = Duration::from_secs(15);

/// Whether an engine is running.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Liveness {
    Alive,
    Dead,
}

/// An unconfirmed strike, with the health checks of its engine since the failure.
#[derive(Debug)]
pub(super) struct Investigation {
    pub(super) strike: Strike,
    pub(super) worker: Arc<Worker>,
    pub(super) opened: Duration,
    boot_id: Option<String>,
    last_check: Option<Liveness>,
    agreeing_checks: u32,
}

impl Investigation {
    pub(super) fn new(strike: Strike, worker: &Arc<Worker>, now: Duration) -> Self {
        Self {
            strike,
            worker: Arc::clone(worker),
            opened: now,
            boot_id: boot_id(worker),
            last_check: None,
            agreeing_checks: 0,
        }
    }

    /// Records a health check. Returns what happened to the engine, once that is certain.
    pub(super) fn record_check(&mut self, check: Liveness, now: Duration) -> Option<Liveness> {
        if let Some(before) = &self.boot_id
            && boot_id(&self.worker).is_some_and(|current| current != *before)
        {
            return Some(Liveness::Dead);
        }

        if self.last_check.replace(check) != Some(check) {
            self.agreeing_checks = 0;
        }
        self.agreeing_checks += 1;

        let certain_after = match check {
            Liveness::Alive => ALIVE_AFTER,
            Liveness::Dead => DEAD_AFTER,
        };
        (self.agreeing_checks >= CHECKS_MIN && now >= self.opened + certain_after).then_some(check)
    }
}

/// Returns the engine's last known boot ID, or `None` if it reports none.
pub(super) fn boot_id(worker: &Worker) -> Option<String> {
    let boot_id = worker.last_report()?.boot_id;
    (boot_id != UNTRACKED).then_some(boot_id)
}
