//! [`Traffic`]: joins the results of all gateways with the viewer's pools and workers.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use covey_crdt::id::WorkerId;

use crate::findings::failures::ABANDONED_MIN;
use crate::findings::{Finding, latency};
use crate::headroom::{Estimator, Headroom, Sample};
use crate::models::{ModelView, TenantView};
use crate::reports::Reporter;
use crate::results::view::{ResultsView, rounded};
use crate::results::{MINUTE_MS, Results};
use crate::speeds::{self, Slow};
use crate::worker::WorkerView;

/// Largest number of keys in a snapshot.
const KEYS_MAX: usize = 64;
/// Those of them that are selected by their load. The others are those with the most problems.
const BUSY_KEYS: usize = 48;
/// Share of the caches below which they keep no request waiting.
const FULL_CACHES: f64 = 0.5;

/// The results of all workers that had requests in the last minute, each with its factor if it is slow.
#[derive(Clone, Debug, Default)]
pub struct WorkerResults(pub(crate) Arc<BTreeMap<String, (ResultsView, Option<f64>)>>);

/// The state between two snapshots, and the parts of the last one.
#[derive(Debug, Default)]
pub(crate) struct Traffic {
    pub(crate) results: Results,
    /// The pools of the viewer and those that only have results, sorted by name.
    pub(crate) models: Vec<ModelView>,
    pub(crate) workers: WorkerResults,
    pub(crate) findings: Vec<Finding>,
    estimators: BTreeMap<String, Estimator>,
}

impl Traffic {
    pub(crate) fn update(
        &mut self,
        now_ms: u64,
        reporters: &[Reporter<'_>],
        pools: &[ModelView],
        workers: &BTreeMap<WorkerId, WorkerView>,
    ) {
        self.results.update(now_ms, reporters);
        let results = &self.results;
        let others = results.pools.keys().map(|name| ModelView {
            name: name.to_string(),
            ..ModelView::default()
        });
        let mut models: BTreeMap<_, _> = others
            .chain(pools.iter().cloned())
            .map(|it| (it.name.clone(), it))
            .collect();
        let mut rows: BTreeMap<_, _> = results
            .workers
            .iter()
            .map(|(id, it)| (id.to_string(), (results.view(it), None)))
            .collect();
        let mut eligible: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for worker in workers.values().filter(|it| it.ineligible.is_none()) {
            eligible
                .entry(worker.pool.as_deref())
                .or_default()
                .push(worker);
        }
        self.estimators.retain(|name, _| models.contains_key(name));
        self.findings.clear();
        for (name, pool) in &mut models {
            let workers = eligible
                .get(&Some(name.as_str()))
                .map_or(&[][..], Vec::as_slice);
            pool.results = results.pool_view(Some(name));
            pool.queue = pool.queue.plus(results.queue(name));
            if pool.usage.cache_utilization < Some(FULL_CACHES) {
                // Each new conversation needs room, but these wait only for a slot.
                pool.queue.for_kv_cache = 0;
            }
            pool.headroom = headroom(
                self.estimators.entry(name.clone()).or_default(),
                results,
                pool,
                workers,
            );
            let slow = slow_workers(results, workers);
            if let Some((headroom, it)) = pool.headroom.as_mut().zip(slow.first()) {
                headroom.cheapest_worker = Some(it.worker.to_owned());
            }
            for it in &slow {
                rows.entry(it.worker.to_owned()).or_default().1 = Some(rounded(it.factor));
            }
            self.findings
                .extend(latency::findings(results, pool, &slow));
        }
        (self.models, self.workers) = (
            models.into_values().collect(),
            WorkerResults(Arc::new(rows)),
        );
    }

    /// Returns a clause about the key with the most requests that were not served, if these are most of its own.
    pub(crate) fn unserved_key(&self) -> Option<String> {
        let ((_, key), it) = self
            .results
            .keys
            .iter()
            .max_by_key(|(_, it)| it.minute.unserved())?;
        (it.minute.unserved() > it.minute.good.max(ABANDONED_MIN))
            .then(|| format!("; but most requests of key {key} time out or are turned away"))
    }

    /// Returns the keys with the most requests in flight, and the number of the others.
    pub(crate) fn keys(&self) -> (Vec<TenantView>, u64) {
        let mut all: Vec<_> = self.results.keys.iter().collect();
        all.sort_by_cached_key(|(_, it)| Reverse(it.minute.duration_us()));
        if let Some(rest) = all.get_mut(BUSY_KEYS..) {
            rest.sort_by_cached_key(|(_, it)| {
                Reverse(it.minute.failed() + it.minute.slow + it.minute.limited + it.minute.changed)
            });
        }
        let shown = all
            .iter()
            .take(KEYS_MAX)
            .map(|((model, name), it)| TenantView {
                name: name.to_string(),
                model: model.to_string(),
                results: self.results.view(it),
            });
        (shown.collect(), all.len().saturating_sub(KEYS_MAX) as u64)
    }
}

fn headroom(
    estimator: &mut Estimator,
    results: &Results,
    pool: &mut ModelView,
    workers: &[&WorkerView],
) -> Option<Headroom> {
    let sample = Sample {
        at_ms: results.now_ms,
        workers: pool.eligible_workers as f64,
        waiting: pool.queue.all().into(),
        usage: std::mem::take(&mut pool.usage),
    };
    estimator.record(sample);
    let minute = results.sum(Some(&pool.name), MINUTE_MS);
    if minute.judged() == 0 && workers.iter().any(|it| it.requests > 0) {
        // Long responses show their work only when they end.
        return None;
    }
    let headroom = estimator.headroom(&minute, results.seconds(MINUTE_MS), &pool.slo)?;
    let cost = |worker: &&&WorkerView| {
        let counts = results.workers.get(worker.id.as_str()).map(|it| &it.minute);
        (
            counts.is_none_or(|it| it.failed() <= it.good),
            counts.map(|it| it.explained_tokens.saturating_sub(it.computed_tokens)),
            worker.requests,
        )
    };
    let cheapest = workers
        .iter()
        .filter(|it| it.role == "both")
        .min_by_key(cost)
        .filter(|_| workers.len() > 1);
    Some(Headroom {
        cheapest_worker: cheapest.map(|it| it.id.clone()),
        ..headroom
    })
}

fn slow_workers<'a>(results: &Results, workers: &[&'a WorkerView]) -> Vec<Slow<'a>> {
    let mut by_role: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for worker in workers {
        if let Some(window) = results.workers.get(worker.id.as_str()) {
            by_role
                .entry(&worker.role)
                .or_default()
                .push((worker.id.as_str(), window));
        }
    }
    by_role
        .values()
        .flat_map(|workers| speeds::slow(workers, results))
        .collect()
}
