//! Runs gateways inside the test process, using the same argument parsing and startup code as the binary.
//!
//! The `extra` arguments hold additional settings (`key = value`) or flags, as described in [`Settings::with`]. A
//! *placement* is the coverage's record that a worker computed a prompt. The mesh thread applies placements
//! asynchronously, so tests must wait for them.

use std::ops::Deref;
use std::sync::Arc;

use clap::Parser;
use covey_gateway::app::{Running, start};
use covey_gateway::cli::args::{Cli, Command};
use covey_gateway::config::ConfigSource;
use covey_gateway::http::Fault;
use covey_router::Router;
use covey_router::workers::Worker;
use covey_testbed::launch::Settings;
use covey_worker::scripted::FakeWorker;
use serde_json::Value;

use super::api::Api;
use super::client::{MODEL, header, urls};
use super::wait::{until, until_described, until_read};

/// Clears the default `models` setting, so that the gateway relies on the models that workers report.
pub(crate) const NO_MODELS: &str = "models = []";
/// Makes a single tenant's requests wait for learned concurrency limits, and for KV cache headroom.
pub(crate) const ADMISSION_CONTROL: &str = "admission_control.'*' = true";

/// Makes a gateway notice worker changes quickly.
pub(crate) const FAST_PROBES: &str =
    "limits.health_interval = '50ms'\nlimits.probe_interval = '100ms'";

/// Exposes routing decisions. The buffer is small because freeing each entry visits every thread, and the test process
/// has hundreds.
pub(crate) const DECISIONS: &str = "expose_decisions = true\ndecisions = 256";

/// Makes a gateway send a stream's response headers early, even before the worker's first token.
pub(crate) const EARLY_HEAD: &str = "limits.keep_alive_interval = '50ms'";

/// Returns the settings that all tests start from.
pub(crate) fn settings(command: &'static str, urls: &[String]) -> Settings {
    Settings::new(command, urls).with(&[
        "listen = '127.0.0.1:0'",
        "admin_listen = '127.0.0.1:0'",
        &format!("models = ['{MODEL}']"),
    ])
}

/// An in-process gateway. Dereferences to its HTTP [`Api`].
pub(crate) struct TestGateway {
    pub(crate) running: Running,
    api: Api,
    /// Contains the configuration file `covey.toml`.
    pub(crate) dir: tempfile::TempDir,
}

/// Starts a gateway on free ports in front of `workers`, which are named w0, w1, and so on.
pub(crate) async fn gateway(workers: &[&FakeWorker], extra: &[&str]) -> TestGateway {
    let urls: Vec<String> = workers.iter().map(|worker| worker.url()).collect();
    gateway_at(&urls, extra).await
}

/// Starts a gateway in front of the workers at these URLs.
pub(crate) async fn gateway_at(urls: &[String], extra: &[&str]) -> TestGateway {
    start_with(settings("gateway", urls).with(&[DECISIONS]), extra).await
}

/// Starts an endpoint picker on free ports.
pub(crate) async fn picker_at(urls: &[String], extra: &[&str]) -> TestGateway {
    start_with(settings("picker", urls), extra).await
}

/// Starts a gateway or picker and waits for its first health checks. Without seeds, also waits until the workers are
/// registered in the index.
async fn start_with(settings: Settings, extra: &[&str]) -> TestGateway {
    let dir = tempfile::tempdir().unwrap();
    let settings = settings.with(&[FAST_PROBES]).with(extra);
    let flags = settings.write(dir.path()).unwrap();

    let cli = Cli::try_parse_from(std::iter::once("covey".to_owned()).chain(flags))
        .expect("the flags are valid");
    let source: ConfigSource = match cli.command {
        Command::Gateway(args) => Box::new(move || args.load()),
        Command::Picker(args) => Box::new(move || args.load()),
        Command::Status(_)
        | Command::Init(_)
        | Command::Diff(_)
        | Command::Doctor(_)
        | Command::Explain(_)
        | Command::Trace(_)
        | Command::RotateSecret(_)
        | Command::Workers(_) => {
            panic!("not a gateway")
        }
    };

    let config = source().expect("a valid configuration");
    let running = start(config, source).await.expect("the gateway starts");
    let gateway = TestGateway {
        api: Api::new(running.listen(), running.admin_listen()),
        running,
        dir,
    };

    let router = gateway.router();
    // Until the first health checks finish, requests would see only some of the workers.
    until("all are checked", || router.unchecked_workers() == 0).await;
    // Some tests use unreachable seeds, so do not wait for the gateway to join them.
    if !settings.has_seeds() {
        gateway.until_recorded().await;
    }
    gateway
}

/// Starts a gateway without the `models` setting, and waits until it has discovered every worker's models.
pub(crate) async fn gateway_for(workers: &[FakeWorker], extra: &[&str]) -> TestGateway {
    let gateway = gateway_at(&urls(workers), &[&[NO_MODELS], extra].concat()).await;
    gateway.ready().await;
    futures_util::future::join_all(workers.iter().map(until_described)).await;
    gateway
}

/// Sends a chat request, asserts that it succeeds, and returns the name of the worker that served it.
pub(crate) async fn worker_of(gateway: &TestGateway, body: &Value) -> String {
    let response = gateway.chat(body).await;
    let status = response.status();
    let worker = header(&response, "x-covey-worker").to_owned();
    let text = response.text().await.expect("a body");
    assert_eq!(status, 200, "from {worker:?}: {text}");

    // Make sure that a follow-up request will find this prompt in the index.
    gateway.until_placed().await;
    worker
}

impl Deref for TestGateway {
    type Target = Api;
    fn deref(&self) -> &Api {
        &self.api
    }
}

impl TestGateway {
    pub(crate) fn mesh(&self) -> &covey_mesh_net::Mesh {
        self.running.gateway().mesh()
    }

    /// Returns how many errors of this kind the gateway has counted.
    pub(crate) fn faults(&self, fault: Fault) -> u64 {
        self.running.gateway().counters().errors.get(fault.name())
    }

    pub(crate) fn placements(&self) -> u64 {
        self.router().link().placements()
    }

    pub(crate) fn router(&self) -> &Arc<Router> {
        self.running.gateway().router()
    }

    /// Returns the workers in configuration order.
    pub(crate) fn workers(&self) -> Vec<Arc<Worker>> {
        self.router().fleet_snapshot().workers().cloned().collect()
    }

    /// Waits until every worker that reports metrics is registered in the index. Earlier placements would be dropped.
    async fn until_recorded(&self) {
        let link = self.router().link();
        let is_recorded = |worker: &Arc<Worker>| {
            worker.last_report().is_none() || link.incarnation(worker.id()).counter > 0
        };
        until("the workers are recorded", || {
            !link.is_stale() && self.workers().iter().all(is_recorded)
        })
        .await;
    }

    /// Waits until the index contains all placements submitted so far.
    pub(crate) async fn until_placed(&self) {
        let mesh = self.running.gateway().mesh();
        until("the placements are taken", || mesh.queued() == 0).await;

        // Two round trips guarantee that the mesh thread has finished the iteration that applied the placements.
        mesh.fresh_status().await;
        mesh.fresh_status().await;
    }

    /// Waits until the gateway is ready and can record placements.
    pub(crate) async fn ready(&self) {
        until_read(
            "ready",
            async || self.get("/readyz").await,
            |(status, _)| *status == 200,
        )
        .await;
        self.until_recorded().await;
    }
}
