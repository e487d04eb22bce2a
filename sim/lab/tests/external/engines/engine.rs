//! A real engine as a process. Its command line is in [`super::installation`].

use std::fs::File;
use std::net::TcpListener;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant};

use serde_json::json;

use super::installation::{Installation, Kind, Options, Ports};
use crate::gateway::client;

/// An engine needs a minute of CPU time to import its modules. The first start also compiles them.
const START_MAX: Duration = Duration::from_secs(1_200);

/// An engine process with its subprocesses. Drop kills all of them.
pub(crate) struct Engine {
    pub(crate) kind: Kind,
    model_name: &'static str,
    has_host_tier: bool,
    command: Command,
    child: Child,
    log: PathBuf,
    ports: Ports,
}

impl Drop for Engine {
    fn drop(&mut self) {
        self.kill();
    }
}

impl Engine {
    /// Starts the engines w0, w1, … and waits until all of them are ready.
    pub(crate) async fn start_all(installation: &Installation, all: &[Options<'_>]) -> Vec<Self> {
        let start = |(nth, options)| Self::start(installation, options, nth);
        let mut engines: Vec<Self> = all.iter().enumerate().map(start).collect();
        for engine in &mut engines {
            engine.ready().await;
        }
        engines
    }

    fn start(installation: &Installation, options: &Options<'_>, nth: usize) -> Self {
        let ports = Ports {
            http: free_ports(1),
            events: free_ports(2),
            transfers: free_ports(1),
        };
        let log = installation.dir.join(format!("w{nth}.log"));
        let file = File::options().create(true).append(true).open(&log);
        let file = file.expect("a log file");
        let mut command = installation.command(options, ports);
        command
            .stdin(Stdio::null())
            .stdout(file.try_clone().expect("a log file"))
            .stderr(file)
            .process_group(0);
        Self {
            kind: installation.kind,
            model_name: options.model.name,
            has_host_tier: options.host_tier.is_some(),
            child: command.spawn().expect("the engine starts"),
            command,
            log,
            ports,
        }
    }

    pub(crate) fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.ports.http)
    }

    /// Returns the settings with which a gateway reads the events of worker `id`.
    pub(crate) fn event_settings(&self, id: &str) -> [String; 2] {
        let setting = |key: &str, port: u16| format!("{id}.{key} = 'tcp://127.0.0.1:{port}'");
        [
            setting("events", self.ports.events),
            setting("replay", self.ports.events + 1),
        ]
    }

    /// Waits until the engine answers health checks.
    pub(crate) async fn ready(&mut self) {
        let (http, start) = (client(), Instant::now());
        let is_healthy = async |url: String| {
            http.get(url)
                .send()
                .await
                .is_ok_and(|response| response.status() == 200)
        };
        while !is_healthy(format!("{}/health", self.url())).await {
            let exit = self.child.try_wait().expect("a child");
            assert!(
                exit.is_none() && start.elapsed() < START_MAX,
                "the engine does not start: see {}",
                self.log.display()
            );
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }

    /// Sends SIGKILL to the engine's whole process group.
    fn kill(&mut self) {
        let group = format!("-{}", self.child.id());
        let _ = Command::new("kill")
            .args(["-s", "KILL", "--", &group])
            .stderr(Stdio::null())
            .status();
        let _ = self.child.wait();
    }

    /// Starts the engine again at the same address.
    pub(crate) fn restart(&mut self) {
        self.kill();
        self.child = self.command.spawn().expect("the engine starts");
    }

    /// Clears the prefix cache, and makes the engine publish this.
    pub(crate) async fn reset(&self) {
        let path = match self.kind {
            Kind::Vllm if self.has_host_tier => "/reset_prefix_cache?reset_external=true",
            Kind::Vllm => "/reset_prefix_cache",
            // SGLang waits this long for running requests, such as a health check.
            Kind::Sglang => "/flush_cache?timeout=60",
        };
        let http = client();
        let reset = http.post(format!("{}{path}", self.url()));
        // Engines publish the event with their next batch, so they need a request that does not come from a gateway.
        let body = json!({"model": self.model_name, "prompt": [1, 2, 3], "max_tokens": 1});
        let next = http.post(format!("{}/v1/completions", self.url()));
        for request in [reset, next.json(&body)] {
            assert_eq!(request.send().await.expect("answered").status(), 200);
        }
    }
}

/// Returns the first of `count` successive free ports. They are below the range that the kernel uses for outgoing connections,
/// because the engine binds them only after several seconds.
fn free_ports(count: u16) -> u16 {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    let base = 20_000 + (std::process::id() % 10_000) as u16;
    let is_free = |port: u16| TcpListener::bind(("0.0.0.0", port)).is_ok();
    loop {
        let first = base + NEXT.fetch_add(count, Ordering::Relaxed);
        if (first..first + count).all(is_free) {
            return first;
        }
    }
}
