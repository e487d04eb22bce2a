//! [`Traffic`] joins all gateways' request results with the local gateway's workers and pools (one pool per model).
//!
//! The output is the snapshot's model, tenant and worker statistics, each pool's *headroom* (its utilization and the
//! number of workers that it needs), and *findings*: latency problems that become incidents if they persist.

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
use crate::speeds::{self, SlowWorker};
use crate::worker::WorkerView;

/// Maximum number of tenant rows in a snapshot.
const TENANTS_MAX: usize = 64;
/// How many of the tenant rows go to the busiest tenants. The rest go to the tenants with the most problems.
const BUSIEST_TENANTS: usize = 48;
/// Below this utilization, the KV caches cannot be the reason that requests are queued.
const CACHE_PRESSURE_MIN: f64 = 0.5;

/// The results of every worker that had requests in the last minute, keyed by worker ID. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct WorkerResults(pub(crate) Arc<BTreeMap<String, WorkerStats>>);

#[derive(Debug, Default)]
pub(crate) struct WorkerStats {
    pub(crate) results: ResultsView,
    /// For a slow worker, its latency as a multiple of the pool's median.
    pub(crate) slowdown: Option<f64>,
}

/// The request statistics of the whole fleet, as of the latest update.
#[derive(Debug, Default)]
pub(crate) struct Traffic {
    pub(crate) results: Results,
    /// The local pools, plus those known only from peers' results, sorted by name.
    pub(crate) models: Vec<ModelView>,
    pub(crate) workers: WorkerResults,
    pub(crate) findings: Vec<Finding>,
    estimators: BTreeMap<String, Estimator>,
}

impl Traffic {
    /// Adds the gateways' newest results, and recomputes `models`, `workers` and `findings`.
    pub(crate) fn update(
        &mut self,
        now_ms: u64,
        reporters: &[Reporter<'_>],
        pools: &[ModelView],
        workers: &BTreeMap<WorkerId, WorkerView>,
    ) {
        self.results.update(now_ms, reporters);
        let results = &self.results;

        let mut worker_stats = BTreeMap::new();
        for (id, window) in &results.workers {
            let stats = WorkerStats {
                results: results.view(window),
                slowdown: None,
            };
            worker_stats.insert(id.to_string(), stats);
        }

        let mut models = all_pools(results, pools);
        let mut eligible = eligible_by_pool(workers);
        self.estimators.retain(|name, _| models.contains_key(name));
        self.findings.clear();

        for (name, pool) in &mut models {
            let workers = eligible.remove(name.as_str()).unwrap_or_default();
            pool.results = results.pool_view(Some(name));
            add_gateway_queues(pool, results);

            let estimator = self.estimators.entry(name.clone()).or_default();
            pool.headroom = estimate_headroom(estimator, results, pool, &workers);

            let slow = slow_workers(results, &workers);
            for worker in &slow {
                let stats = worker_stats.entry(worker.id.to_owned()).or_default();
                stats.slowdown = Some(rounded(worker.slowdown));
            }
            // When scaling in, a slow worker should be the first to go.
            if let (Some(headroom), Some(worker)) = (&mut pool.headroom, slow.first()) {
                headroom.cheapest_worker = Some(worker.id.to_owned());
            }

            self.findings
                .extend(latency::findings(results, pool, &slow));
        }

        self.models = models.into_values().collect();
        self.workers = WorkerResults(Arc::new(worker_stats));
    }

    /// Returns a clause to append to the serving verdict if most of some tenant's requests fail.
    pub(crate) fn unserved_tenant_note(&self) -> Option<String> {
        let ((_, tenant), window) = self
            .results
            .tenants
            .iter()
            .max_by_key(|(_, window)| window.minute.failed())?;

        let counts = &window.minute;
        if counts.failed() <= counts.good.max(ABANDONED_MIN) {
            return None;
        }

        let fate = if counts.broken > counts.unserved() {
            "end in an error"
        } else {
            "time out or are rejected"
        };
        Some(format!("; but most requests from tenant {tenant} {fate}"))
    }

    /// Returns the tenant rows for a snapshot, and the number of rows that were left out.
    pub(crate) fn top_tenants(&self) -> (Vec<TenantView>, u64) {
        // The busiest tenants come first, measured by total request time. The rest are ordered by their problems.
        let mut tenants: Vec<_> = self.results.tenants.iter().collect();
        tenants.sort_by_cached_key(|(_, window)| Reverse(window.minute.duration_us()));
        if let Some(rest) = tenants.get_mut(BUSIEST_TENANTS..) {
            rest.sort_by_cached_key(|(_, window)| {
                let counts = &window.minute;
                Reverse(
                    counts.failed() + counts.slow + counts.rate_limited + counts.unstable_prompts,
                )
            });
        }

        let shown = tenants
            .iter()
            .take(TENANTS_MAX)
            .map(|((model, name), window)| TenantView {
                name: name.to_string(),
                model: model.to_string(),
                results: self.results.view(window),
            })
            .collect();
        let hidden = tenants.len().saturating_sub(TENANTS_MAX) as u64;
        (shown, hidden)
    }
}

/// Returns the local pools by name, plus a blank entry for each pool that appears only in the results.
fn all_pools(results: &Results, local: &[ModelView]) -> BTreeMap<String, ModelView> {
    let empty_views = results.pools.keys().map(|name| ModelView {
        name: name.to_string(),
        ..ModelView::default()
    });
    // Later entries overwrite earlier ones with the same name.
    empty_views
        .chain(local.iter().cloned())
        .map(|pool| (pool.name.clone(), pool))
        .collect()
}

/// Groups the workers that can take requests by pool name.
fn eligible_by_pool(workers: &BTreeMap<WorkerId, WorkerView>) -> BTreeMap<&str, Vec<&WorkerView>> {
    let mut by_pool: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for worker in workers.values() {
        if worker.ineligible.is_none()
            && let Some(pool) = &worker.pool
        {
            by_pool.entry(pool.as_str()).or_default().push(worker);
        }
    }
    by_pool
}

/// Adds the requests queued in all gateways to the pool's queue, which so far counts only those in engines.
fn add_gateway_queues(pool: &mut ModelView, results: &Results) {
    pool.queue = pool.queue.saturating_add(results.queue(&pool.name));

    // Every new conversation needs cache space. But while there is plenty, it is really waiting for a free slot.
    if pool.usage.cache_utilization.unwrap_or(0.0) < CACHE_PRESSURE_MIN {
        pool.queue.waiting_for_kv_cache = 0;
    }
}

/// Feeds the pool's current state to its estimator, consuming `pool.usage`, and returns the new estimate.
fn estimate_headroom(
    estimator: &mut Estimator,
    results: &Results,
    pool: &mut ModelView,
    workers: &[&WorkerView],
) -> Option<Headroom> {
    estimator.record(Sample {
        at_ms: results.now_ms,
        workers: pool.eligible_workers as f64,
        waiting: pool.queue.total().into(),
        usage: std::mem::take(&mut pool.usage),
    });

    // Requests are counted when they finish. A pool that is busy with long responses must not be mistaken for idle.
    let minute = results.sum(Some(&pool.name), MINUTE_MS);
    if minute.slo_requests() == 0 && workers.iter().any(|worker| worker.requests > 0) {
        return None;
    }

    let mut headroom =
        estimator.headroom(&minute, results.observed_seconds(MINUTE_MS), &pool.slo)?;
    headroom.cheapest_worker = cheapest_to_remove(results, workers);
    Some(headroom)
}

/// Picks the worker to remove when scaling in. Prefers a failing one, then the one with the fewest cache hits, and then
/// the one with the fewest requests in flight. Only workers that do both prefill and decode are considered.
fn cheapest_to_remove(results: &Results, workers: &[&WorkerView]) -> Option<String> {
    if workers.len() <= 1 {
        return None;
    }

    let candidates = workers.iter().filter(|worker| worker.role == "both");
    let cheapest = candidates.min_by_key(|worker| {
        let counts = results
            .workers
            .get(worker.id.as_str())
            .map(|window| &window.minute);
        let is_healthy = counts.is_none_or(|counts| counts.failed() <= counts.good);
        let hit_tokens = counts.map(|counts| {
            counts
                .looked_up_tokens
                .saturating_sub(counts.computed_tokens)
        });
        (is_healthy, hit_tokens, worker.requests)
    })?;
    Some(cheapest.id.clone())
}

/// Finds a pool's slow workers. Each is compared only with workers of the same role, such as prefill or decode.
fn slow_workers<'a>(results: &Results, workers: &[&'a WorkerView]) -> Vec<SlowWorker<'a>> {
    let mut by_role: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for worker in workers {
        let id = worker.id.as_str();
        if let Some(window) = results.workers.get(id) {
            by_role.entry(&worker.role).or_default().push((id, window));
        }
    }

    by_role
        .values()
        .flat_map(|workers| speeds::find_slow(workers, results))
        .collect()
}
