//! [`Assessor`] turns the state of the fleet into incidents and two verdicts.
//!
//! For each snapshot, it collects *findings*: problems that are visible right now. A finding that persists becomes an
//! *incident*. The incidents then determine the *mesh verdict* (are the gateways' replicas in sync?) and the *serving
//! verdict* (are requests being served?).
//!
//! The *viewer* is the gateway that builds the snapshot. The simulator can also build snapshots without a viewer.

use std::collections::{BTreeMap, BTreeSet};

use covey_crdt::id::WorkerId;
use covey_mesh::input::RoutingStats;
use covey_mesh::status::Status;

use super::GatewayView;
use super::changes::ChangeKind;
use super::convergence::{mesh_out_of_sync_reason, out_of_sync_reason};
use super::findings::links::Links;
use super::findings::surges::{ChangedLimits, Surges};
use super::findings::symptoms::PoolSymptoms;
use super::findings::{Finding, ZonePath, clashes, replicas, reported, settings};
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

/// When a gateway has no workers, this long without any successful request is an outage. Reports arrive once a second.
const NO_SUCCESS_MS: u64 = 2_500;
/// When there are workers, this long without any successful request is an outage.
const NO_SUCCESS_WITH_WORKERS_MS: u64 = 4 * NO_SUCCESS_MS;
/// How long after a pool regains a worker the failures from its outage can still arrive in reports.
const LATE_FAILURES_MS: u64 = 3_000;
/// How long to remember that a pool had no workers. This only needs to exceed the window of request results.
const OUTAGE_RETENTION_MS: u64 = 3_600_000;
/// If nothing has ever succeeded, this many client errors per minute rule out the verdict "served".
const UNEXPLAINED_ERRORS_MIN: u64 = 10;

/// The gateway that builds the snapshot.
#[derive(Clone, Copy, Debug)]
pub struct Viewer<'a> {
    /// The latest status from the gateway's mesh thread.
    pub status: &'a Status,
    /// The age of `status`, in milliseconds.
    pub silent_ms: u64,
    /// The gateway's current results and problems, which override the older copy in its mesh report.
    pub stats: Option<&'a RoutingStats>,
}

/// Everything that is known about the fleet at one moment.
pub(super) struct Evidence<'a> {
    pub(super) viewer: Option<Viewer<'a>>,
    pub(super) gateways: &'a [GatewayView],
    pub(super) links: &'a Links<'a>,
    pub(super) reporters: &'a [Reporter<'a>],
    pub(super) settings: &'a settings::SettingsComparison,
    /// The indices of two gateways whose replicas differ although they applied the same updates.
    pub(super) diverged: Option<(usize, usize)>,
    pub(super) pools: &'a [ModelView],
    /// The IDs of workers whose KV events no gateway receives.
    pub(super) unread: &'a [String],
    /// The viewer's workers, including those that are not in a pool yet.
    pub(super) workers: &'a BTreeMap<WorkerId, WorkerView>,
}

impl Evidence<'_> {
    fn workers_in(&self, state: WorkerState) -> impl Iterator<Item = &WorkerId> {
        self.workers
            .iter()
            .filter(move |(_, worker)| worker.state == Some(state))
            .map(|(id, _)| id)
    }

    /// Returns the paths on which the viewer reaches at least one worker.
    fn working_paths(&self) -> BTreeSet<ZonePath> {
        let Some(viewer) = self.viewer else {
            return BTreeSet::new();
        };

        let reached = self
            .workers
            .values()
            .filter(|worker| worker.up == Some(true));
        reached
            .filter_map(|worker| worker.zone.as_deref())
            .map(|zone| ZonePath::new(viewer.status.zone.as_deref(), zone))
            .collect()
    }
}

/// Tracks incidents and verdicts from one snapshot to the next.
#[derive(Debug, Default)]
pub(super) struct Assessor {
    /// A monotonic clock that advances with the snapshot timestamps.
    pub(super) now_ms: u64,
    pub(super) traffic: Traffic,
    pub(super) surges: Surges,
    pub(super) mesh: StableVerdict<Verdict>,
    pub(super) serving: StableVerdict<Serving>,
    /// The kinds of the problems that their root cause has hidden in the latest update.
    pub(super) hidden_symptoms: Vec<IncidentKind>,
    tracker: Tracker,
    /// When each model last had no usable worker. The empty name stands for all models.
    without_workers_ms: BTreeMap<String, u64>,
}

impl Assessor {
    /// Updates the incidents and both verdicts. The caller must advance `now_ms` and update `traffic` first.
    pub(super) fn update(&mut self, evidence: &Evidence<'_>) {
        let mut out_of_sync = match evidence.viewer {
            Some(viewer) => out_of_sync_reason(viewer.status),
            None => mesh_out_of_sync_reason(evidence.gateways),
        };

        let has_new_keys = self
            .traffic
            .changes
            .preceded(ChangeKind::KeysChanged, "", self.now_ms);
        self.surges
            .update(&self.traffic.results, |pool| ChangedLimits {
                has_new_keys,
                has_shorter_context: self.traffic.has_shorter_context(pool),
            });

        let mut findings = reported::findings(evidence.reporters);
        self.remember_outages(&findings);
        findings.extend(self.failure_findings(evidence));
        self.traffic.hold_needed_workers(|pool| {
            findings
                .iter()
                .any(|finding| finding.fails_requests && finding.affects(pool))
        });

        findings.append(&mut self.traffic.findings);
        findings.extend(clashes::finding(&self.traffic.results.worker_lists));

        // If some of a zone's workers respond, only the mesh is affected, which does not explain its dead workers.
        let working_paths = evidence.working_paths();
        for mut finding in mesh_findings(evidence, out_of_sync.as_deref()) {
            finding
                .failed_paths
                .retain(|path| !working_paths.contains(path));
            findings.push(finding);
        }

        // A mesh problem rules out "converged" even before it becomes an incident.
        if out_of_sync.is_none() {
            let mesh_problem = findings
                .iter()
                .find(|finding| finding.kind.verdict().is_some());
            out_of_sync = mesh_problem.map(|finding| finding.text.summary.clone());
        }

        self.tracker.update(self.now_ms, findings);

        // A root cause hides its symptoms only once it is an incident itself. Otherwise, the list would briefly be
        // empty.
        let causes: Vec<Finding> = self.active_incidents().cloned().collect();
        self.hidden_symptoms = self
            .tracker
            .remove(|finding| causes.iter().any(|cause| cause.explains(finding)));

        let (verdict, reason) = self.mesh_verdict(evidence, out_of_sync);
        self.mesh.update(self.now_ms, verdict, reason);
        let (verdict, reason) = self.serving_verdict(evidence);
        self.serving.update(self.now_ms, verdict, reason);
    }

    /// Returns the incidents, worst first, for a snapshot with the timestamp `t_ms`.
    pub(super) fn incidents(&self, t_ms: u64) -> Vec<Incident> {
        let timestamp = |at_ms: u64| t_ms.saturating_sub(self.now_ms - at_ms);

        let mut incidents = Vec::new();
        for (finding, duration_ms) in self.tracker.incidents(self.now_ms) {
            let mut incident = finding.to_incident(t_ms.saturating_sub(duration_ms));
            if finding.kind.shows_changes() {
                let start_ms = self.now_ms.saturating_sub(duration_ms);
                incident.changes =
                    self.traffic
                        .changes
                        .before(&finding.subject, start_ms, timestamp);
            }
            incidents.push(incident);
        }
        incidents
    }

    /// Returns the findings that have become incidents, worst first.
    fn active_incidents(&self) -> impl DoubleEndedIterator<Item = &Finding> {
        self.tracker
            .incidents(self.now_ms)
            .into_iter()
            .map(|(finding, _)| finding)
    }

    /// Records which models have no workers now, so that their failed requests do not raise a second incident later.
    fn remember_outages(&mut self, findings: &[Finding]) {
        for finding in findings {
            if finding.kind == IncidentKind::NoWorker {
                self.without_workers_ms
                    .insert(finding.subject.clone(), self.now_ms);
            }
        }
        self.without_workers_ms
            .retain(|_, at_ms| self.now_ms - *at_ms < OUTAGE_RETENTION_MS);
    }

    /// Returns a finding for each pool whose requests keep failing, unless a lack of workers already explains that.
    fn failure_findings(&self, evidence: &Evidence<'_>) -> Vec<Finding> {
        let results = &self.traffic.results;
        let ejected: Vec<String> = evidence
            .workers_in(WorkerState::Ejected)
            .map(ToString::to_string)
            .collect();
        let already_failing: Vec<&Finding> = self
            .active_incidents()
            .filter(|incident| {
                matches!(
                    incident.kind,
                    IncidentKind::RequestsFailing | IncidentKind::TenantFailing
                )
            })
            .collect();

        let mut findings = Vec::new();
        for (pool, window) in &results.pools {
            let pool_outage_ms = self.without_workers_ms.get(pool.as_str());
            let total_outage_ms = self.without_workers_ms.get("");
            let last_outage_ms = pool_outage_ms.max(total_outage_ms);

            let symptoms = PoolSymptoms {
                pool,
                results,
                surges: &self.surges,
                models: evidence.pools,
                ignore_before_ms: last_outage_ms.map_or(0, |at_ms| at_ms + LATE_FAILURES_MS),
                incident: already_failing
                    .iter()
                    .find(|incident| incident.subject == pool.as_str())
                    .map(|incident| incident.kind),
                ejected: &ejected,
            };
            findings.extend(symptoms.finding(window));
        }
        findings
    }

    /// Returns the mesh verdict and its reason, before hysteresis. `out_of_sync` says why the replicas may differ.
    fn mesh_verdict(
        &self,
        evidence: &Evidence<'_>,
        out_of_sync: Option<String>,
    ) -> (Verdict, String) {
        // The replica ID is empty until the mesh thread publishes its first status.
        if let Some(viewer) = evidence.viewer
            && (viewer.status.replica_id.is_empty() || viewer.silent_ms > SILENT_MS_MAX)
        {
            let silence = duration(viewer.silent_ms);
            let reason = format!("this gateway's mesh thread has not responded for {silence}");
            return (Verdict::Unknown, reason);
        }

        // `max_by_key` returns the last of several maxima, so iterate in reverse to get the first.
        let worst = self
            .active_incidents()
            .rev()
            .filter_map(|incident| Some((incident.kind.verdict()?, incident)))
            .max_by_key(|(verdict, _)| *verdict);
        if let Some((verdict, incident)) = worst {
            return (verdict, incident.text.summary.clone());
        }

        let reachable = evidence.links.reachable_count();
        if reachable == 0 {
            return (Verdict::Unknown, "no gateway is running".to_owned());
        }
        if let Some(reason) = out_of_sync {
            return (Verdict::Converging, reason);
        }

        // Gateways with the same name share one row, so they are counted as one.
        let has_duplicate_name = evidence
            .viewer
            .is_some_and(|viewer| viewer.status.shares_name);
        let reason = match reachable {
            1 if has_duplicate_name => {
                "all other gateways have the same name as this one".to_owned()
            }
            1 => "there is one gateway".to_owned(),
            _ => format!("{reachable} gateways agree"),
        };
        (Verdict::Converged, reason)
    }

    /// Returns the serving verdict and its reason, before hysteresis.
    fn serving_verdict(&self, evidence: &Evidence<'_>) -> (Serving, String) {
        if evidence.reporters.is_empty() {
            return (
                Serving::Unknown,
                "no gateway has reported request statistics".to_owned(),
            );
        }

        let failures: Vec<&Finding> = self
            .active_incidents()
            .filter(|incident| incident.fails_requests)
            .collect();
        if let Some(worst) = failures.first() {
            // A pool without traffic is no consolation. It may be the failing model under a new name.
            let is_lack_of_workers = worst.kind == IncidentKind::NoWorker;
            let affects_all_pools = evidence
                .pools
                .iter()
                .filter(|pool| is_lack_of_workers || pool.results.goodput_ratio.is_some())
                .all(|pool| failures.iter().any(|failure| failure.affects(&pool.name)));
            let verdict = if affects_all_pools
                && self.are_all_requests_failing(worst.kind, evidence.reporters)
            {
                Serving::Outage
            } else {
                Serving::Failing
            };
            return (verdict, worst.text.summary.clone());
        }

        let slowness = self.active_incidents().find(|incident| {
            matches!(
                incident.kind,
                IncidentKind::Slowdown | IncidentKind::Overload
            )
        });
        if let Some(slowness) = slowness {
            return (Serving::Slow, slowness.text.summary.clone());
        }

        // Without any earlier success, locked-out clients cannot be told from scanners.
        if !self.surges.has_served() {
            let minute = self.traffic.results.sum(None, MINUTE_MS);
            let failed = minute.client_errors + minute.empty;
            if failed >= UNEXPLAINED_ERRORS_MIN {
                let reason = format!(
                    "no request has succeeded yet, and {failed} got a 4xx status or an empty answer in the last minute"
                );
                return (Serving::Unknown, reason);
            }
        }
        self.verdict_from_workers(evidence)
    }

    /// Returns the serving verdict when no incident affects it: `Served` if any worker is eligible, or else `Waiting`.
    fn verdict_from_workers(&self, evidence: &Evidence<'_>) -> (Serving, String) {
        // A worker that may still be starting raises no incident. Mention it anyway, so that a mistyped address is
        // noticed.
        let starting_note = match evidence.workers_in(WorkerState::Starting).count() {
            0 => String::new(),
            count => format!(
                "; {count} {} not responded yet",
                plural(count, "has", "have")
            ),
        };

        // Adding up the pool sizes would count a worker once for each of its models.
        let pooled_workers = evidence
            .workers
            .values()
            .filter(|worker| worker.pool.is_some());
        let total = pooled_workers.clone().count();
        let eligible = pooled_workers
            .filter(|worker| worker.ineligible.is_none())
            .count();
        if eligible == 0 {
            let reason = format!(
                "no worker is accepting requests: all are starting, drained, disabled or asleep{starting_note}"
            );
            return (Serving::Waiting, reason);
        }

        let warning = self.active_incidents().find(|incident| {
            matches!(
                incident.kind,
                IncidentKind::TenantFailing
                    | IncidentKind::PoolShrunk
                    | IncidentKind::CacheHitsLost
            )
        });
        let caveat = match warning {
            Some(incident) => format!("; but {}", incident.text.summary),
            None => self.traffic.unserved_tenant_note().unwrap_or_default(),
        };
        let subject_and_verb = plural(total, "worker is accepting", "workers are accepting");
        let reason =
            format!("{eligible} of {total} {subject_and_verb} requests{starting_note}{caveat}");
        (Serving::Served, reason)
    }

    /// Returns whether no gateway is serving any request. An incident of the kind `cause` does not prove this by
    /// itself: other gateways may still reach the workers, or only some of a model's requests may be failing.
    fn are_all_requests_failing(&self, cause: IncidentKind, reporters: &[Reporter<'_>]) -> bool {
        if cause != IncidentKind::NoWorker {
            // Fall back to the longer window if traffic is too light for the shorter one.
            return self
                .all_failed_within(NO_SUCCESS_WITH_WORKERS_MS)
                .or_else(|| self.all_failed_within(MINUTE_MS))
                .unwrap_or(false);
        }

        // The last successes are reported late, so ignore them once every gateway has lost its workers.
        let no_gateway_has_workers = reporters.iter().all(|reporter| {
            let problems = &reporter.stats.problems;
            problems.iter().any(|problem| problem.kind == cause.name())
        });
        no_gateway_has_workers || self.all_failed_within(NO_SUCCESS_MS).unwrap_or(false)
    }

    /// Returns whether every request in the last `window_ms` failed, or `None` if there were no requests.
    fn all_failed_within(&self, window_ms: u64) -> Option<bool> {
        let recent = self.traffic.results.sum(None, window_ms);
        (recent.completed() + recent.failed() + recent.overflowed > 0)
            .then_some(recent.completed() == 0)
    }
}

/// Returns the problems with the mesh itself: its replicas, links, settings and KV event subscriptions.
fn mesh_findings(evidence: &Evidence<'_>, out_of_sync: Option<&str>) -> Vec<Finding> {
    // All data about the mesh comes from the mesh thread. If that thread is stalled, nothing else can be trusted.
    if let Some(viewer) = evidence.viewer
        && viewer.silent_ms > SILENT_MS_MAX
    {
        return vec![replicas::stalled_thread(
            &viewer.status.name,
            viewer.silent_ms,
        )];
    }

    let gateways = evidence.gateways;
    let mut findings = Vec::new();
    if let Some((one, other)) = evidence.diverged {
        findings.push(replicas::diverged(
            &gateways[one].name,
            &gateways[other].name,
        ));
    }
    findings.extend(evidence.links.findings());
    findings.extend(evidence.settings.findings(evidence.reporters));
    findings.extend(Finding::unread_events(evidence.unread));
    findings.extend(out_of_sync.map(replicas::lagging));
    findings
}
