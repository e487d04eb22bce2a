//! Runs Covey's mesh mode inside [SMG](https://github.com/smg-project/smg).
//!
//! `smg.patch` adds the [`Extension`] trait to SMG, and this crate implements it with Covey's public API. Covey decides
//! when a request starts and which worker computes its prompt. SMG does everything else, including health checks and
//! retries.
//!
//! - `workers` reports SMG's worker registry to Covey, and `metrics` reads the workers' metrics.
//! - `request` reads a request, `routing` follows it through SMG's attempts, and `response` observes what the client gets.

mod metrics;
mod request;
mod response;
mod routing;
mod workers;

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use axum::extract::Request;
use axum::middleware::Next;
use axum::response::Response;
use covey_gateway::embedded::Embedded;
use futures_util::future::BoxFuture;
use smg::app_context::AppContext;
use smg::extension::{Extension, EXTENSION};
use smg::server::ServerConfig;
use smg::worker::Worker;
use tracing::{info, warn};

use crate::workers::Workers;

/// The environment variable that names a `covey.toml`, and thereby enables mesh mode.
const CONFIG_VARIABLE: &str = "COVEY_CONFIG";
/// How long SMG's start waits for the replica. A mesh fault must not keep SMG from serving.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
/// How long SMG's start waits for the workers on its command line. Some of them may be down.
const WORKERS_TIMEOUT: Duration = Duration::from_secs(5);
/// Why SMG does not start with WebAssembly enabled.
const WASM_REFUSAL: &str =
    "this build of SMG does not run WebAssembly, because SMG requires versions of Wasmtime \
    with known vulnerabilities. Remove --enable-wasm and --storage-hook-wasm-path.";

/// Enables mesh mode if `COVEY_CONFIG` is set. Otherwise, it leaves the configuration unchanged.
///
/// In both cases, it exits the process if the configuration enables WebAssembly.
pub fn install(mut config: ServerConfig) -> ServerConfig {
    // `.cargo/audit.toml` ignores Wasmtime's advisories because of this check.
    if config.router_config.enable_wasm || config.router_config.storage_hook_wasm_path.is_some() {
        eprintln!("error: {WASM_REFUSAL}");
        std::process::exit(2);
    }

    let Some(path) = std::env::var_os(CONFIG_VARIABLE).filter(|path| !path.is_empty()) else {
        return config;
    };

    // By default, SMG avoids a worker whose KV cache is 80 % full, which would move conversations away from their
    // caches. Covey's score replaces that rule, unless the operator has asked SMG to shed load with it.
    let router = &mut config.router_config;
    router.worker_overload_protection &= router.worker_overload_shed;

    EXTENSION.get_or_init(|| {
        Box::new(MeshMode {
            settings_file: path.into(),
            has_tenants: router.tenant_resolution.trust_tenant_header
                || !router.tenant_api_keys.is_empty(),
            workers: OnceLock::new(),
        })
    });
    config
}

struct MeshMode {
    settings_file: PathBuf,
    /// Whether SMG can tell tenants apart.
    has_tenants: bool,
    /// Set when SMG starts.
    workers: OnceLock<Arc<Workers>>,
}

#[async_trait]
impl Extension for MeshMode {
    async fn start(&self, context: Arc<AppContext>) -> Result<(), String> {
        let covey = Embedded::start(&self.settings_file).await;
        let covey = covey.map_err(|error| format!("{CONFIG_VARIABLE}: {error}"))?;
        info!("Covey's dashboard is at http://{}", covey.admin_address());

        let registry = &context.worker_registry;
        let workers = self
            .workers
            .get_or_init(|| Arc::new(Workers::new(covey, Arc::clone(registry))));
        tokio::spawn(Arc::clone(workers).follow_registry());
        tokio::spawn(metrics::serve_requests(Arc::clone(workers)));

        // The first requests should already find their caches.
        let member = workers.covey.member();
        if !wait_until(JOIN_TIMEOUT, || member.has_joined()).await {
            warn!("Covey has not joined its mesh yet, and routes by load until it has; run `covey doctor`");
        }
        let expected = context.router_config.mode.worker_count();
        wait_until(WORKERS_TIMEOUT, || {
            let has_all = registry.len() >= expected;
            workers.sync();
            has_all && member.is_ready()
        })
        .await;
        Ok(())
    }

    async fn stop(&self) {
        if let Some(workers) = self.workers.get() {
            workers.covey.stop().await;
        }
    }

    async fn handle(&self, request: Request, next: Next) -> Response {
        match self.workers.get() {
            Some(workers) => request::handle(workers, self.has_tenants, request, next).await,
            None => next.run(request).await,
        }
    }

    async fn admit(&self) -> Result<(), Response> {
        routing::admit().await
    }

    fn select(
        &self,
        workers: &[Arc<dyn Worker>],
        policy: &dyn Fn() -> Option<usize>,
    ) -> Option<usize> {
        routing::select(workers, policy)
    }

    fn attempted(&self, response: &Response) {
        routing::attempted(response);
    }

    fn prefill_ended(&self) {
        routing::prefill_ended();
    }

    fn inherit(&self, task: BoxFuture<'static, ()>) -> BoxFuture<'static, ()> {
        routing::inherit(task)
    }
}

/// Returns whether `condition` became true in time.
async fn wait_until(timeout: Duration, condition: impl Fn() -> bool) -> bool {
    let start = Instant::now();
    while !condition() {
        if start.elapsed() >= timeout {
            return false;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    true
}
