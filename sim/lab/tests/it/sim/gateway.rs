//! A gateway process in front of engine models of this process, and requests that wait for the engines' events.

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use covey::Role;
use covey_lab::live::client::Client;
use covey_lab::live::gateway::{Addresses, Gateway as Setup, Worker};
use serde_json::{Value, json};

use super::served::Served;

const TIMEOUT: Duration = Duration::from_secs(30);

/// A gateway process. Dropping it kills the process.
pub(crate) struct Gateway {
    child: Child,
    listen: String,
    admin: String,
    http: reqwest::Client,
    _files: tempfile::TempDir,
}

/// A response.
#[derive(Debug)]
pub(crate) struct Answered {
    /// Name of the engine, as the gateway reports it.
    pub(crate) worker: String,
    /// Name of the engine, as the engine reports it.
    pub(crate) engine: String,
    pub(crate) predicted: u64,
    pub(crate) reported: u64,
    pub(crate) body: Value,
}

/// Returns the settings of a gateway for an engine, which has this name in the mesh.
pub(crate) fn worker(name: &str, served: &Served) -> Worker {
    let (events, replay) = (served.kv_events.clone(), served.replay.clone());
    Worker {
        name: name.to_owned(),
        url: served.base.clone(),
        events,
        replay,
        ranks: 1,
        role: Role::Both,
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Gateway {
    /// Starts a gateway without a mesh, and waits until it is ready.
    pub(crate) async fn start(
        covey: &Path,
        workers: Vec<Worker>,
        settings: &[(&'static str, String)],
    ) -> Self {
        let addresses = Addresses::free(1).unwrap()[0];
        let settings = settings.to_vec();
        let setup = Setup {
            name: "g0".to_owned(),
            addresses,
            workers,
            mesh: None,
            policy: "cache-aware",
            has_test_hooks: false,
            picker_health_port: None,
            settings,
        };
        Self::launch(covey, setup).await
    }

    /// Starts a gateway and waits until it is ready.
    pub(crate) async fn launch(covey: &Path, mut setup: Setup) -> Self {
        setup.settings.extend([
            ("limits.probe_interval", "'100ms'".to_owned()),
            ("limits.health_interval", "'50ms'".to_owned()),
        ]);
        let mut command = Command::new(covey);
        let files = tempfile::tempdir().unwrap();
        command
            .args(setup.arguments(files.path()).unwrap())
            .env_clear()
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        let child = command.spawn().unwrap();
        // The simulator's client installs the TLS provider that all clients need.
        drop(Client::new().unwrap());
        let [listen, admin] = [setup.addresses.clients, setup.addresses.admin]
            .map(|address| format!("http://{address}"));
        let gateway = Self {
            child,
            listen,
            admin,
            http: reqwest::Client::builder().no_proxy().build().unwrap(),
            _files: files,
        };
        let url = format!("{}/readyz", gateway.admin);
        let is_ready = async || {
            gateway
                .http
                .get(&url)
                .send()
                .await
                .is_ok_and(|answer| answer.status().is_success())
        };
        let started = Instant::now();
        while !is_ready().await {
            assert!(started.elapsed() < TIMEOUT, "not ready");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        gateway
    }

    /// Returns the address for clients.
    pub(crate) fn url(&self) -> String {
        self.listen.clone()
    }

    /// Sends a request and returns its successful response.
    pub(crate) async fn post(&self, path: &str, body: &Value) -> Answered {
        let post = self.http.post(format!("{}{path}", self.listen));
        let response = post.body(body.to_string()).send().await.unwrap();
        let status = response.status();
        let header = |name: &str| {
            response
                .headers()
                .get(name)
                .map(|value| value.to_str().unwrap().to_owned())
        };
        let worker = header("x-covey-worker").unwrap_or_default();
        let predicted = header("x-covey-predicted-tokens")
            .unwrap_or_default()
            .parse()
            .unwrap_or(u64::MAX);
        let text = response.text().await.unwrap();
        assert_eq!(status, 200, "{text}");
        let body: Value = serde_json::from_str(&text).unwrap();
        let reported = body["usage"]["prompt_tokens_details"]["cached_tokens"]
            .as_u64()
            .unwrap();
        Answered {
            worker,
            engine: body["system_fingerprint"].as_str().unwrap().to_owned(),
            predicted,
            reported,
            body,
        }
    }

    /// Returns a page of the admin port.
    pub(crate) async fn page(&self, path: &str) -> String {
        self.http
            .get(format!("{}{path}", self.admin))
            .send()
            .await
            .unwrap()
            .text()
            .await
            .unwrap()
    }

    /// Returns the value of a metric without labels.
    pub(crate) async fn metric(&self, name: &str) -> f64 {
        let page = self.page("/metrics").await;
        let value = page
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        value
            .unwrap_or_else(|| panic!("no {name}"))
            .parse()
            .unwrap()
    }

    /// Returns the number of requests that have waited in the gateway.
    pub(crate) async fn waited(&self) -> f64 {
        self.metric("covey_gateway_waited_seconds_count").await
    }

    /// Returns the feeds in the order of the engines.
    pub(crate) async fn feeds(&self) -> Vec<Value> {
        serde_json::from_str(&self.page("/feeds").await).unwrap()
    }

    /// Waits until a condition holds for the feeds.
    pub(crate) async fn until(
        &self,
        what: &str,
        mut wanted: impl FnMut(&[Value]) -> bool,
    ) -> Vec<Value> {
        let started = Instant::now();
        loop {
            let feeds = self.feeds().await;
            if wanted(&feeds) {
                return feeds;
            }
            assert!(started.elapsed() < TIMEOUT, "timed out: {what}: {feeds:#?}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Waits until the gateway reads the events of every rank and has received the first ones. They contain the block size, without which
    /// it cannot look up prompts of token ids.
    pub(crate) async fn warm(&self, served: &Served, ranks: usize) {
        let is_read = |feed: &Value| feed["role"] == "publisher" && feed["trouble"].is_null();
        self.until("a reader of each rank", |feeds| feeds.iter().all(is_read))
            .await;
        self.post(
            "/v1/completions",
            &json!({"model": "demo", "prompt": "Once upon a time. ".repeat(40)}),
        )
        .await;
        let has_report = |feed: &Value| feed["counted"]["batches"].as_u64() >= Some(1);
        self.until("a report of the first batch", |feeds| {
            feeds.iter().any(has_report)
        })
        .await;
        self.in_step(served, ranks).await;
    }

    /// Waits until the feed of each rank has the position of its engine. Returns the feeds and the engines' caches.
    pub(crate) async fn in_step(&self, served: &Served, ranks: usize) -> (Vec<Value>, Vec<Value>) {
        let mut truths = Vec::new();
        for rank in 0..ranks {
            truths.push(served.truth(rank).await);
        }
        let is_there = |(feed, truth): (&Value, &Value)| {
            let position = feed["position"].as_u64().unwrap_or_default();
            Some(position) == truth["position"].as_u64()
                && (position == 0 || feed["is_complete"] == true)
        };
        let all = |feeds: &[Value]| feeds.len() == ranks && feeds.iter().zip(&truths).all(is_there);
        (self.until("all that engines published", all).await, truths)
    }
}
