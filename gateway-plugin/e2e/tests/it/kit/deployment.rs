//! [`Deployment`]: two gateway processes with default timers, to which three tenants send one request per second each.

use std::time::{Duration, Instant};

use covey_status::{Incident, MeshSnapshot, Serving};
use covey_testbed::launch::{Engine, Settings};
use futures_util::future::join_all;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::*;

const TENANTS: [u8; 3] = *b"abc";
pub(crate) const WARM_UP: Duration = Duration::from_secs(20);

/// Running gateways and their clients.
pub(crate) struct Deployment {
    pub(crate) gateways: Vec<Process>,
    keys: [Secret; 3],
    clients: JoinSet<()>,
    _mesh: Mesh,
}

impl Deployment {
    pub(crate) async fn start(urls: &[String]) -> Self {
        let keys = TENANTS.map(secret_of);
        let entries: Vec<_> = TENANTS
            .iter()
            .zip(&keys)
            .map(|(name, key)| {
                format!(
                    "{{ name = '{}', file = {:?} }}",
                    char::from(*name),
                    key.path
                )
            })
            .collect();
        let keys_setting = format!("keys = [{}]", entries.join(", "));
        let settings: Settings = Process::settings("gateway", urls).with(&[
            NO_MODELS,
            &keys_setting,
            "slo.tpot = '50ms'",
        ]);

        let mesh = Mesh::new().unwrap();
        Self {
            gateways: Process::members(&mesh, 2, &settings).await,
            keys,
            clients: JoinSet::new(),
            _mesh: mesh,
        }
    }

    /// Starts the gateways and the usual traffic, and waits until that has been served for a while.
    pub(crate) async fn serving(urls: &[String]) -> Self {
        let mut deployment = Self::start(urls).await;
        deployment.send(
            usize::MAX,
            Duration::from_millis(333),
            json!({"stream": true, "max_tokens": 40}),
        );
        let_run(WARM_UP).await;
        deployment
            .until("green", |snapshot| {
                snapshot.serving.verdict == Serving::Served && snapshot.incidents.is_empty()
            })
            .await;
        deployment
    }

    /// Sends `count` chat requests with these `fields` at a fixed interval. They take turns among gateways and tenants.
    pub(crate) fn send(&mut self, count: usize, interval: Duration, mut fields: Value) {
        let urls: Vec<_> = self
            .gateways
            .iter()
            .map(|gateway| gateway.url(CHAT))
            .collect();
        fields["model"] = json!(MODEL);

        self.clients.spawn(async move {
            let client = client();
            let mut requests = JoinSet::new();
            for number in 0..count {
                fields["messages"] = chat(MODEL, number / 2, 200)["messages"].take();
                // Tenants share no prompts, so both copies of a prompt have the same key.
                let key = char::from(TENANTS[number / 2 % 3]).to_string().repeat(48);
                let request = client
                    .post(&urls[number % 2])
                    .bearer_auth(key)
                    .json(&fields);

                requests.spawn(async { request.send().await?.bytes().await.map(drop) });
                pace(interval).await;
            }
            requests.join_all().await;
        });
    }

    pub(crate) async fn until(
        &self,
        what: &str,
        holds: impl Fn(&MeshSnapshot) -> bool,
    ) -> MeshSnapshot {
        let mut latest = MeshSnapshot::default();
        let read = async || {
            latest = serde_json::from_str(&self.gateways[0].page("/api/snapshot").await)
                .unwrap_or_default();
            (
                holds(&latest),
                format!(
                    "{:?} {:?} {:?}",
                    latest.serving, latest.incidents, latest.models
                ),
            )
        };
        until_read(what, read, |(is_met, _)| *is_met).await;
        latest
    }

    /// Waits until the verdict is `verdict` and the worst incident has this kind.
    pub(crate) async fn incident(&self, verdict: Serving, kind: &str) -> Incident {
        let start = Instant::now();
        let is_named = |snapshot: &MeshSnapshot| {
            snapshot.serving.verdict == verdict
                && snapshot
                    .incidents
                    .first()
                    .is_some_and(|incident| incident.kind == kind)
        };
        let incident = self.until(kind, is_named).await.incidents.remove(0);

        eprintln!("after {:.0?}: {incident:?}", start.elapsed());
        assert_eq!(
            report(&self.gateways[0]).0,
            Some(1),
            "the exit status of `covey status`"
        );
        incident
    }

    /// Waits until an incident says that the worker `id` fails with this defect. Clients get its responses until it is
    /// ejected, so there can be a more severe incident too.
    pub(crate) async fn until_worker_fails(&self, id: &str, defect: &str) {
        let names_worker = |incident: &Incident| {
            incident.kind == "worker_failing"
                && incident.summary.ends_with(defect)
                && incident.location.starts_with(&format!("{id},"))
        };
        self.until(defect, |snapshot| {
            snapshot.incidents.iter().any(names_worker)
        })
        .await;
    }

    /// Restarts the gateways one after another, each once the previous one reports failing requests.
    pub(crate) async fn restart_into_failures(&mut self) {
        for gateway in self.gateways.iter_mut().rev() {
            gateway.child.restart().unwrap();
            gateway.listening().await;
            gateway
                .until_page("/api/snapshot", |snapshot| {
                    snapshot.contains("requests_failing")
                })
                .await;
        }
    }

    /// Restarts an engine every 20 seconds until that is reported as a crash loop.
    pub(crate) async fn crash_loop(&self, engine: &mut Engine) -> Incident {
        let crashes = async {
            loop {
                engine.restart().await.unwrap();
                pace(Duration::from_secs(20)).await;
            }
        };
        tokio::select! {
            incident = self.incident(Serving::Served, "crash_loop") => incident,
            never = crashes => never,
        }
    }

    /// Makes a scripted worker give this response to all requests, and doubles the traffic.
    pub(crate) fn break_worker(&mut self, worker: &FakeWorker, response: Vec<Step>) {
        // Scripted workers answer at once, so the broken one does not attract extra requests by itself.
        self.send(
            usize::MAX,
            Duration::from_millis(333),
            json!({"stream": true}),
        );
        worker.state().response = Some(response);
        worker.state().is_generating = false;
    }

    pub(crate) async fn needed_workers(&self) -> f64 {
        let needed = metric(
            &self.gateways[0],
            "covey_fleet_model_needed_workers",
            &[("model", MODEL)],
        )
        .await;
        needed.expect("an estimate")
    }

    pub(crate) fn replace_key_files(&self) {
        for (index, key) in self.keys.iter().enumerate() {
            std::fs::write(&key.path, index.to_string().repeat(48)).unwrap();
        }
    }
}

async fn engine(flags: &str) -> Engine {
    Engine::spawn(
        covey_sim(&[]),
        &[&format!("--model={MODEL}\n--stream-interval=4"), flags],
    )
    .await
    .unwrap()
}

/// Starts four engine processes, and returns them with their URLs.
pub(crate) async fn engines(flags: &str) -> (Vec<Engine>, Vec<String>) {
    let engines = join_all((0..4).map(|_| engine(flags))).await;
    let urls = engines.iter().map(Engine::url).collect();
    (engines, urls)
}

/// Restarts the engines one after another with other flags.
pub(crate) async fn redeploy(engines: &mut [Engine], flags: &str) {
    for old in engines {
        old.kill().unwrap();
        *old = engine(&format!("--listen={}\n{flags}", old.address())).await;
    }
}
