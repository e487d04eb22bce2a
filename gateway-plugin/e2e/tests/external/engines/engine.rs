//! A real engine as a process. Its command line is in [`super::installation`].

use std::os::unix::process::CommandExt as _;
use std::time::Duration;

use covey_testbed::launch::{Wait, free_ports};
use serde_json::json;

use super::installation::{Installation, Kind, Options, Ports};
use crate::kit::*;

/// An engine needs a minute of CPU time to import its modules. The first start also compiles them.
const START_MAX: Duration = Duration::from_secs(1_200);

/// An engine process with its subprocesses. Drop kills all of them.
pub(crate) struct Engine {
    pub(crate) kind: Kind,
    model_name: &'static str,
    has_host_tier: bool,

    child: Child,

    ports: Ports,
}

impl Engine {
    /// Starts the engines w0, w1, … and waits until all of them are ready.
    pub(crate) async fn start_all(installation: &Installation, all: &[Options<'_>]) -> Vec<Self> {
        let start = |(nth, options)| Self::start(installation, options, nth);
        let mut engines: Vec<Self> = all.iter().enumerate().map(start).collect();
        for engine in &mut engines {
            let dir = engine.child.path("");
            eprintln!("waiting for an engine, whose log is in {}", dir.display());
            engine.ready().await;
        }
        engines
    }

    fn start(installation: &Installation, options: &Options<'_>, nth: usize) -> Self {
        let ports = Ports {
            http: free_ports(1).unwrap(),
            events: free_ports(2).unwrap(),
            transfers: free_ports(1).unwrap(),
        };

        let mut command = installation.command(options, ports);
        command.process_group(0);
        Self {
            kind: installation.kind,
            model_name: options.model.name,
            has_host_tier: options.host_tier.is_some(),
            child: Child::start(&format!("w{nth}"), command, tempfile::tempdir().unwrap()).unwrap(),
            ports,
        }
    }

    pub(crate) fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.ports.http)
    }

    pub(crate) fn events_url(&self) -> String {
        format!("tcp://127.0.0.1:{}", self.ports.events)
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
        let (wait, url) = (
            Wait {
                timeout: START_MAX,
                ..Wait::DEFAULT
            },
            self.url() + "/health",
        );
        let ready = self
            .child
            .wait_for_response(wait, &url, |status, _| status == 200)
            .await;
        assert!(
            ready.is_ok(),
            "the engine does not start: {}",
            self.child.log()
        );
    }

    /// Returns the sum of the engine's series with this name.
    pub(crate) async fn metric(&self, name: &str) -> f64 {
        let address = ([127, 0, 0, 1], self.ports.http).into();
        Api::new(address, address).metric(name).await
    }

    pub(crate) async fn has_metric(&self, name: &str) -> bool {
        let address = ([127, 0, 0, 1], self.ports.http).into();
        metric(&Api::new(address, address), name, &[])
            .await
            .is_some()
    }

    /// Starts the engine again at the same address.
    pub(crate) fn restart(&mut self) {
        self.child.restart().unwrap();
    }

    /// Sends SIGTERM, and waits until the engine has ended. As in Kubernetes, one that hangs is killed.
    pub(crate) async fn terminate(&mut self) {
        self.child.signal(Signal::TERM);
        if self.child.exit_code().await.is_err() {
            let log = self.child.log();
            let steps = log.lines().filter(|line| line.contains("[shutdown]"));
            eprintln!("the engine does not end: {:#?}", Vec::from_iter(steps));
            self.child.kill();
        }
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
            assert_eq!(status_of(request).await, 200);
        }
    }
}
