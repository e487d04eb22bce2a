//! I16 for shared probes: each gateway notices that a worker has died, returned or restarted, whatever happens to its
//! owners. No gateway gives up a worker that it can reach.

use covey_crdt::id::BootId;
use covey_router::fleet::Worker;

use super::Violation;

/// A gateway that probes alone needs up to 2.2 s for the health and 3.3 s for the boot ID. The loss of both owners may add 5 s.
const HEALTH_US_MAX: u64 = 7_200_000;
const BOOT_ID_US_MAX: u64 = 8_300_000;
/// Time between two checks, in which a connection can have failed.
const CHECK_US: u64 = 100_000;

/// The real state of a worker for one gateway.
pub(crate) struct Truth {
    /// Whether no process of its engine runs.
    pub(crate) is_down: bool,
    /// That of its last process.
    pub(crate) boot_id: BootId,
    /// The last start or end of a process, or the end of a fault of this gateway's connections. It can be in the future.
    pub(crate) reachable_since_us: u64,
}

/// What a gateway believes about a worker.
#[derive(Clone, Copy, Debug)]
pub(crate) struct View {
    is_down: bool,
    has_gone_down: bool,
    /// The last times at which its health and its boot ID were right, or not checked.
    health_us: u64,
    boot_id_us: u64,
}

impl View {
    /// Continues the view of the previous check.
    #[must_use]
    pub(crate) fn of(worker: &Worker, truth: &Truth, before: Option<Self>, now_us: u64) -> Self {
        let is_down = worker.health().is_down();
        let has_boot_id = truth.is_down
            || worker
                .last_report()
                .is_some_and(|it| it.boot_id == truth.boot_id.as_str());
        Self {
            is_down,
            has_gone_down: is_down && before.is_some_and(|it| !it.is_down),
            health_us: before
                .filter(|_| is_down != truth.is_down)
                .map_or(now_us, |it| it.health_us),
            boot_id_us: before
                .filter(|_| !has_boot_id)
                .map_or(now_us, |it| it.boot_id_us),
        }
    }

    /// Checks the view of the gateway `name`.
    #[must_use]
    pub(crate) fn check(
        self,
        name: &str,
        worker: usize,
        truth: &Truth,
        now_us: u64,
    ) -> Option<Violation> {
        let since = |us: u64| now_us.saturating_sub(us.max(truth.reachable_since_us));
        let what = if self.has_gone_down && !truth.is_down && since(0) > CHECK_US {
            "is down for it, although it can be reached"
        } else if since(self.health_us) > HEALTH_US_MAX {
            if truth.is_down {
                "has died unnoticed"
            } else {
                "has returned unnoticed"
            }
        } else if since(self.boot_id_us) > BOOT_ID_US_MAX {
            "has restarted unnoticed"
        } else {
            return None;
        };
        Some(Violation::new("I16", format!("{name}: w{worker} {what}")))
    }
}
