//! Imitates autoscaling during a run: adds one worker and drains another, through each router's management API.
//!
//! Covey, HAProxy and SMG (the successor of sglang-router) are supported.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use covey_testbed::client::Client;
use covey_testbed::fleet::{ADMIN_TIMEOUT, Fleet};
use covey_testbed::launch::Engine;
use covey_testbed::method::Method;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep_until};

/// Changes the set of workers that a fleet's gateways route to.
pub(super) struct Scaler {
    method: Method,
    client: Client,
    /// The management API addresses that each change must be sent to.
    apis: Vec<SocketAddr>,
    /// The workers' base URLs. The last worker is the spare that gets added.
    workers: Vec<String>,
}

impl Scaler {
    /// Returns whether workers can be added and drained with this routing method.
    pub(super) const fn supports(method: Method) -> bool {
        method.runs_covey()
            || method.is_haproxy()
            || matches!(method, Method::Smg | Method::SmgSessions)
    }

    /// Copies the addresses from `fleet`, so that the scaler can run while the fleet is being measured.
    pub(super) fn new(fleet: &Fleet, method: Method) -> Self {
        let mut apis = Vec::new();
        for gateway in &fleet.gateways {
            // SMG serves its management API on the client port.
            apis.push(if method.is_sglang() {
                gateway.listen
            } else {
                gateway.admin
            });
        }
        if method == Method::Covey {
            // One gateway is enough, because the mesh replicates each change.
            apis.truncate(1);
        }

        Self {
            method,
            client: fleet.client.clone(),
            apis,
            workers: fleet.engines.iter().map(Engine::url).collect(),
        }
    }

    /// Adds the spare worker and later drains the first one. In a 210 s run, this happens after 80 s and 140 s.
    pub(super) async fn add_and_drain(&self, run_duration: Duration) -> Result<()> {
        let started = Instant::now();

        sleep_until(started + run_duration * 80 / 210).await;
        for &api in &self.apis {
            self.add(api).await?;
        }

        sleep_until(started + run_duration * 140 / 210).await;
        for &api in &self.apis {
            self.drain(api).await?;
        }
        Ok(())
    }

    /// Tells one gateway to start using the spare worker.
    async fn add(&self, api: SocketAddr) -> Result<()> {
        let spare = self.workers.len() - 1;
        if self.method.is_haproxy() {
            return set_haproxy_state(api, spare, "ready")
                .await
                .context("HAProxy");
        }

        let worker = &self.workers[spare];
        if self.method.runs_covey() {
            let body = json!({"worker": format!("w{spare}={worker}")});
            self.post(api, "/workers/add", &body).await
        } else {
            self.post(api, "/workers", &json!({"url": worker})).await
        }
    }

    /// Tells one gateway to stop sending new conversations to the first worker.
    async fn drain(&self, api: SocketAddr) -> Result<()> {
        if self.method.is_haproxy() {
            return set_haproxy_state(api, 0, "drain").await.context("HAProxy");
        }
        if self.method.runs_covey() {
            // The grace period lets existing conversations continue, as they do with HAProxy.
            let body = json!({"worker": "w0", "grace_ms": 120_000});
            return self.post(api, "/workers/drain", &body).await;
        }

        // With SMG, look up the ID that it assigned to the worker, and delete the worker.
        let url = format!("http://{api}/workers");
        let body = self.client.get_text(&url, ADMIN_TIMEOUT).await?;
        let listing: Value = body.parse().unwrap_or_default();
        let mut workers = listing["workers"].as_array().into_iter().flatten();
        let id = workers
            .find(|worker| worker["url"] == self.workers[0])
            .and_then(|worker| worker["id"].as_str())
            .with_context(|| format!("{url} does not list the first worker"))?;
        self.client.delete(&format!("{url}/{id}")).await
    }

    async fn post(&self, api: SocketAddr, path: &str, body: &Value) -> Result<()> {
        let url = format!("http://{api}{path}");
        self.client.post_json(&url, body.to_string()).await?;
        Ok(())
    }
}

/// Sets a worker's state through HAProxy's runtime API: "ready", or "drain", which keeps existing sessions.
async fn set_haproxy_state(api: SocketAddr, worker: usize, state: &str) -> Result<()> {
    let command = format!("set server workers/w{worker} state {state}\n");
    let mut stream = TcpStream::connect(api).await?;
    stream.write_all(command.as_bytes()).await?;

    // An empty reply means success.
    let mut reply = String::new();
    stream.read_to_string(&mut reply).await?;
    ensure!(reply.trim().is_empty(), "{}", reply.trim());
    Ok(())
}
