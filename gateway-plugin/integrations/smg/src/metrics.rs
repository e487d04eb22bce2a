//! Reads a worker's metrics whenever Covey asks for them, over SMG's own connections.
//!
//! SMG's load monitor is no substitute: it polls every 10 s, and omits the prefix cache counters and the start time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use covey::{EngineMetrics, WorkerId};
use smg::routers::grpc::client::ServerInfo;
use smg::worker::{ConnectionMode, Worker};
use tokio::sync::Mutex;
use tokio::time::timeout;

use crate::workers::Workers;

const READ_TIMEOUT: Duration = Duration::from_secs(5);
const PAGE_BYTES_MAX: usize = 16 << 20;
/// The shortest pause between two reads of a gRPC worker's uptime.
const UPTIME_INTERVAL: Duration = Duration::from_secs(2);
/// A restart is ignored after this time, because the worker has filled its cache again.
const RESTART_AGE_MAX: Duration = Duration::from_secs(300);

/// Answers Covey's requests for metrics, for as long as SMG runs.
pub(crate) async fn serve_requests(workers: Arc<Workers>) {
    let mut readers: BTreeMap<WorkerId, Arc<Mutex<Reader>>> = BTreeMap::new();

    loop {
        let id = workers.covey.member().next_metrics_request().await;
        if !readers.contains_key(&id) {
            readers.retain(|known, _| workers.find(known).is_some());
        }

        // A slow worker gets one read at a time.
        let reader = Arc::clone(readers.entry(id.clone()).or_default());
        if let Ok(mut reader) = reader.try_lock_owned() {
            let workers = Arc::clone(&workers);
            tokio::spawn(async move { timeout(READ_TIMEOUT, reader.read(&workers, &id)).await });
        }
    }
}

/// Reads one worker's metrics.
#[derive(Default)]
struct Reader {
    /// When this instance last saw the engine running.
    uptime_read_at: Option<Instant>,
}

impl Reader {
    /// A failed read needs no report, because Covey asks again and lets old gauges expire.
    async fn read(&mut self, workers: &Workers, id: &WorkerId) {
        let Some(worker) = workers.find(id) else {
            return;
        };
        let member = workers.covey.member();

        let is_http = *worker.connection_mode() == ConnectionMode::Http;
        let metrics = if is_http {
            read_page(worker.as_ref(), id).await
        } else {
            read_loads(worker.as_ref()).await
        };
        if let Some(metrics) = metrics {
            member.report_metrics(id, metrics);
        }

        // gRPC workers have no boot ID, but a restart shows in their uptime.
        if is_http
            || self
                .uptime_read_at
                .is_some_and(|at| at.elapsed() < UPTIME_INTERVAL)
        {
            return;
        }
        let Some(uptime) = read_uptime(worker.as_ref()).await else {
            return;
        };

        // An engine that reports no uptime sends 0.
        let has_restarted = !uptime.is_zero()
            && self
                .uptime_read_at
                .is_some_and(|at| uptime < at.elapsed().min(RESTART_AGE_MAX));
        if !has_restarted || member.forget_worker(id) {
            self.uptime_read_at = Some(Instant::now());
        }
    }
}

async fn read_page(worker: &dyn Worker, id: &WorkerId) -> Option<EngineMetrics> {
    let mut request = worker.http_client().get(worker.endpoint_url("/metrics"));
    if let Some(key) = worker.api_key() {
        request = request.bearer_auth(key);
    }
    let mut response = request.send().await.ok()?.error_for_status().ok()?;

    let mut page = Vec::new();
    while let Some(chunk) = response.chunk().await.ok()? {
        if page.len() + chunk.len() > PAGE_BYTES_MAX {
            return None;
        }
        page.extend_from_slice(&chunk);
    }

    let has_ranks = worker.dp_size().is_some_and(|ranks| ranks > 1);
    EngineMetrics::from_prometheus(&page, has_ranks.then_some(id.rank()))
}

/// Sums the `GetLoads` response over the worker's data-parallel ranks.
async fn read_loads(worker: &dyn Worker) -> Option<EngineMetrics> {
    let client = worker.get_backend_client().await.ok()??;
    let mut loads = client.get_loads().await.ok()?.loads;
    if let Some(rank) = worker.dp_rank() {
        loads.retain(|load| usize::try_from(load.dp_rank) == Ok(rank));
    }
    if loads.is_empty() {
        return None;
    }

    let count = |value: i32| u32::try_from(value).unwrap_or(0);
    let mut running = 0_u32;
    let mut waiting = 0_u32;
    let mut cache_tokens = 0;
    let mut kv_usage = 0_f64;
    for load in &loads {
        running = running.saturating_add(count(load.num_running_reqs));
        waiting = waiting.saturating_add(count(load.num_waiting_reqs));
        cache_tokens += u64::from(count(load.max_total_num_tokens));
        kv_usage = kv_usage.max(load.active_token_usage.unwrap_or(load.token_usage));
    }

    let metrics = EngineMetrics::default()
        .with_cache_tokens(cache_tokens)
        .with_requests(running, waiting)
        .with_kv_usage(kv_usage);
    Some(metrics)
}

async fn read_uptime(worker: &dyn Worker) -> Option<Duration> {
    let client = worker.get_backend_client().await.ok()??;
    let seconds = match client.get_server_info().await.ok()? {
        ServerInfo::Sglang(info) => info.uptime_seconds,
        ServerInfo::Vllm(info) => info.uptime_seconds,
        _ => 0.0,
    };
    Some(Duration::try_from_secs_f64(seconds).unwrap_or_default())
}
