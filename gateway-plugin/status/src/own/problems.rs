//! Collects the problems that a gateway can detect by itself, for its report to peers and for `/readyz`.
//!
//! [`IncidentKind`] documents what a [`Problem`]'s fields mean for each kind.

use std::collections::BTreeMap;
use std::time::Duration;

use covey_crdt::id::WorkerId;
use covey_mesh::input::Problem;
use covey_mesh::limits::SUMMARY_PROBLEMS_MAX;
use covey_mesh::mesh_event::MeshEventKind;
use covey_mesh::status::Status;
use covey_router::{Instant, Router};

use super::workers::WorkerProblems;
use crate::events::COVERAGE_LOST;
use crate::incident_kind::{IncidentKind, problem, worker_zone};

/// How long a one-off event, such as a dropped update, keeps being reported as a problem.
const RECENT: Duration = Duration::from_secs(60);

/// Detects the local gateway's problems, and tracks how long each has lasted.
#[derive(Debug, Default)]
pub struct LocalProblems {
    /// When each current problem started on the router's clock, keyed by kind, subject and zone.
    first_seen: BTreeMap<(String, String, Option<String>), Instant>,
    workers: WorkerProblems,
    lost_placements: RecentIncrease,
    lost_coverage: RecentIncrease,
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
        let now = router.clock().now();
        problems.extend(self.workers.find(router, expects_workers));

        // A placement records that a worker has cached a prompt. Count only those dropped for lack of capacity,
        // because drops after a worker restart are expected.
        let lost =
            router.link().dropped() + router.mesh_events().get(MeshEventKind::Dropped, "limit");
        if self.lost_placements.update(lost, now) {
            let untracked = untracked_workers(router);
            problems.push(problem(IncidentKind::PlacementsLost, "", &untracked, ""));
        }
        let losses = router.mesh_events().get(MeshEventKind::CoverageLost, "");
        if self.lost_coverage.update(losses, now) {
            problems.push(Problem {
                kind: COVERAGE_LOST.into(),
                ..Problem::default()
            });
        }

        self.set_durations(&mut problems, now);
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
    fn set_durations(&mut self, problems: &mut [Problem], now: Instant) {
        let previous = std::mem::take(&mut self.first_seen);
        for problem in problems {
            let zone = worker_zone(problem).map(str::to_owned);
            let key = (problem.kind.to_string(), problem.subject.to_string(), zone);
            let since = previous.get(&key).copied().unwrap_or(now);
            problem.for_ms = (now - since).as_millis() as u64;
            self.first_seen.insert(key, since);
        }
    }
}

/// Returns the listed workers that a full replica has no room for. The lists of several gateways can exceed the limit
/// together, although each gateway has accepted its own.
fn untracked_workers(router: &Router) -> Vec<String> {
    let link = router.link();
    if !link.is_full() {
        return Vec::new();
    }

    let fleet = router.fleet_snapshot();
    fleet
        .workers()
        .filter(|worker| link.incarnation(worker.id()).counter == 0)
        .map(|worker| worker.id().to_string())
        .collect()
}

/// Returns the warnings that `/readyz` prints. Unlike incidents, they appear immediately and cover only this gateway.
#[must_use]
pub fn warnings(router: &Router, status: &Status) -> Vec<String> {
    let fleet = router.fleet_snapshot();
    let now = router.clock().now();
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
    for worker in fleet.workers().filter(|worker| worker.is_disputed(now)) {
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
    increased_at: Option<Instant>,
}

impl RecentIncrease {
    /// Records the counter's current value, and returns whether it increased in the last minute.
    pub fn update(&mut self, count: u64, now: Instant) -> bool {
        if count > self.count {
            self.increased_at = Some(now);
        }
        self.count = count;

        self.increased_at
            .is_some_and(|increased_at| now - increased_at < RECENT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_increase_is_recent_for_one_minute() {
        let mut recent = RecentIncrease::default();
        assert!(!recent.update(0, Instant::ZERO));

        let increased_at = Instant::from_micros(5);
        assert!(recent.update(2, increased_at));
        assert!(recent.update(2, Instant::ZERO + RECENT));
        assert!(!recent.update(2, increased_at + RECENT));
    }
}
