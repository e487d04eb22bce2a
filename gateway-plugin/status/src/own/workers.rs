//! [`WorkerProblems`]: the problems of the workers and pools of a router.
//!
//! Workers that start, are drained, are not ready, were removed or sleep are never problems.

use std::collections::BTreeMap;
use std::sync::Arc;

use covey_crdt::id::WorkerId;
use covey_mesh::input::Problem;
use covey_router::ENGINE_START_MAX;
use covey_router::fleet::{Ineligible, Mismatch, ModelCard, Pool, Worker};
use covey_router::{ANY_MODEL, Router};

use crate::incident_kind::{IncidentKind, problem};

/// The state between two reports.
#[derive(Debug, Default)]
pub(super) struct WorkerProblems {
    /// The workers that are down and have never been up, with the time on the router's clock at which this was first
    /// seen.
    starting_us: BTreeMap<WorkerId, u64>,
}

impl WorkerProblems {
    pub(super) fn find(&mut self, router: &Router, expects_workers: bool) -> Vec<Problem> {
        let (roster, now_us) = (router.roster(), router.clock().now_us());
        self.update_starting(router, now_us);
        // With cold starts, requests wait for a worker. If none comes, they fail, which is another incident.
        let needs_workers = router.config().cold_start_timeout.is_zero();
        let mut problems = Vec::new();
        if needs_workers && expects_workers && roster.workers().next().is_none() {
            problems.push(problem(IncidentKind::NoWorker, "", &[], ""));
        }
        let mut is_any_usable = false;
        for pool in roster.models().pools() {
            let model = ModelCard::base(pool.name()).id();
            let workers = roster.of(pool.workers());
            let all = self.group(router, workers.clone());
            is_any_usable |= all.is_usable;
            problems.extend(all.outage(&model).filter(|_| needs_workers));
            // A worker with several models is one problem, which belongs to its first pool.
            let own = workers.filter(|worker| worker.description().base() == Some(pool.name()));
            let group = self.group(router, own);
            problems.extend(group.failures(&model));
            problems.extend(self_check(pool, &model).or_else(|| group.predictions(&model)));
        }
        // A worker that has never answered has no pool. It can belong to any, so it causes an outage only if no pool is
        // usable.
        let unknown = (roster.workers()).filter(|worker| roster.pool_of(worker).is_none());
        let has_outage = (problems.iter()).any(|it| it.kind == IncidentKind::NoWorker.name());
        let is_needed = needs_workers && !is_any_usable && !has_outage;
        let unknown = self.group(router, unknown);
        problems.extend(unknown.outage(ANY_MODEL).filter(|_| is_needed));
        problems.extend(unknown.failures(ANY_MODEL));
        let disputed = roster.workers().filter(|worker| worker.is_disputed(now_us));
        let disputed: Vec<String> = disputed.map(|worker| worker.id().to_string()).collect();
        problems.extend(of_workers(IncidentKind::WorkerDisputed, "", &disputed));
        problems
    }

    fn update_starting(&mut self, router: &Router, now_us: u64) {
        let before = std::mem::take(&mut self.starting_us);
        for worker in router.roster().workers() {
            // The time of a pod starts when it is ready.
            if worker.health().is_down()
                && !worker.health().was_up()
                && router.eligibility(worker) == Err(Ineligible::Down)
            {
                let since_us = before.get(worker.id()).copied().unwrap_or(now_us);
                self.starting_us.insert(worker.id().clone(), since_us);
            }
        }
    }

    /// Returns the workers that have never been up, and have had enough time to start.
    pub(super) fn overdue(&self, router: &Router) -> Vec<WorkerId> {
        let starting = self.starting_us.iter();
        let overdue =
            starting.filter(|(_, since_us)| router.clock().since(**since_us) >= ENGINE_START_MAX);
        overdue.map(|(id, _)| id.clone()).collect()
    }

    fn has_died(&self, router: &Router, worker: &Worker) -> bool {
        let is_overdue = |since_us: &u64| router.clock().since(*since_us) >= ENGINE_START_MAX;
        worker.health().was_up() || self.starting_us.get(worker.id()).is_some_and(is_overdue)
    }

    fn group<'a>(&self, router: &Router, workers: impl Iterator<Item = &'a Arc<Worker>>) -> Group {
        let mut group = Group::default();
        for worker in workers {
            let name = || worker.id().to_string();
            let eligibility = router.eligibility(worker);
            if worker.rejects_key() && matches!(eligibility, Ok(()) | Err(Ineligible::Ejected)) {
                group.unauthorized.push(name());
            }
            match eligibility {
                Ok(()) => {
                    // Prefill workers cannot answer alone.
                    group.is_usable = group.is_usable || worker.spec().role.generates();
                    if let Some(cause) = worker.recent_mismatch(router.clock().now_us()) {
                        group.mispredicted.push(name());
                        group.mismatch.get_or_insert(cause);
                    }
                }
                Err(Ineligible::Down) if self.has_died(router, worker) => group.down.push(name()),
                Err(Ineligible::Stalled) => group.stalled.push(name()),
                Err(_) => {}
            }
        }
        group
    }
}

/// The workers of one pool, or those without a pool.
#[derive(Default)]
struct Group {
    is_usable: bool,
    down: Vec<String>,
    stalled: Vec<String>,
    unauthorized: Vec<String>,
    mispredicted: Vec<String>,
    /// The cause at the first of `mispredicted`.
    mismatch: Option<Mismatch>,
}

impl Group {
    /// Returns the problem that no worker is usable because some have failed.
    fn outage(&self, model: &str) -> Option<Problem> {
        let failed = [&self.down[..], &self.stalled[..]].concat();
        of_workers(IncidentKind::NoWorker, model, &failed).filter(|_| !self.is_usable)
    }

    fn failures(&self, model: &str) -> impl Iterator<Item = Problem> + use<> {
        let problems = [
            of_workers(IncidentKind::WorkerDown, model, &self.down),
            of_workers(IncidentKind::WorkerStalled, model, &self.stalled),
            of_workers(IncidentKind::WorkerUnauthorized, model, &self.unauthorized),
        ];
        problems.into_iter().flatten()
    }

    fn predictions(&self, model: &str) -> Option<Problem> {
        let (kind, remedy) = (IncidentKind::PredictionsWrong, self.mismatch?.remedy());
        Some(problem(kind, model, &self.mispredicted, remedy))
    }
}

fn of_workers(kind: IncidentKind, model: &str, workers: &[String]) -> Option<Problem> {
    (!workers.is_empty()).then(|| problem(kind, model, workers, ""))
}

fn self_check(pool: &Pool, model: &str) -> Option<Problem> {
    let failed = pool
        .checks()
        .filter_map(|(kind, result)| Some((kind.to_string(), result.state.cause()?)));
    let (kinds, causes): (Vec<String>, Vec<Mismatch>) = failed.unzip();
    let remedy = causes.first()?.remedy();
    Some(problem(
        IncidentKind::SelfCheckFailed,
        model,
        &kinds,
        remedy,
    ))
}
