//! Collects the problems that a gateway can detect by itself, for its report to peers and for `/readyz`.
//!
//! [`IncidentKind`] documents what a [`Problem`]'s fields mean for each kind.

use std::collections::BTreeMap;

use covey_crdt::id::WorkerId;
use covey_mesh::input::Problem;
use covey_mesh::limits::SUMMARY_PROBLEMS_MAX;
use covey_mesh::status::Status;
use covey_router::Router;

use super::workers::WorkerProblems;
use crate::incident_kind::{IncidentKind, problem};

/// How long a one-off event, such as a dropped update, keeps being reported as a problem.
const RECENT_US: u64 = 60_000_000;

/// Detects the local gateway's problems, and tracks how long each has lasted.
#[derive(Debug, Default)]
pub struct LocalProblems {
    /// When each current problem started on the router's clock, keyed by kind and subject.
    first_seen_us: BTreeMap<(String, String), u64>,
    workers: WorkerProblems,
    lost_placements: RecentIncrease,
}

impl LocalProblems {
    /// Adds the router's problems to those that the caller found, and returns as many as fit in a report, worst first.
    ///
    /// Pass `false` for `expects_workers` while it is normal for the router to have no workers.
    pub fn report(
        &mut self,
        router: &Router,
        expects_workers: bool,
        mut problems: Vec<Problem>,
    ) -> Vec<Problem> {
        let now_us = router.clock().now_us();
        problems.extend(self.workers.find(router, expects_workers));

        // A placement records that a worker has cached a prompt. Count only those dropped for lack of capacity: clock
        // skew raises a separate incident, and drops after a worker restart are expected.
        let lost = router.link().dropped() + router.mesh_events().get("dropped", "limit");
        if self.lost_placements.update(lost, now_us) {
            problems.push(problem(IncidentKind::PlacementsLost, "", &[], ""));
        }

        self.set_durations(&mut problems, now_us);
        problems.sort_by_key(|problem| problem.kind.parse::<IncidentKind>().ok());
        problems.truncate(SUMMARY_PROBLEMS_MAX);
        problems
    }

    /// Returns the sorted IDs of the workers that failed to start in time, as of the latest report.
    #[must_use]
    pub fn overdue_workers(&self, router: &Router) -> Vec<WorkerId> {
        self.workers.overdue(router)
    }

    /// Sets how long each problem has lasted, and forgets the problems that have ended.
    fn set_durations(&mut self, problems: &mut [Problem], now_us: u64) {
        let previous = std::mem::take(&mut self.first_seen_us);
        for problem in problems {
            let key = (problem.kind.to_string(), problem.subject.to_string());
            let since_us = previous.get(&key).copied().unwrap_or(now_us);
            problem.for_ms = now_us.saturating_sub(since_us) / 1_000;
            self.first_seen_us.insert(key, since_us);
        }
    }
}

/// Returns the warnings that `/readyz` prints. Unlike incidents, they appear immediately and cover only this gateway.
#[must_use]
pub fn warnings(router: &Router, status: &Status) -> Vec<String> {
    let fleet = router.fleet_snapshot();
    let now_us = router.clock().now_us();
    let mut warnings = Vec::new();

    let down = fleet
        .workers()
        .filter(|worker| worker.health().is_down())
        .count();
    if down > 0 {
        let total = fleet.workers().count();
        warnings.push(format!("{down} of {total} workers are down"));
    }

    // Name conflicts: another gateway uses a worker's ID for a different worker, or has the same name as this one.
    for worker in fleet.workers().filter(|worker| worker.is_disputed(now_us)) {
        let id = worker.id().to_string();
        warnings.extend(warning(IncidentKind::WorkerDisputed, "", &id));
    }
    if status.shares_name {
        warnings.extend(warning(IncidentKind::NameShared, "", &status.name));
    }

    // If the gateway cannot join the mesh, give only the most specific reason.
    if let Some(cluster) = &status.refused {
        let location = format!("the other cluster is {cluster:?}");
        warnings.extend(warning(IncidentKind::Refused, "cluster", &location));
    } else if status.is_mesh_full {
        warnings.extend(warning(IncidentKind::MeshFull, "", &status.name));
    } else if status.has_met_no_peer {
        warnings.extend(warning(IncidentKind::NoSeed, "", &status.name));
    }
    warnings
}

/// Formats a one-line warning in the words of the corresponding incident.
fn warning(kind: IncidentKind, subject: &str, location: &str) -> Option<String> {
    let text = kind.describe(subject)?;
    Some(format!("{} ({location}). {}", text.summary, text.action))
}

/// Detects whether a counter increased in the last minute.
#[derive(Debug, Default)]
pub struct RecentIncrease {
    count: u64,
    increased_us: Option<u64>,
}

impl RecentIncrease {
    /// Records the counter's current value, and returns whether it increased in the last minute.
    pub fn update(&mut self, count: u64, now_us: u64) -> bool {
        if count > self.count {
            self.increased_us = Some(now_us);
        }
        self.count = count;

        self.increased_us
            .is_some_and(|at_us| now_us.saturating_sub(at_us) < RECENT_US)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_increase_is_recent_for_one_minute() {
        let mut recent = RecentIncrease::default();
        assert!(!recent.update(0, 0));
        assert!(recent.update(2, 5) && recent.update(2, RECENT_US));
        assert!(!recent.update(2, RECENT_US + 5));
    }
}
