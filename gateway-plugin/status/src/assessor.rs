//! [`Assessor`]: determines the incidents, the two verdicts and the recent results from successive snapshots of the gateways.

use std::collections::BTreeMap;

use covey_crdt::id::WorkerId;
use covey_mesh::input::RoutingStats;
use covey_mesh::status::Status;

use super::GatewayView;
use super::convergence::{difference, difference_of_all};
use super::findings::failures::{self, Circumstances};
use super::findings::links::Links;
use super::findings::{Finding, replicas, reported, settings};
use super::incident::Incident;
use super::incident_kind::IncidentKind;
use super::models::ModelView;
use super::reports::Reporter;
use super::results::MINUTE_MS;
use super::text::{duration, plural};
use super::tracker::Tracker;
use super::traffic::Traffic;
use super::verdict::{SILENT_MS_MAX, Serving, StableVerdict, Verdict};
use super::worker::{WorkerState, WorkerView};

/// Milliseconds without a successful request after which failures are an outage. Reports arrive once a second.
const NO_SUCCESS_MS: u64 = 2_500;
/// Milliseconds for which the failures of a pool without workers can still arrive in reports.
const LATE_FAILURES_MS: u64 = 3_000;

/// Status of the gateway that builds the snapshot.
#[derive(Clone, Copy, Debug)]
pub struct Viewer<'a> {
    /// The status.
    pub status: &'a Status,
    /// Its age in milliseconds.
    pub silent_ms: u64,
    /// Its present results and problems. They replace those in its own report, which are older.
    pub stats: Option<&'a RoutingStats>,
}

/// What is known at one moment.
pub(super) struct Evidence<'a> {
    pub(super) viewer: Option<Viewer<'a>>,
    pub(super) gateways: &'a [GatewayView],
    /// Whether the report of each gateway is recent.
    pub(super) reports: &'a [bool],
    pub(super) links: &'a Links<'a>,
    pub(super) reporters: &'a [Reporter<'a>],
    /// Two gateways that have applied the same ops and differ.
    pub(super) diverged: Option<(usize, usize)>,
    pub(super) pools: &'a [ModelView],
    /// Workers whose events no gateway receives.
    pub(super) unread: &'a [String],
    /// The workers of the viewer, including those without a pool.
    pub(super) workers: &'a BTreeMap<WorkerId, WorkerView>,
}

impl Evidence<'_> {
    fn workers_in(&self, state: WorkerState) -> impl Iterator<Item = &WorkerId> {
        let workers = self.workers.iter();
        workers.filter_map(move |(id, worker)| (worker.state == Some(state)).then_some(id))
    }
}

/// The state between two snapshots.
#[derive(Debug, Default)]
pub(super) struct Assessor {
    /// A clock that follows the times of the snapshots, but never goes back.
    pub(super) now_ms: u64,
    pub(super) traffic: Traffic,
    pub(super) mesh: StableVerdict<Verdict>,
    pub(super) serving: StableVerdict<Serving>,
    tracker: Tracker,
    /// Last time at which a pool had no worker, by model; the empty name stands for all.
    without_workers_ms: BTreeMap<String, u64>,
}

impl Assessor {
    /// Assesses the moment `now_ms`, for which the traffic was updated.
    pub(super) fn update(&mut self, evidence: &Evidence<'_>) {
        let difference = match evidence.viewer {
            Some(viewer) => difference(viewer.status),
            None => difference_of_all(evidence.gateways),
        };
        let findings = self.findings(evidence, difference.as_deref());
        // A problem that is not an incident yet still shows that the mesh has not converged.
        let doubt = findings.iter().find(|it| it.kind.verdict().is_some());
        let difference = difference.or_else(|| doubt.map(|it| it.text.what.clone()));
        self.tracker.update(self.now_ms, findings);
        // A cause replaces its consequences only once it is an incident, so that the list is not empty in between.
        let incidents = self.tracker.incidents(self.now_ms);
        let causes: Vec<Finding> = incidents.iter().map(|(it, _)| (*it).clone()).collect();
        (self.tracker).remove(|finding| causes.iter().any(|cause| cause.explains(finding)));

        let (word, why) = self.mesh_verdict(evidence, difference);
        self.mesh.update(self.now_ms, word, why);
        let (word, why) = self.serving_verdict(evidence);
        self.serving.update(self.now_ms, word, why);
    }

    /// Returns the incidents, the worst first. `t_ms` is the time of the snapshot.
    pub(super) fn incidents(&self, t_ms: u64) -> Vec<Incident> {
        let incidents = self.tracker.incidents(self.now_ms).into_iter();
        incidents
            .map(|(finding, for_ms)| finding.incident(t_ms.saturating_sub(for_ms)))
            .collect()
    }

    fn findings(&mut self, evidence: &Evidence<'_>, difference: Option<&str>) -> Vec<Finding> {
        let (now_ms, rows) = (self.now_ms, evidence.gateways);
        let mut findings = reported::findings(evidence.reporters);
        for finding in findings
            .iter()
            .filter(|it| it.kind == IncidentKind::NoWorker)
        {
            (self.without_workers_ms).insert(finding.subject.clone(), now_ms);
        }
        // The window of the results is shorter than an hour.
        (self.without_workers_ms).retain(|_, at_ms| now_ms - *at_ms < 3_600_000);
        let explained_ms = |model: &str| {
            let last = [model, ""].map(|name| self.without_workers_ms.get(name));
            let last = last.into_iter().flatten().max();
            last.map_or(0, |at_ms| at_ms + LATE_FAILURES_MS)
        };
        let incidents = self.tracker.incidents(now_ms);
        let is_incident = |model: &str| {
            (incidents.iter())
                .any(|(it, _)| it.kind == IncidentKind::RequestsFailing && it.subject == model)
        };
        let ejected = evidence.workers_in(WorkerState::Ejected);
        let ejected: Vec<String> = ejected.map(ToString::to_string).collect();
        for (pool, window) in &self.traffic.results.pools {
            let known = Circumstances {
                from_ms: explained_ms(pool),
                is_incident: is_incident(pool),
                ejected: &ejected,
            };
            findings.extend(failures::finding(
                &self.traffic.results,
                pool,
                window,
                known,
            ));
        }
        findings.append(&mut self.traffic.findings);
        if let Some(viewer) = evidence.viewer.filter(|it| it.silent_ms > SILENT_MS_MAX) {
            // All other data about the mesh is from this thread.
            findings.push(replicas::silent_thread(
                &viewer.status.name,
                viewer.silent_ms,
            ));
            return findings;
        }
        let diverged =
            |(one, other): (usize, usize)| replicas::diverged(&rows[one].name, &rows[other].name);
        findings.extend(evidence.diverged.map(diverged));
        findings.extend(evidence.links.findings());
        findings.extend(replicas::wrong_clocks(rows, evidence.reports));
        findings.extend(settings::findings(evidence.reporters));
        findings.extend(Finding::of_unread(evidence.unread));
        findings.extend(difference.map(replicas::lagging));
        findings
    }

    fn mesh_verdict(
        &self,
        evidence: &Evidence<'_>,
        difference: Option<String>,
    ) -> (Verdict, String) {
        let (reached, _) = evidence.links.counts();
        let is_silent = |viewer: &Viewer<'_>| {
            viewer.status.replica_id.is_empty() || viewer.silent_ms > SILENT_MS_MAX
        };
        if let Some(viewer) = evidence.viewer.filter(is_silent) {
            let time = duration(viewer.silent_ms);
            let why = format!("the mesh thread of this gateway has not responded for {time}");
            return (Verdict::Unknown, why);
        }
        let incidents = self.tracker.incidents(self.now_ms).into_iter();
        let verdicts = incidents.filter_map(|(it, _)| Some((it.kind.verdict()?, it)));
        // Of equally bad incidents, `max_by_key` returns the last.
        match (verdicts.rev().max_by_key(|(word, _)| *word), difference) {
            (Some((word, finding)), _) => (word, finding.text.what.clone()),
            _ if reached == 0 => (Verdict::Unknown, "no gateway is running".to_owned()),
            (None, Some(why)) => (Verdict::Converging, why),
            // Gateways with the same name share one row, and count as one.
            (None, None)
                if reached == 1 && evidence.viewer.is_some_and(|it| it.status.shares_name) =>
            {
                (
                    Verdict::Converged,
                    "all other gateways have the name of this one".to_owned(),
                )
            }
            (None, None) if reached == 1 => {
                (Verdict::Converged, "this gateway is alone".to_owned())
            }
            (None, None) => (Verdict::Converged, format!("{reached} gateways agree")),
        }
    }

    /// Returns whether no gateway serves requests. Others can still reach the workers, and only some requests of a
    /// model can fail.
    fn all_requests_fail(&self, cause: IncidentKind, reporters: &[Reporter<'_>]) -> bool {
        let have_failed = |window_ms: u64| {
            let recent = self.traffic.results.sum(None, window_ms);
            (recent.judged() > 0).then_some(recent.failed() == recent.judged())
        };
        if cause != IncidentKind::NoWorker {
            return have_failed(4 * NO_SUCCESS_MS).or_else(|| have_failed(MINUTE_MS)) == Some(true);
        }
        // The last successes are reported late, so they count only while some gateway still has a worker.
        let has_no_worker = |reporter: &Reporter<'_>| {
            (reporter.stats.problems.iter()).any(|problem| problem.kind == cause.name())
        };
        reporters.iter().all(has_no_worker) || have_failed(NO_SUCCESS_MS) == Some(true)
    }

    fn serving_verdict(&self, evidence: &Evidence<'_>) -> (Serving, String) {
        if evidence.reporters.is_empty() {
            return (Serving::Unknown, "no gateway reports requests".to_owned());
        }
        let incidents = self.tracker.incidents(self.now_ms).into_iter();
        let overload = incidents
            .clone()
            .find(|(it, _)| it.kind == IncidentKind::Overload);
        let causes: Vec<&Finding> = incidents
            .map(|(finding, _)| finding)
            .filter(|finding| finding.kind <= IncidentKind::RequestsFailing)
            .collect();
        if let Some(worst) = causes.first() {
            let is_affected = |pool: &ModelView| {
                (causes.iter()).any(|it| it.subject.is_empty() || it.subject == pool.name)
            };
            let is_total = evidence.pools.iter().all(is_affected)
                && self.all_requests_fail(worst.kind, evidence.reporters);
            let word = if is_total {
                Serving::Outage
            } else {
                Serving::Failing
            };
            return (word, worst.text.what.clone());
        }
        if let Some((finding, _)) = overload {
            return (Serving::Slow, finding.text.what.clone());
        }
        // These are no incident while they can be starting, and most have no pool yet. A wrong address must still be
        // visible.
        let starting = match evidence.workers_in(WorkerState::Starting).count() {
            0 => String::new(),
            count => format!(
                "; {count} {} not answered yet",
                plural(count, "has", "have")
            ),
        };
        // Not the sums of the pools: a worker with several models is in several.
        let described = evidence.workers.values().filter(|it| it.pool.is_some());
        let eligible = described.clone().filter(|it| it.ineligible.is_none());
        match (eligible.count(), described.count()) {
            (0, _) => (
                Serving::Waiting,
                format!("no worker takes requests: they are starting, drained or asleep{starting}"),
            ),
            (eligible, all) => {
                let key = self.traffic.unserved_key().unwrap_or_default();
                let take = plural(all, "worker takes", "workers take");
                (
                    Serving::Served,
                    format!("{eligible} of {all} {take} requests{starting}{key}"),
                )
            }
        }
    }
}
