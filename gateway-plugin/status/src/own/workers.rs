//! Detects problems with the local router's workers and pools. A *pool* is the set of workers that serve one model.
//!
//! A worker that is starting, drained, disabled, not ready, removed or asleep is in a normal state, and is never reported.

use std::collections::BTreeMap;
use std::sync::Arc;

use covey_crdt::id::WorkerId;
use covey_mesh::input::Problem;
use covey_router::prediction::Mismatch;
use covey_router::workers::{Ineligible, ModelCard, Pool, Worker};
use covey_router::{ANY_MODEL, ENGINE_START_MAX, End, Instant, Router};

use crate::incident_kind::{IncidentKind, problem};

/// Finds worker problems, allowing each new worker a grace period to start.
#[derive(Debug, Default)]
pub(super) struct WorkerProblems {
    /// For each worker that has never been up, when it was first seen down on the router's clock.
    starting_since: BTreeMap<WorkerId, Instant>,
}

impl WorkerProblems {
    /// Returns the current problems. An empty worker list counts as one only if `expects_workers` is set.
    pub(super) fn find(&mut self, router: &Router, expects_workers: bool) -> Vec<Problem> {
        let fleet = router.fleet_snapshot();
        let now = router.clock().now();
        self.update_starting(router, now);

        // With cold starts enabled, having no worker is normal, and requests wait for one. If none arrives, the failed
        // requests raise a different incident.
        let needs_workers = router.config().cold_start_timeout.is_zero();
        let mut problems = Vec::new();
        if needs_workers && expects_workers && fleet.workers().next().is_none() {
            problems.push(problem(IncidentKind::NoWorker, "", &[], ""));
        }

        let mut is_any_pool_usable = false;
        for pool in fleet.models().pools() {
            let model = ModelCard::base(pool.name()).id();
            let workers = fleet.resolve(pool.workers());

            let whole_pool = self.classify(router, workers.clone());
            is_any_pool_usable |= whole_pool.has_usable_worker;
            if needs_workers {
                problems.extend(whole_pool.outage(&model));
            }

            // A worker that serves several models is reported only once, under its primary model.
            let primary_workers =
                workers.filter(|worker| worker.description().base() == Some(pool.name()));
            let primary = self.classify(router, primary_workers);
            problems.extend(primary.failures(&model));
            problems
                .extend(failed_self_check(pool, &model).or_else(|| primary.mispredictions(&model)));
        }

        if needs_workers {
            problems.extend(missing_models(router));
        }

        // A worker that has never responded could belong to any pool, so it implies an outage only if none is usable.
        let unassigned_workers = fleet
            .workers()
            .filter(|worker| fleet.pool_of(worker).is_none());
        let unassigned = self.classify(router, unassigned_workers);
        let has_outage = problems
            .iter()
            .any(|problem| problem.kind == IncidentKind::NoWorker.name());
        if needs_workers && !is_any_pool_usable && !has_outage {
            problems.extend(unassigned.outage(ANY_MODEL));
        }
        problems.extend(unassigned.failures(ANY_MODEL));

        // An ID is disputed if another gateway uses it for a different worker.
        let disputed: Vec<String> = fleet
            .workers()
            .filter(|worker| worker.is_disputed(now))
            .map(|worker| worker.id().to_string())
            .collect();
        problems.extend(problem_if_any(IncidentKind::WorkerDisputed, "", &disputed));
        problems
    }

    /// Starts the grace period for new workers that are down, and forgets the workers that came up or were removed.
    fn update_starting(&mut self, router: &Router, now: Instant) {
        let previous = std::mem::take(&mut self.starting_since);
        for worker in router.fleet_snapshot().workers() {
            // A pod that is not ready counts as drained rather than down, so its grace period starts once it is ready.
            if worker.health().is_down()
                && !worker.health().was_up()
                && router.eligibility(worker) == Err(Ineligible::Down)
            {
                let since = previous.get(worker.id()).copied().unwrap_or(now);
                self.starting_since.insert(worker.id().clone(), since);
            }
        }
    }

    /// Returns the sorted IDs of the workers that did not come up within the grace period.
    pub(super) fn overdue(&self, router: &Router) -> Vec<WorkerId> {
        self.starting_since
            .keys()
            .filter(|id| self.is_overdue(router, id))
            .cloned()
            .collect()
    }

    fn is_overdue(&self, router: &Router, id: &WorkerId) -> bool {
        self.starting_since
            .get(id)
            .is_some_and(|since| router.clock().since(*since) >= ENGINE_START_MAX)
    }

    /// Sorts workers by what, if anything, is wrong with them.
    fn classify<'a>(
        &self,
        router: &Router,
        workers: impl Iterator<Item = &'a Arc<Worker>>,
    ) -> GroupHealth {
        let mut group = GroupHealth::default();
        for worker in workers {
            let id = worker.id();
            let eligibility = router.eligibility(worker);
            if matches!(eligibility, Ok(()) | Err(Ineligible::Ejected)) {
                if worker.rejects_key() {
                    group.unauthorized.push(id.to_string());
                } else if let Some(defect) = worker.lasting_failure(router.clock().now()) {
                    group.failing.push(id.to_string());
                    group.defect.get_or_insert(defect);
                }
            }
            if router.probes().is_blocked(worker) {
                group.blocked.push(id.to_string());
            }

            match eligibility {
                Ok(()) => {
                    // A prefill-only worker cannot produce a response by itself.
                    group.has_usable_worker =
                        group.has_usable_worker || worker.spec().role.generates();
                    if let Some(cause) = worker.recent_mismatch(router.clock().now()) {
                        group.mispredicted.push(id.to_string());
                        group.misprediction_cause.get_or_insert(cause);
                    }
                }
                Err(Ineligible::Down)
                    if worker.health().was_up() || self.is_overdue(router, id) =>
                {
                    let zone = worker.zone().map(|zone| zone.to_string());
                    let down = group.down_by_zone.entry(zone.unwrap_or_default());
                    down.or_default().push(id.to_string());
                }
                Err(Ineligible::Stalled) => group.stalled.push(id.to_string()),
                Err(_) => {}
            }
        }
        group
    }
}

/// Returns a problem for each model that was served before the gateway started, and whose workers have all stayed down.
fn missing_models(router: &Router) -> Vec<Problem> {
    let fleet = router.fleet_snapshot();
    let mut workers_by_model: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for worker in fleet.workers() {
        if let Some(models) = router.earlier_models(worker)
            && router.eligibility(worker) == Err(Ineligible::Down)
        {
            for model in models {
                workers_by_model
                    .entry(model)
                    .or_default()
                    .push(worker.id().to_string());
            }
        }
    }

    workers_by_model.retain(|model, _| {
        let current = fleet.models().find(Some(model));
        current.is_none_or(|current| current.workers().is_empty())
    });
    let outages = workers_by_model.into_iter();
    outages
        .map(|(model, workers)| problem(IncidentKind::NoWorker, model, &workers, ""))
        .collect()
}

/// The health of a group of workers. The lists hold worker IDs.
#[derive(Default)]
struct GroupHealth {
    has_usable_worker: bool,
    /// Workers that are down. The empty name stands for those without a zone.
    down_by_zone: BTreeMap<String, Vec<String>>,
    /// Workers that have requests but make no progress.
    stalled: Vec<String>,
    /// Workers that reject the gateway's API key.
    unauthorized: Vec<String>,
    /// Workers that keep failing requests that other workers serve.
    failing: Vec<String>,
    /// How the first worker in `failing` fails.
    defect: Option<End>,
    /// Workers that only other gateways can probe.
    blocked: Vec<String>,
    /// Workers whose reported cache hits disagree with the router's predictions.
    mispredicted: Vec<String>,
    /// The diagnosis for the first worker in `mispredicted`.
    misprediction_cause: Option<Mismatch>,
}

impl GroupHealth {
    /// Returns a problem if no worker is usable and at least one has failed.
    fn outage(&self, model: &str) -> Option<Problem> {
        if self.has_usable_worker {
            return None;
        }
        let down = self.down_by_zone.values().flatten();
        let failed: Vec<String> = down.chain(&self.stalled).cloned().collect();
        problem_if_any(IncidentKind::NoWorker, model, &failed)
    }

    /// Returns one problem for each way in which workers have failed. Workers that are down are reported by zone.
    fn failures(&self, model: &str) -> Vec<Problem> {
        let mut problems = Vec::new();
        for (zone, workers) in &self.down_by_zone {
            problems.push(problem(IncidentKind::WorkerDown, model, workers, zone));
        }

        let other_failures = [
            problem_if_any(IncidentKind::WorkerStalled, model, &self.stalled),
            problem_if_any(IncidentKind::WorkerUnauthorized, model, &self.unauthorized),
            self.defect.map(|defect| {
                problem(
                    IncidentKind::WorkerFailing,
                    model,
                    &self.failing,
                    &defect.symptom(),
                )
            }),
            problem_if_any(IncidentKind::ProbesBlocked, model, &self.blocked),
        ];
        problems.extend(other_failures.into_iter().flatten());
        problems
    }

    fn mispredictions(&self, model: &str) -> Option<Problem> {
        let remedy = self.misprediction_cause?.remedy();
        Some(problem(
            IncidentKind::PredictionsWrong,
            model,
            &self.mispredicted,
            remedy,
        ))
    }
}

/// Returns a problem that lists `workers`, or `None` if there are none.
fn problem_if_any(kind: IncidentKind, model: &str, workers: &[String]) -> Option<Problem> {
    (!workers.is_empty()).then(|| problem(kind, model, workers, ""))
}

/// Returns a problem if the pool's KV events do not match the gateway's tokens for some kinds of request.
fn failed_self_check(pool: &Pool, model: &str) -> Option<Problem> {
    let (request_kinds, causes): (Vec<String>, Vec<Mismatch>) = pool
        .checks()
        .filter_map(|(kind, result)| Some((kind.to_string(), result.state.cause()?)))
        .unzip();

    let remedy = causes.first()?.remedy();
    Some(problem(
        IncidentKind::SelfCheckFailed,
        model,
        &request_kinds,
        remedy,
    ))
}
