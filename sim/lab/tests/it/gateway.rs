//! Gateways in this process, started like those of the command line.

use std::path::PathBuf;
use std::sync::Arc;

use clap::Parser;
use covey::{Router, Worker};
use covey_gateway::app::{Running, start};
use covey_gateway::cli::args::{Cli, Command};
use covey_gateway::config::ConfigSource;
use covey_gateway::http::Fault;
use serde_json::{Value, json};

use crate::fake::{FakeWorker, until};

pub(crate) const MODEL: &str = "test-model";
/// An entry of `extra` that leaves out the setting `models`.
pub(crate) const NO_MODELS: &str = "models = []";

pub(crate) struct TestGateway {
    pub(crate) running: Running,
    pub(crate) client: reqwest::Client,
    /// Contains the configuration file `covey.toml`.
    pub(crate) dir: tempfile::TempDir,
}

/// The command line of a gateway, and the directory with its configuration file.
pub(crate) struct Arguments {
    pub(crate) dir: tempfile::TempDir,
    pub(crate) flags: Vec<String>,
}

impl Arguments {
    /// Creates the arguments of a gateway on free ports in front of workers w0, w1, … An entry of `extra` that contains ` = ` is a
    /// setting; one of a worker begins with its name, such as `w0.data_parallel = 2`. All other entries are flags. `defaults` are
    /// settings that `extra` can replace.
    pub(crate) fn new(urls: &[String], extra: &[&str], defaults: &[&str]) -> Self {
        let (settings, flags): (Vec<&str>, Vec<&str>) =
            extra.iter().partition(|entry| entry.contains(" = "));
        let key = |setting: &str| setting.split(' ').next().map(str::to_owned);
        let models = format!("models = ['{MODEL}']");
        let common = [
            "listen = '127.0.0.1:0'",
            "admin_listen = '127.0.0.1:0'",
            &models,
        ];
        let defaults = common.iter().chain(defaults);
        let defaults = defaults
            .copied()
            .filter(|default| settings.iter().all(|one| key(one) != key(default)));
        let of_worker = |setting: &str| {
            setting.starts_with('w') && setting[1..].starts_with(|c: char| c.is_ascii_digit())
        };
        let mut text = String::new();
        for setting in defaults.chain(
            settings
                .iter()
                .copied()
                .filter(|setting| !of_worker(setting) && *setting != NO_MODELS),
        ) {
            text += &format!("{setting}\n");
        }
        for (nth, url) in urls.iter().enumerate() {
            text += &format!("[[workers]]\nid = 'w{nth}'\nurl = '{url}'\n");
            for setting in settings
                .iter()
                .filter_map(|setting| setting.strip_prefix(&format!("w{nth}.")))
            {
                text += &format!("{setting}\n");
            }
        }
        let dir = tempfile::tempdir().expect("a directory");
        let file = dir.path().join("covey.toml");
        std::fs::write(&file, text).expect("written");
        let file = file.to_str().expect("a path").to_owned();
        let flags = ["gateway", "--config", &file]
            .into_iter()
            .chain(flags)
            .map(str::to_owned)
            .collect();
        Self { dir, flags }
    }
}

/// Starts a gateway on free ports in front of `workers`, with the names w0, w1, … For `extra`, see [`Arguments::new`].
pub(crate) async fn gateway(workers: &[&FakeWorker], extra: &[&str]) -> TestGateway {
    let urls: Vec<String> = workers.iter().map(|worker| worker.url()).collect();
    gateway_at(&urls, extra).await
}

pub(crate) async fn gateway_at(urls: &[String], extra: &[&str]) -> TestGateway {
    let defaults = [
        "expose_decisions = true",
        "limits.health_interval = '50ms'",
        "limits.probe_interval = '100ms'",
    ];
    start_with(Arguments::new(urls, extra, &defaults)).await
}

/// Starts an endpoint picker on free ports.
pub(crate) async fn picker_at(urls: &[String], extra: &[&str]) -> TestGateway {
    let defaults = [
        "limits.health_interval = '50ms'",
        "limits.probe_interval = '100ms'",
    ];
    let mut arguments = Arguments::new(urls, extra, &defaults);
    "picker".clone_into(&mut arguments.flags[0]);
    arguments.flags.push("--grpc-health-port=0".to_owned());
    start_with(arguments).await
}

/// Starts a prefix index for SGLang's router on free ports.
pub(crate) async fn indexer_at(urls: &[String], extra: &[&str]) -> TestGateway {
    let defaults = [
        "limits.health_interval = '50ms'",
        "limits.probe_interval = '100ms'",
    ];
    let mut arguments = Arguments::new(urls, extra, &defaults);
    "indexer".clone_into(&mut arguments.flags[0]);
    start_with(arguments).await
}

/// Starts a gateway, and waits until it has checked its workers. Without seeds, it also has their records then.
async fn start_with(Arguments { dir, flags }: Arguments) -> TestGateway {
    let cli = Cli::try_parse_from(std::iter::once("covey".to_owned()).chain(flags))
        .expect("the flags are valid");
    let source: ConfigSource = match cli.command {
        Command::Gateway(args) => Box::new(move || args.load()),
        Command::Picker(args) => Box::new(move || args.load()),
        Command::Indexer(args) => Box::new(move || args.load()),
        Command::Status(_)
        | Command::Diff(_)
        | Command::Doctor(_)
        | Command::Explain(_)
        | Command::Trace(_)
        | Command::HashKey { .. }
        | Command::Workers(_) => {
            panic!("not a gateway")
        }
    };
    let config = source().expect("a valid configuration");
    let running = start(config, source).await.expect("the gateway starts");
    let gateway = TestGateway {
        running,
        client: client(),
        dir,
    };
    let router = gateway.router();
    // Before this, requests find only a part of the workers.
    until("all are checked", || router.unchecked_workers() == 0).await;
    // A test can be about seeds that do not reply.
    if (router.config().mesh.net.as_ref()).is_none_or(|net| net.seeds.is_empty()) {
        gateway.until_recorded().await;
    }
    gateway
}

/// Creates a client with separate connections.
pub(crate) fn client() -> reqwest::Client {
    // Fails if a provider is already installed. That one is used then.
    let _ = rustls::crypto::ring::default_provider().install_default();
    reqwest::Client::builder()
        .no_proxy()
        .build()
        .expect("a client")
}

impl TestGateway {
    pub(crate) fn url(&self, path: &str) -> String {
        format!("http://{}{path}", self.running.listen())
    }

    pub(crate) fn admin_url(&self, path: &str) -> String {
        format!("http://{}{path}", self.running.admin_listen())
    }

    pub(crate) async fn chat(&self, body: &Value) -> reqwest::Response {
        let request = self.client.post(self.url("/v1/chat/completions"));
        request
            .body(body.to_string())
            .send()
            .await
            .expect("the gateway answers")
    }

    pub(crate) fn faults(&self, fault: Fault) -> u64 {
        self.running.gateway().counters().errors.get(fault.name())
    }

    pub(crate) fn placements(&self) -> u64 {
        self.router().link().placements()
    }

    pub(crate) fn router(&self) -> &Arc<Router> {
        self.running.gateway().router()
    }

    /// Returns the workers in the order of the configuration.
    pub(crate) fn workers(&self) -> Vec<Arc<Worker>> {
        self.router().roster().workers().cloned().collect()
    }

    /// Waits until the index has a record of each worker with metrics. Before this, placements are dropped.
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

    /// Waits until the index has the placements that were submitted so far.
    pub(crate) async fn until_placed(&self) {
        let mesh = self.running.gateway().mesh();
        until("the placements are taken", || mesh.queued() == 0).await;
        // The second status is from a later turn of the mesh thread than the one that has applied them.
        mesh.fresh_status().await;
        mesh.fresh_status().await;
    }

    /// Waits until the gateway is ready, and keeps the placements of requests.
    pub(crate) async fn ready(&self) {
        let start = std::time::Instant::now();
        loop {
            let response = self
                .client
                .get(self.admin_url("/readyz"))
                .send()
                .await
                .expect("the gateway answers");
            if response.status() == 200 {
                return self.until_recorded().await;
            }
            let reason = response.text().await.expect("a reason");
            assert!(
                start.elapsed() < std::time::Duration::from_secs(20),
                "not ready: {reason}"
            );
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
    }
}

/// Returns the body of a chat request.
pub(crate) fn chat_body(content: &str, stream: bool) -> Value {
    json!({"model": MODEL, "messages": [{"role": "user", "content": content}], "stream": stream})
}

pub(crate) fn header<'a>(response: &'a reqwest::Response, name: &str) -> &'a str {
    response
        .headers()
        .get(name)
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default()
}

pub(crate) async fn error_of(response: reqwest::Response) -> (u16, Value) {
    let status = response.status().as_u16();
    let text = response.text().await.expect("a body");
    let json: Value = serde_json::from_str(&text).unwrap_or_else(|_| panic!("not JSON: {text}"));
    assert!(
        json["error"]["message"].is_string() && json["error"]["type"].is_string(),
        "not an OpenAI error: {json}"
    );
    (status, json["error"].clone())
}

/// A secret file. Dropping it deletes the file.
pub(crate) struct Secret {
    _dir: tempfile::TempDir,
    pub(crate) path: PathBuf,
}

pub(crate) fn secret() -> Secret {
    secret_of(b's')
}

/// Creates a secret that consists of this byte.
pub(crate) fn secret_of(byte: u8) -> Secret {
    use std::os::unix::fs::PermissionsExt;
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("secret");
    std::fs::write(&path, [byte; 48]).expect("written");
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).expect("a mode");
    Secret { _dir: dir, path }
}
