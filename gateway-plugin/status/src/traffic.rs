//! [`Traffic`] joins all gateways' request results with the local gateway's workers and pools (one pool per model).
//!
//! The output is the snapshot's model, tenant and worker statistics, each pool's *headroom* (its utilization and the
//! number of workers that it needs), and *findings*: latency problems that become incidents if they persist.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use covey_crdt::id::WorkerId;
use covey_mesh::input::Load;

use crate::changes::{ChangeKind, ChangeLog};
use crate::engine_history::EngineHistory;
use crate::engine_reading::CacheCounters;
use crate::findings::cache_hits::{CacheHistory, PoolHits};
use crate::findings::history::{self, ContextHistory, SpeedHistory};
use crate::findings::pool_sizes::PoolSizes;
use crate::findings::symptoms::ABANDONED_MIN;
use crate::findings::{Finding, latency};
use crate::headroom::{Estimator, Headroom, Minute, Sample};
use crate::models::{ModelView, TenantView};
use crate::reports::Reporter;
use crate::results::counts::Counts;
use crate::results::view::{ResultsView, rounded};
use crate::results::{MINUTE_MS, Results};
use crate::scaling_hold::ScalingHold;
use crate::speeds::{self, SlowWorker};
use crate::worker::WorkerView;
use crate::zones::demand::ZoneEstimators;
use crate::zones::fleet::Fleet;

/// Maximum number of tenant rows in a snapshot.
const TENANTS_MAX: usize = 64;
/// How many of the tenant rows go to the busiest tenants. The rest go to the tenants with the most problems.
const BUSIEST_TENANTS: usize = 48;
/// Below this utilization, the KV caches cannot be the reason that requests are queued.
const CACHE_PRESSURE_MIN: f64 = 0.5;

/// The recent results and restarts of every worker, keyed by worker ID. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct WorkerResults(pub(crate) Arc<BTreeMap<String, WorkerStats>>);

#[derive(Debug, Default)]
pub(crate) struct WorkerStats {
    /// `None` if the worker had no requests in the last minute.
    pub(crate) results: Option<ResultsView>,
    pub(crate) uptime_ms: Option<u64>,
    pub(crate) restarts: u32,
    /// For a slow worker, its latency as a multiple of the pool's median.
    pub(crate) slowdown: Option<f64>,
    /// The worker's zone according to the gateways that list it.
    pub(crate) zone: Option<String>,
}

/// The request statistics of the whole fleet, as of the latest update.
#[derive(Debug, Default)]
pub(crate) struct Traffic {
    pub(crate) results: Results,
    /// The local pools, plus those known only from peers' results, sorted by name.
    pub(crate) models: Vec<ModelView>,
    pub(crate) workers: WorkerResults,
    pub(crate) findings: Vec<Finding>,
    /// The results of all requests.
    pub(crate) total: ResultsView,
    pub(crate) changes: ChangeLog,
    engines: EngineHistory,
    sizes: PoolSizes,
    pools: BTreeMap<String, PoolHistory>,
}

/// What is remembered about a pool between snapshots.
#[derive(Debug, Default)]
struct PoolHistory {
    estimator: Estimator,
    hold: ScalingHold,
    zones: ZoneEstimators,
    speeds: SpeedHistory,
    context: ContextHistory,
    cache: CacheHistory,
}

impl Traffic {
    /// Adds the gateways' newest results. `now_ms` must come from a monotonic clock.
    pub(crate) fn read_reports(&mut self, now_ms: u64, reporters: &[Reporter<'_>]) {
        self.results.update(now_ms, reporters);
        for gateway in &self.results.reloaded {
            self.changes
                .record(ChangeKind::GatewayReloaded, None, gateway, now_ms);
        }
    }

    /// Recomputes `total`, `models`, `workers` and `findings` for the snapshot with the timestamp `t_ms`.
    pub(crate) fn update(
        &mut self,
        t_ms: u64,
        pools: &[ModelView],
        workers: &BTreeMap<WorkerId, WorkerView>,
        loads: &BTreeMap<WorkerId, Load>,
    ) {
        let now_ms = self.results.now_ms;
        self.engines
            .update(workers.values(), &mut self.changes, now_ms);
        self.findings = history::crash_loops(&self.engines);

        let fleet = Fleet::new(&self.results.worker_lists, workers, loads);
        let mut worker_stats = self.worker_stats(workers, &fleet, t_ms);
        let mut models = self.all_pools(pools);
        self.pools.retain(|name, _| models.contains_key(name));

        let mut by_pool = workers_by_pool(workers);
        for (name, pool) in &mut models {
            let unlisted = self.add_zones(pool, &fleet);
            let mut members = by_pool.remove(name.as_str()).unwrap_or_default();
            pool.results = self.pool_results(Some(name), members.iter().copied());

            members.retain(|worker| worker.ineligible.is_none());
            members.extend(&unlisted);
            for worker in self.assess_pool(pool, &members) {
                let stats = worker_stats.entry(worker.id.to_owned()).or_default();
                stats.slowdown = Some(rounded(worker.slowdown));
            }
        }

        self.total = self.pool_results(None, workers.values());
        self.models = models.into_values().collect();
        self.findings
            .extend(self.sizes.update(&self.models, &self.results));
        self.workers = WorkerResults(Arc::new(worker_stats));
    }

    /// Holds the autoscaling signals of the pools whose requests are failing.
    pub(crate) fn hold_needed_workers(&mut self, is_failing: impl Fn(&str) -> bool) {
        for pool in &mut self.models {
            if let Some(history) = self.pools.get_mut(&pool.name) {
                let minute = self.results.sum(Some(&pool.name), MINUTE_MS);
                let is_failing = is_failing(&pool.name);
                history
                    .hold
                    .apply(&mut pool.headroom, is_failing, &minute, self.results.now_ms);
                history.zones.hold(pool, is_failing, &self.results);
            }
        }
    }

    /// Completes a pool with the workers that only other zones list, and fills in each zone's demand. Returns the
    /// added workers that are eligible.
    fn add_zones(&mut self, pool: &mut ModelView, fleet: &Fleet) -> Vec<WorkerView> {
        // If the local router does not know the pool, its SLO is unknown, and so nothing can be estimated.
        if pool.usage.hold.is_none() {
            return Vec::new();
        }

        let unlisted = fleet.complete(pool);
        let history = self.pools.entry(pool.name.clone()).or_default();
        pool.zones = history.zones.update(pool, fleet, &self.results);
        unlisted
    }

    /// Fills in a pool's queue and headroom, and adds its latency findings. Returns those of its eligible `workers` that
    /// are slow.
    fn assess_pool<'a>(
        &mut self,
        pool: &mut ModelView,
        workers: &[&'a WorkerView],
    ) -> Vec<SlowWorker<'a>> {
        let results = &self.results;
        let history = self.pools.entry(pool.name.clone()).or_default();
        if let Some(duration) = pool.usage.hold {
            history.hold.duration = duration;
        }

        add_gateway_queues(pool, results);
        pool.headroom = estimate_headroom(&mut history.estimator, results, pool, workers);
        if pool.cache_advice.is_none() {
            pool.cache_advice = pool.advise_on_cache().map(str::to_owned);
        }

        history.context.update(workers, results.now_ms);

        let hits = PoolHits {
            workers,
            results,
            engines: &self.engines,
        };
        self.findings.extend(history.cache.update(pool, &hits));
        pool.surplus_hits_hint = hits.surplus_hint(&pool.name);

        // When scaling in, a slow worker should be the first to go.
        let slow = slow_workers(results, workers);
        let removable = removable_workers(workers);
        let first_to_go = slow
            .iter()
            .find(|slow| removable.iter().any(|worker| worker.id == slow.id));
        if let (Some(headroom), Some(worker)) = (&mut pool.headroom, first_to_go) {
            headroom.cheapest_worker = Some(worker.id.to_owned());
        }

        // A few slow workers also raise the pool's mean latency, but they have their own incident.
        let slowdown = history.speeds.update(
            results,
            pool,
            history.estimator.running_now(),
            &self.changes,
        );
        let slowdown = if slow.is_empty() { slowdown } else { None };
        self.findings
            .extend(latency::findings(&hits, pool, &slow, slowdown.is_some()));
        self.findings.extend(slowdown);
        slow
    }

    /// Returns whether a pool's context length has been lowered in the last day.
    pub(crate) fn has_shorter_context(&self, pool: &str) -> bool {
        self.pools
            .get(pool)
            .is_some_and(|history| history.context.is_shorter)
    }

    /// Returns the statistics of the local workers, and of all other workers that had requests or have a zone.
    fn worker_stats(
        &self,
        workers: &BTreeMap<WorkerId, WorkerView>,
        fleet: &Fleet,
        t_ms: u64,
    ) -> BTreeMap<String, WorkerStats> {
        let mut all = BTreeMap::new();
        for WorkerView { id, .. } in workers.values() {
            let stats = WorkerStats {
                uptime_ms: self.engines.uptime_ms(id, t_ms),
                restarts: self.engines.restarts(id),
                ..WorkerStats::default()
            };
            all.insert(id.clone(), stats);
        }

        for (id, window) in &self.results.workers {
            let mut view = self.results.view(window);
            fill_in_hit_rate(
                &mut view,
                &window.minute,
                self.engines.cache_counters(id, MINUTE_MS),
            );
            all.entry(id.to_string()).or_default().results = Some(view);
        }

        for worker in fleet.workers() {
            if let Some(zone) = &worker.entry.zone {
                all.entry(worker.entry.id.to_string()).or_default().zone = Some(zone.to_string());
            }
        }
        all
    }

    /// Returns the results of a pool with these workers, or of all requests if `pool` is `None`.
    fn pool_results<'a>(
        &self,
        pool: Option<&str>,
        workers: impl Iterator<Item = &'a WorkerView>,
    ) -> ResultsView {
        // A decode worker counts the blocks that it receives as cache hits.
        let counters = workers
            .filter(|worker| worker.role != "decode")
            .map(|worker| self.engines.cache_counters(&worker.id, MINUTE_MS))
            .fold(CacheCounters::default(), CacheCounters::plus);

        let mut view = self.results.pool_view(pool);
        fill_in_hit_rate(&mut view, &self.results.sum(pool, MINUTE_MS), counters);
        view
    }

    /// Returns the local pools by name, plus a blank entry for each other pool that has results or a held signal.
    fn all_pools(&self, local: &[ModelView]) -> BTreeMap<String, ModelView> {
        let with_results = self.results.pools.keys().map(ToString::to_string);
        let held = self
            .pools
            .iter()
            .filter(|(_, history)| history.hold.is_holding(self.results.now_ms));
        let names = with_results.chain(held.map(|(name, _)| name.clone()));

        // Later entries overwrite earlier ones with the same name.
        names
            .map(|name| ModelView {
                name,
                ..ModelView::default()
            })
            .chain(local.iter().cloned())
            .map(|pool| (pool.name.clone(), pool))
            .collect()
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

        let fate = if counts.failed() > 2 * counts.unserved() {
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

/// Uses the engines' counters for the cache hit rate, unless responses have reported it for most prompt tokens.
fn fill_in_hit_rate(view: &mut ResultsView, counts: &Counts, counters: CacheCounters) {
    let is_reported = 2 * counts.prompt_tokens > counts.all_prompt_tokens();
    if !is_reported && let Some(hit_ratio) = counters.hit_ratio() {
        view.cache_hit_ratio = Some(rounded(hit_ratio));
        view.cache_hits_from_engines = true;
    }
}

/// Groups workers by pool name.
fn workers_by_pool(workers: &BTreeMap<WorkerId, WorkerView>) -> BTreeMap<&str, Vec<&WorkerView>> {
    let mut by_pool: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for worker in workers.values() {
        if let Some(pool) = &worker.pool {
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
    // A request that is at a prefill worker also counts at its decode worker.
    let generating = workers.iter().filter(|worker| worker.role != "prefill");
    let in_engines: u64 = generating.map(|worker| worker.requests).sum();

    let counts = results.sum(Some(&pool.name), MINUTE_MS);
    let usage = std::mem::take(&mut pool.usage);
    let sample = Sample {
        running: in_engines.saturating_sub(pool.queue.queued_at_engines.into()) as f64,
        busy_workers: workers.iter().filter(|worker| worker.requests > 0).count() as f64,
        at_ms: results.now_ms,
        workers: pool.eligible_workers as f64,
        waiting: pool.queue.total().into(),
        full_caches: usage.cache_utilization.unwrap_or(0.0) * pool.eligible_workers as f64,
        conversations: counts.conversations as f64,
    };
    let minute = Minute {
        counts: &counts,
        seconds: results.observed_seconds(MINUTE_MS),
        usage,
        slo: &pool.slo,
    };

    let mut headroom = estimator.update(sample, minute)?;
    headroom.cheapest_worker = cheapest_to_remove(results, workers);
    Some(headroom)
}

/// Returns the workers that scaling in may remove: all but the last one of the pool, and the last one of each zone. A
/// zone's last worker carries all of its traffic, so it may look slow or useless only because it is overloaded.
fn removable_workers<'a>(workers: &[&'a WorkerView]) -> Vec<&'a WorkerView> {
    if workers.len() <= 1 {
        return Vec::new();
    }

    let mut zone_sizes: BTreeMap<&str, usize> = BTreeMap::new();
    for zone in workers.iter().filter_map(|worker| worker.zone.as_deref()) {
        *zone_sizes.entry(zone).or_default() += 1;
    }

    let mut removable = workers.to_vec();
    removable.retain(|worker| {
        worker
            .zone
            .as_deref()
            .is_none_or(|zone| zone_sizes[zone] > 1)
    });
    removable
}

/// Picks the worker to remove when scaling in. Prefers a failing one, then the one with the fewest cache hits, and then
/// the one with the fewest requests in flight. Only workers that do both prefill and decode are considered.
fn cheapest_to_remove(results: &Results, workers: &[&WorkerView]) -> Option<String> {
    let candidates = removable_workers(workers)
        .into_iter()
        .filter(|worker| worker.role == "both");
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
