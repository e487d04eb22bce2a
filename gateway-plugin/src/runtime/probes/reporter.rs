//! [`Reporter`]: the loop that reads the metrics of an engine, and publishes its boot ID and cache
//! size.
//!
//! The mesh accepts placements only for workers with a boot ID. So a healthy engine gets one even if its metrics fail.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use covey_crdt::id::{BootId, Incarnation, WorkerId};
use covey_router::REGISTERS_SETTLE;
use covey_router::engine::{Capacity, Metrics, Offload, UNTRACKED};
use covey_router::fleet::{OptionalProbe, Probe, Report, Worker};
use parking_lot::Mutex;
use tokio::time::sleep;
use tracing::warn;

use super::describer::{Describer, FAILURES_MAX};
use super::engine::{Engine, FetchError};

/// Timeout for reading the metrics. Busy engines are slow.
const METRICS_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum duration of a read. If it takes longer, the reported number of requests is out of date.
const CURRENT_MAX: Duration = Duration::from_millis(200);

/// Reads the metrics of an engine.
pub(super) struct Reporter<'a> {
    engine: &'a Engine,
    describer: &'a Describer<'a>,
    history: Mutex<History>,
}

#[derive(Default)]
struct History {
    has_read: bool,
    /// Ranks whose cache is empty because they sleep.
    discarded: BTreeSet<WorkerId>,
    /// Failed reads in a row while health checks pass.
    failures: u32,
    has_warned: bool,
    /// The last whole page, if a short one can follow it, and the boot ID of a process that has none.
    whole: Option<Metrics>,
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
            engine.due(Probe::Metrics).await;
            // Only the metrics can show that a slow engine works.
            if engine.is_up() || engine.is_slow() {
                self.read_with_totals().await;
            }
        }
    }

    /// Reads the cheapest page that has all metrics. The first one of each process is the whole page.
    async fn fetch(&self) -> Result<Metrics, FetchError> {
        let read = async |path| {
            let (headers, body) = self.engine.fetch(path, METRICS_TIMEOUT).await?;
            Metrics::of_response(&headers, &body).ok_or(FetchError::Malformed)
        };
        let model = self.history.lock().whole.clone();
        let tried = self.engine.kind().short_metrics.zip(model);
        if let Some((path, model)) = &tried {
            match read(path).await.map(|short| short.completed_by(model)) {
                Ok(Some(metrics)) => return Ok(metrics),
                Err(FetchError::NoResponse) => return Err(FetchError::NoResponse),
                Ok(None) | Err(_) => {}
            }
        }
        let (whole, history) = (read("/metrics").await?, &mut *self.history.lock());
        // If the whole page has not changed, a proxy or the engine does not support the short one.
        if tried.is_some_and(|(_, model)| whole.clone().completed_by(&model).is_some()) {
            history.lacks_short_page = Some(whole.boot_id.clone());
        }
        history.whole =
            Some(whole.clone()).filter(|it| history.lacks_short_page.as_ref() != Some(&it.boot_id));
        Ok(whole)
    }

    /// Reads the metrics, and compares the reported requests with those of the gateways.
    async fn read_with_totals(&self) {
        let router = self.engine.router();
        let with_requests = |worker| {
            (
                worker,
                router.link().accounted(Arc::as_ref(worker)).requests,
            )
        };
        let accounted: Vec<_> = self.engine.ranks().map(with_requests).collect();
        let start = Instant::now();
        let Some(metrics) = self.read().await.filter(|_| start.elapsed() <= CURRENT_MAX) else {
            return;
        };
        if metrics.report(None).requests.is_some_and(|it| it.all() > 0) {
            sleep(REGISTERS_SETTLE).await;
        }
        for (worker, accounted) in accounted {
            if let Some(requests) = metrics.report(worker.spec().rank()).requests {
                router
                    .probes()
                    .record_total(worker, requests.all(), accounted);
            }
        }
    }

    /// Reads and records the metrics. Returns `None` if there is no valid response.
    pub(super) async fn read(&self) -> Option<Metrics> {
        let (engine, link) = (self.engine, self.engine.router().link());
        // Before the request is sent: a response of an earlier process must not replace a later
        // one (P12).
        let with_incarnation =
            |worker| (worker, link.incarnation(Arc::<Worker>::as_ref(worker).id()));
        let ranks: Vec<_> = engine.ranks().map(with_incarnation).collect();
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
        let before = engine
            .ranks()
            .find_map(|it| it.last_report())
            .map(|it| it.boot_id);
        if before.is_some_and(|before| before != metrics.boot_id) {
            engine.server_info_wanted.notify_one();
            // An engine can restart between two health checks. Its new events must not be
            // attributed to its old model, so the description precedes the boot ID.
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

    /// Keeps the workers usable although their metrics cannot be read.
    fn record_failure(&self) {
        let (engine, router) = (self.engine, self.engine.router());
        // The boot ID of a saved replica is not known yet. Another one would remove its coverage.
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
            let (current, last) = (router.link().incarnation(worker.id()), worker.last_report());
            let has_record = current.counter > 0 && !current.is_removed();
            // The last metrics stay valid for some time. After that, a sleep or a stall in them would never end.
            if has_record && last.is_some() && failures < FAILURES_MAX {
                continue;
            }
            // A failure is no restart, and other gateways may be able to read the boot ID.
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
            // Only the metrics show whether the engine offloads blocks, and a published capacity cannot grow again.
            if !has_record || !has_read && boot_id == UNTRACKED {
                self.record(worker, report, &Metrics::parse(""), current);
            } else {
                router.probes().record_report(worker, &report, &current);
            }
        }
    }

    fn record(
        &self,
        worker: &Worker,
        mut report: Report,
        metrics: &Metrics,
        started_at: Incarnation,
    ) {
        let (router, rank) = (self.engine.router(), worker.spec().rank());
        let server_info = self.describer.complement(report.capacity_tokens.is_some());
        if let Some(server_info) = &server_info {
            report.capacity_tokens = report.capacity_tokens.or(server_info.capacity_tokens(rank));
            // SGLang's events can have larger blocks than its pages.
            report.block_tokens = server_info.block_tokens.or(report.block_tokens);
        }
        router.probes().record_report(worker, &report, &started_at);
        let mut history = self.history.lock();
        if !metrics.has_discarded_cache(rank) {
            history.discarded.remove(worker.id());
        } else if history.discarded.insert(worker.id().clone()) {
            router.probes().record_cache_reset(worker);
        }
        if started_at.is_removed() && !self.engine.context.registry.may_return(worker.id()) {
            return;
        }
        let Ok(boot_id) = BootId::new(&report.boot_id) else {
            return;
        };
        let offload = server_info
            .as_ref()
            .map_or(Offload::Absent, |info| info.offload);
        let reported = Capacity {
            device_tokens: report.capacity_tokens,
            offload: metrics.offload(rank).max(offload),
        };
        let config = router.config();
        let configured = config.worker_capacity_tokens;
        let offload_tokens = worker
            .spec()
            .offload_tokens
            .or(config.worker_offload_tokens);
        let capacity = reported.with_settings(configured, offload_tokens).tokens();
        // Only owners read the server info, and a capacity that is too small could not grow again.
        router.probes().publish_boot_id(
            worker,
            started_at,
            boot_id,
            capacity.filter(|_| worker.is_owned()),
        );
        // The server info can still supply the cache size.
        if !history.has_warned && (capacity.is_some() || server_info.is_some()) {
            let is_shared = configured.is_none() && metrics.is_shared(rank);
            history.has_warned = warn_if_incomplete(worker, &report, capacity, is_shared);
        }
    }
}

/// Returns whether a warning was logged.
fn warn_if_incomplete(
    worker: &Worker,
    report: &Report,
    capacity: Option<u64>,
    is_shared: bool,
) -> bool {
    let untracked = report.boot_id == UNTRACKED;
    if untracked || capacity.is_none() {
        warn!(
            worker = %worker.id(), untracked, capacity_known = capacity.is_some(),
            "the metrics of the worker are incomplete: restarts are not detected (untracked), or \
             its cache counts as unlimited (set engines.capacity_tokens)"
        );
        return true;
    }
    if is_shared {
        warn!(
            worker = %worker.id(), capacity_tokens = report.capacity_tokens,
            "the metrics contain one cache size for all ranks, which is used for each of them \
             (set engines.capacity_tokens to the cache size of one rank)"
        );
    }
    is_shared
}
