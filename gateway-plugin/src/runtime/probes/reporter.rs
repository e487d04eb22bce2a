//! Scrapes an engine's metrics, and publishes its boot ID and cache size to the mesh.
//!
//! The *boot ID* identifies the engine process. When it changes, the mesh starts a new *incarnation* of the worker and
//! discards what it knew about the worker's cache. The mesh only tracks workers that have a boot ID, so a healthy
//! engine without metrics gets the placeholder [`UNTRACKED`].
//!
//! Each of the engine's data-parallel *ranks* is a separate worker. A worker is *owned* if this gateway probes it on
//! behalf of the whole mesh.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use covey_crdt::id::{BootId, Incarnation, WorkerId};
use covey_router::REGISTERS_SETTLE;
use covey_router::engine::{Capacity, Metrics, Offload, Report, ServerInfo, UNTRACKED};
use covey_router::probes::{OptionalProbe, Probe};
use covey_router::workers::Worker;
use parking_lot::Mutex;
use tokio::time::sleep;
use tracing::warn;

use super::describer::{Describer, FAILURES_MAX};
use super::engine::{Engine, FetchError};

/// Timeout for reading the metrics. Busy engines are slow.
const METRICS_TIMEOUT: Duration = Duration::from_secs(5);
/// If a scrape takes longer than this, its request count is too stale to compare with the gateways' count.
const FRESH_SCRAPE_MAX: Duration = Duration::from_millis(200);

/// Scrapes one engine's metrics.
pub(super) struct Reporter<'a> {
    engine: &'a Engine,
    describer: &'a Describer<'a>,
    history: Mutex<History>,
}

#[derive(Default)]
struct History {
    /// Whether any scrape has succeeded.
    has_read: bool,
    /// Ranks that discarded their cache when they went to sleep.
    discarded: BTreeSet<WorkerId>,
    /// Consecutive failed scrapes while health checks pass.
    failures: u32,
    has_warned: bool,
    /// The last full scrape, which supplies the values that the short page omits. `None` forces a full scrape.
    full: Option<Metrics>,
    /// The boot ID of an engine process that turned out not to support the short page.
    lacks_short_page: Option<String>,
}

impl<'a> Reporter<'a> {
    pub(super) fn new(engine: &'a Engine, describer: &'a Describer<'a>) -> Self {
        Self {
            engine,
            describer,
            history: Mutex::default(),
        }
    }

    /// Reads the metrics periodically and on request, until the task is aborted.
    pub(super) async fn watch(&self) {
        let engine = self.engine;
        loop {
            engine.wait_until_due(Probe::Metrics).await;
            // When health checks time out, only the metrics can show that the engine is still making progress.
            if engine.is_up() || engine.is_slow() {
                self.read_with_totals().await;
            }
        }
    }

    /// Fetches the metrics as cheaply as possible.
    ///
    /// Some engines offer a *short page* with just the metrics that Covey needs. It is used once the full `/metrics`
    /// page has been read from the same process.
    async fn fetch(&self) -> Result<Metrics, FetchError> {
        let previous = self.history.lock().full.clone();
        let short_path = self.engine.kind().short_metrics;
        if let Some(path) = short_path
            && let Some(previous) = &previous
        {
            let short = self.fetch_page(path).await;
            match short.map(|short| short.fill_missing_from(previous)) {
                Ok(Some(metrics)) => return Ok(metrics),
                Err(FetchError::NoResponse) => return Err(FetchError::NoResponse),
                Ok(None) | Err(_) => {}
            }
        }

        let full = self.fetch_page("/metrics").await?;
        let mut history = self.history.lock();

        // If the full page still matches the previous one, a restart cannot explain why the short page failed. The
        // engine or a proxy does not support it, so stop trying.
        if short_path.is_some()
            && let Some(previous) = &previous
            && full.clone().fill_missing_from(previous).is_some()
        {
            history.lacks_short_page = Some(full.boot_id.clone());
        }
        let may_use_short_page = history.lacks_short_page.as_ref() != Some(&full.boot_id);
        history.full = may_use_short_page.then(|| full.clone());
        Ok(full)
    }

    async fn fetch_page(&self, path: &str) -> Result<Metrics, FetchError> {
        let (headers, body) = self.engine.fetch(path, METRICS_TIMEOUT).await?;
        Metrics::from_response(&headers, &body).ok_or(FetchError::Malformed)
    }

    /// Scrapes the metrics, and reports the engine's request count next to the count that the gateways account for. The
    /// difference reveals load from clients that bypass the mesh.
    async fn read_with_totals(&self) {
        let router = self.engine.router();
        let mesh_requests_by_rank: Vec<_> = self
            .engine
            .ranks()
            .map(|worker| (worker, router.link().mesh_load(worker).requests))
            .collect();

        let start = Instant::now();
        let Some(metrics) = self.read().await else {
            return;
        };
        if start.elapsed() > FRESH_SCRAPE_MAX {
            return;
        }

        // Wait for the peers' load reports to arrive, so that their newest requests are not mistaken for external load.
        if metrics
            .report(None)
            .requests
            .is_some_and(|requests| requests.all() > 0)
        {
            sleep(REGISTERS_SETTLE).await;
        }
        for (worker, mesh_requests) in mesh_requests_by_rank {
            if let Some(requests) = metrics.report(worker.spec().rank()).requests {
                router
                    .probes()
                    .record_total(worker, requests.all(), mesh_requests);
            }
        }
    }

    /// Reads and records the metrics. Returns `None` if there is no valid response.
    pub(super) async fn read(&self) -> Option<Metrics> {
        let engine = self.engine;
        let link = engine.router().link();
        // Note the incarnations before sending the request. This lets the mesh reject a late response from a process
        // that has since been replaced (P12).
        let ranks: Vec<_> = engine
            .ranks()
            .map(|worker| (worker, link.incarnation(worker.id())))
            .collect();

        let result = self.fetch().await;
        engine.record_result(OptionalProbe::Metrics, result.as_ref().err().copied());
        let metrics = match result {
            Ok(metrics) => metrics,
            Err(error) if error.is_absent() => Metrics::parse(""),
            Err(_) => {
                self.record_failure();
                return None;
            }
        };
        self.history.lock().failures = 0;
        self.history.lock().has_read = true;

        let previous = engine.ranks().find_map(|worker| worker.last_report());
        let has_restarted = previous.is_some_and(|report| report.boot_id != metrics.boot_id);
        if has_restarted {
            engine.server_info_wanted.notify_one();
            // The engine may now serve a different model. Update its models before publishing the new boot ID, so that
            // its KV events are not attributed to the old model.
            if self.describer.read_models().await {
                engine.pools_updated().await;
            }
        }

        for (worker, started_at) in ranks {
            if worker.spec().url == engine.url {
                let report = metrics.report(worker.spec().rank());
                self.record(worker, report, &metrics, started_at);
            }
        }
        Some(metrics)
    }

    /// Handles a failed scrape of a healthy engine, by substituting a report that keeps its workers usable.
    fn record_failure(&self) {
        let engine = self.engine;
        let router = engine.router();
        // While the state file is loading, publishing a placeholder boot ID would discard the saved cache state.
        let is_restoring = router.link().is_stale() && router.config().mesh.state.is_some();
        if !engine.is_healthy() || is_restoring {
            return;
        }

        let (failures, has_read) = {
            let mut history = self.history.lock();
            history.failures = history.failures.saturating_add(1);
            (history.failures, history.has_read)
        };

        for worker in engine.ranks() {
            let current = router.link().incarnation(worker.id());
            let last = worker.last_report();
            let has_record = current.counter > 0 && !current.is_removed();
            // Keep the last report through a few failures, but not forever, or a worker that was last seen asleep or
            // stalled would never recover.
            if has_record && last.is_some() && failures < FAILURES_MAX {
                continue;
            }

            // Keep a known boot ID. A failed scrape is not a restart, and other gateways may still see the real ID.
            let boot_id = if has_record {
                current.boot_id.as_str()
            } else {
                UNTRACKED
            };
            let report = Report {
                boot_id: boot_id.to_owned(),
                requests: None,
                is_asleep: false,
                progress: None,
                ..last.unwrap_or_default()
            };

            // Publish to the mesh only if it has nothing better. Without metrics we could underestimate the cache size,
            // and a published size can never be raised.
            if !has_record || (!has_read && boot_id == UNTRACKED) {
                self.record(worker, report, &Metrics::parse(""), current);
            } else {
                router.probes().record_report(worker, &report, &current);
            }
        }
    }

    /// Passes one worker's report to the router, and publishes its boot ID and cache size to the mesh. `started_at` is
    /// the worker's incarnation from before the scrape.
    fn record(
        &self,
        worker: &Worker,
        mut report: Report,
        metrics: &Metrics,
        started_at: Incarnation,
    ) {
        let router = self.engine.router();
        let rank = worker.spec().rank();
        let server_info = self
            .describer
            .server_info_for_metrics(report.capacity_tokens.is_some());
        if let Some(server_info) = &server_info {
            report.capacity_tokens = report.capacity_tokens.or(server_info.capacity_tokens(rank));
            // SGLang's events can have larger blocks than its pages.
            report.block_tokens = server_info.block_tokens.or(report.block_tokens);
        }
        router.probes().record_report(worker, &report, &started_at);

        // Report a discarded cache only once each time the engine goes to sleep.
        let mut history = self.history.lock();
        if !metrics.has_discarded_cache(rank) {
            history.discarded.remove(worker.id());
        } else if history.discarded.insert(worker.id().clone()) {
            router.probes().record_cache_reset(worker);
        }

        // Publishing a boot ID would bring back a worker that an operator removed.
        if started_at.is_removed() && !self.engine.context.registry.may_restore(worker.id()) {
            return;
        }
        let Ok(boot_id) = BootId::new(&report.boot_id) else {
            return;
        };

        let config = router.config();
        let configured = config.worker_capacity_tokens;
        let offload_tokens = worker
            .spec()
            .offload_tokens
            .or(config.worker_offload_tokens);
        let reported = reported_capacity(&report, metrics.offload(rank), server_info.as_ref());
        let capacity = reported.with_settings(configured, offload_tokens).tokens();
        // Only owners read the server info. Other gateways could underestimate the size, which can never be raised.
        let published_capacity = if worker.is_probe_owner() {
            capacity
        } else {
            None
        };
        router
            .probes()
            .publish_boot_id(worker, started_at, boot_id, published_capacity);

        // Do not warn about a missing cache size while the server info could still supply it.
        if !history.has_warned && (capacity.is_some() || server_info.is_some()) {
            let lacks_rank_capacity = configured.is_none() && metrics.lacks_rank_capacity(rank);
            history.has_warned = warn_if_incomplete(worker, &report, capacity, lacks_rank_capacity);
        }
    }
}

/// Combines the cache size with what the metrics (`offload`) and the server info say about KV offloading.
fn reported_capacity(
    report: &Report,
    offload: Offload,
    server_info: Option<&ServerInfo>,
) -> Capacity {
    let info_offload = server_info.map_or(Offload::Absent, |info| info.offload);
    Capacity {
        device_tokens: report.capacity_tokens,
        offload: offload.max(info_offload),
    }
}

/// Warns if the metrics lack a boot ID or cache size, or give one size for all ranks (`lacks_rank_capacity`). Returns
/// whether a warning was logged.
fn warn_if_incomplete(
    worker: &Worker,
    report: &Report,
    capacity: Option<u64>,
    lacks_rank_capacity: bool,
) -> bool {
    let untracked = report.boot_id == UNTRACKED;
    if untracked || capacity.is_none() {
        warn!(
            worker = %worker.id(), untracked, capacity_known = capacity.is_some(),
            "the worker's metrics are incomplete: restarts are not detected (untracked), or \
             its cache counts as unlimited (set engines.capacity_tokens)"
        );
        return true;
    }

    if lacks_rank_capacity {
        warn!(
            worker = %worker.id(), capacity_tokens = report.capacity_tokens,
            "the metrics contain one cache size for all ranks, which is used for each of them \
             (set engines.capacity_tokens to the cache size of one rank)"
        );
    }
    lacks_rank_capacity
}
