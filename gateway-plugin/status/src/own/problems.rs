//! [`OwnProblems`]: the list of the problems that a gateway has found by itself, with their durations.
//!
//! The meaning of their fields is defined by [`IncidentKind`].

use std::collections::BTreeMap;

use covey_crdt::id::WorkerId;
use covey_mesh::input::Problem;
use covey_mesh::limits::SUMMARY_PROBLEMS_MAX;
use covey_mesh::status::Status;
use covey_router::Router;

use super::workers::WorkerProblems;
use crate::incident_kind::{IncidentKind, problem};

/// Time for which an event that leaves no state behind is a problem, in microseconds.
const RECENT_US: u64 = 60_000_000;

/// The state between two reports.
#[derive(Debug, Default)]
pub struct OwnProblems {
    /// Start of each current problem on the router's clock, by kind and subject.
    first_seen_us: BTreeMap<(String, String), u64>,
    workers: WorkerProblems,
    lost_placements: RecentIncrease,
}

impl OwnProblems {
    /// Returns the problems of a router together with `others`, the worst first. `expects_workers` is `false` while it
    /// is normal that the router has no workers.
    pub fn report(
        &mut self,
        router: &Router,
        expects_workers: bool,
        others: Vec<Problem>,
    ) -> Vec<Problem> {
        let now_us = router.clock().now_us();
        let mut problems = others;
        problems.extend(self.workers.find(router, expects_workers));
        // The other reasons for dropping a placement are a wrong clock, which is its own incident, and restarts of
        // workers.
        let lost = router.link().dropped() + router.mesh_events().of("dropped", "limit");
        if self.lost_placements.update(lost, now_us) {
            problems.push(problem(IncidentKind::PlacementsLost, "", &[], ""));
        }
        let before = std::mem::take(&mut self.first_seen_us);
        for problem in &mut problems {
            let key = (problem.kind.to_string(), problem.subject.to_string());
            let since_us = before.get(&key).copied().unwrap_or(now_us);
            problem.for_ms = now_us.saturating_sub(since_us) / 1_000;
            self.first_seen_us.insert(key, since_us);
        }
        problems.sort_by_key(|problem| problem.kind.parse::<IncidentKind>().ok());
        problems.truncate(SUMMARY_PROBLEMS_MAX);
        problems
    }

    /// Returns the workers that have never been up and count as down, as of the last report.
    #[must_use]
    pub fn overdue_workers(&self, router: &Router) -> Vec<WorkerId> {
        self.workers.overdue(router)
    }
}

/// Returns the warnings of `/readyz`. Unlike incidents, they have no delay, and concern only this gateway.
#[must_use]
pub fn warnings(router: &Router, status: &Status) -> Vec<String> {
    let (roster, now_us) = (router.roster(), router.clock().now_us());
    let mut warnings = Vec::new();
    let down = roster.workers().filter(|it| it.health().is_down()).count();
    if down > 0 {
        warnings.push(format!(
            "{down} of {} workers are down",
            roster.workers().count()
        ));
    }
    let mut add = |kind: IncidentKind, subject, location: &str| {
        if let Some(text) = kind.describe(subject) {
            warnings.push(format!("{} ({location}). {}", text.what, text.action));
        }
    };
    for worker in roster.workers().filter(|it| it.is_disputed(now_us)) {
        add(IncidentKind::WorkerDisputed, "", &worker.id().to_string());
    }
    if status.shares_name {
        add(IncidentKind::NameShared, "", &status.name);
    }
    if let Some(cluster) = &status.refused {
        add(
            IncidentKind::Refused,
            "cluster",
            &format!("the other one is {cluster:?}"),
        );
    } else if status.is_mesh_full {
        add(IncidentKind::MeshFull, "", &status.name);
    } else if status.has_met_no_peer {
        add(IncidentKind::NoSeed, "", &status.name);
    }
    warnings
}

/// Detects whether a counter has increased in the last minute.
#[derive(Debug, Default)]
pub struct RecentIncrease {
    count: u64,
    increased_us: Option<u64>,
}

impl RecentIncrease {
    /// Records the present value. Returns whether the counter has increased in the last minute.
    pub fn update(&mut self, count: u64, now_us: u64) -> bool {
        if count > std::mem::replace(&mut self.count, count) {
            self.increased_us = Some(now_us);
        }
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
