//! Deployment mistakes, as two gateway processes with default timers report them. Three tenants send one request per
//! second each to four workers. `--nocapture` prints each incident and how long it took.

use std::time::{Duration, Instant};

use covey_status::{Incident, MeshSnapshot, Serving};
use covey_testbed::launch::{Engine, Settings};
use futures_util::future::join_all;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::prometheus::RULES;
use super::prometheus::server::Prometheus;
use crate::kit::*;
use crate::outliers::{bad_request, empty_stream};

const TENANTS: [u8; 3] = *b"abc";
const WARM_UP: Duration = Duration::from_secs(20);

struct Deployment {
    gateways: Vec<Process>,
    keys: [Secret; 3],
    clients: JoinSet<()>,
    _mesh: Mesh,
}

impl Deployment {
    async fn start(urls: &[String]) -> Self {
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
    async fn serving(urls: &[String]) -> Self {
        let mut deployment = Self::start(urls).await;
        deployment.send(
            usize::MAX,
            Duration::from_millis(333),
            json!({"stream": true, "max_tokens": 40}),
        );
        sleep(WARM_UP).await;
        deployment
            .until("green", |snapshot| {
                snapshot.serving.verdict == Serving::Served && snapshot.incidents.is_empty()
            })
            .await;
        deployment
    }

    /// Sends `count` chat requests with these `fields` at a fixed interval. They take turns among gateways and tenants.
    fn send(&mut self, count: usize, interval: Duration, mut fields: Value) {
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
                sleep(interval).await;
            }
            requests.join_all().await;
        });
    }

    async fn until(&self, what: &str, holds: impl Fn(&MeshSnapshot) -> bool) -> MeshSnapshot {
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

    /// Waits until the verdict is `verdict` and the worst incident has this kind, which must take less than a minute.
    async fn incident(&self, verdict: Serving, kind: &str) -> Incident {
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
        assert_within(start.elapsed(), 60);
        assert_eq!(
            report(&self.gateways[0]).0,
            Some(1),
            "the exit status of `covey status`"
        );
        incident
    }

    async fn needed_workers(&self) -> f64 {
        let needed = metric(
            &self.gateways[0],
            "covey_fleet_model_needed_workers",
            &[("model", MODEL)],
        )
        .await;
        needed.expect("an estimate")
    }

    /// Waits until a real Prometheus with the unmodified rules fires the alert for failing requests.
    async fn until_paged(&self) {
        let targets: Vec<_> = self
            .gateways
            .iter()
            .map(|gateway| gateway.admin.as_str())
            .collect();
        let prometheus = Prometheus::start(&targets, RULES).await;
        let firing = "ALERTS{alertname='CoveyRequestsFailing', alertstate='firing'}";
        prometheus.until_some("the alert", firing).await;
    }

    fn replace_key_files(&self) {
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
async fn engines(flags: &str) -> (Vec<Engine>, Vec<String>) {
    let engines = join_all((0..4).map(|_| engine(flags))).await;
    let urls = engines.iter().map(Engine::url).collect();
    (engines, urls)
}

/// Restarts the engines one after another with other flags.
async fn redeploy(engines: &mut [Engine], flags: &str) {
    for old in engines {
        old.kill().unwrap();
        *old = engine(&format!("--listen={}\n{flags}", old.address())).await;
    }
}

fn follows(incident: &Incident, change: &str) -> bool {
    incident
        .changes
        .iter()
        .any(|entry| entry.text.contains(change))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_renamed_model_is_an_outage_that_names_both_models() {
    let (mut engines, urls) = engines("").await;
    let deployment = Deployment::serving(&urls).await;
    let needed = deployment.needed_workers().await;

    redeploy(&mut engines, "--model=renamed").await;
    let incident = deployment
        .incident(Serving::Outage, "requests_failing")
        .await;
    assert!(incident.summary.contains(MODEL) && incident.summary.contains("renamed"));
    assert!(follows(&incident, "restarted"));

    deployment.until_paged().await;
    assert!(deployment.needed_workers().await >= needed);
}

#[tokio::test(flavor = "multi_thread")]
async fn rotated_keys_are_an_outage_and_the_autoscaling_target_holds() {
    let (_engines, urls) = engines("").await;
    let deployment = Deployment::serving(&urls).await;
    let needed = deployment.needed_workers().await;
    assert!(needed > 0.0);

    deployment.replace_key_files();
    for gateway in &deployment.gateways {
        gateway.signal(Signal::HUP);
    }
    let incident = deployment
        .incident(Serving::Outage, "requests_failing")
        .await;
    assert!(incident.summary.contains("401 invalid_api_key"));
    assert!(follows(&incident, "reloaded"));

    let failed = &deployment.gateways[1]
        .json("/api/requests?order=failed")
        .await["requests"][0];
    assert_eq!(failed["status"], 401);
    assert_eq!(failed["error"], "invalid_api_key");

    deployment.until_paged().await;
    assert!(deployment.needed_workers().await >= needed);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rolling_restart_with_new_keys_does_not_erase_the_evidence() {
    let workers = FakeWorker::fleet(&[MODEL; 4]).await;
    let mut deployment = Deployment::serving(&urls(&workers)).await;

    deployment.replace_key_files();
    for gateway in deployment.gateways.iter_mut().rev() {
        gateway.child.restart().unwrap();
        gateway.listening().await;
        gateway
            .until_page("/api/snapshot", |snapshot| {
                snapshot.contains("requests_failing")
            })
            .await;
    }
    deployment
        .incident(Serving::Outage, "requests_failing")
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_with_empty_answers_or_status_400_is_named() {
    let check = async |response, defect: &str| {
        let workers = FakeWorker::fleet(&[MODEL; 4]).await;
        let mut deployment = Deployment::serving(&urls(&workers)).await;
        // All of these workers answer at once, so the broken one does not attract extra requests by itself.
        deployment.send(
            usize::MAX,
            Duration::from_millis(333),
            json!({"stream": true}),
        );

        workers[2].state().response = Some(response);
        workers[2].state().is_generating = false;

        // The clients get these responses until the worker is ejected, so there can be a more severe incident too.
        let start = Instant::now();
        let names_worker = |incident: &Incident| {
            incident.kind == "worker_failing"
                && incident.summary.ends_with(defect)
                && incident.location.starts_with("w2,")
        };
        deployment
            .until(defect, |snapshot| {
                snapshot.incidents.iter().any(names_worker)
            })
            .await;
        assert_within(start.elapsed(), 60);
    };
    tokio::join!(
        check(empty_stream(), "empty responses"),
        check(bad_request(), "status 400")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn slower_engines_are_not_mistaken_for_an_overload() {
    let (mut engines, urls) = engines("").await;
    let deployment = Deployment::serving(&urls).await;

    redeploy(&mut engines, "--decode-step-ms=96").await;
    let incident = deployment.incident(Serving::Slow, "slowdown").await;
    assert!(
        incident.summary.starts_with("TPOT rose from")
            && incident.summary.contains("after the restart")
    );

    deployment
        .until("no other incident", |snapshot| {
            snapshot.incidents.len() == 1
        })
        .await;
    assert!(deployment.needed_workers().await <= 4.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_that_restarts_every_20_seconds_is_a_crash_loop() {
    let (mut engines, urls) = engines("").await;
    let deployment = Deployment::serving(&urls).await;

    let crashes = async {
        loop {
            engines[1].restart().await.unwrap();
            sleep(Duration::from_secs(20)).await;
        }
    };
    let incident = tokio::select! {
        incident = deployment.incident(Serving::Served, "crash_loop") => incident,
        never = crashes => never,
    };
    assert_eq!(incident.location, "w1");
}

#[tokio::test(flavor = "multi_thread")]
async fn long_streams_count_before_they_finish() {
    let (_engines, urls) =
        engines("--running-max=16\n--decode-step-ms=40\n--stream-interval=50").await;
    let mut deployment = Deployment::start(&urls).await;

    deployment.send(
        56,
        Duration::from_millis(50),
        json!({"stream": true, "max_tokens": 3_750}),
    );
    deployment.send(
        usize::MAX,
        Duration::from_secs(10),
        json!({"max_tokens": 1}),
    );
    sleep(2 * WARM_UP).await;

    let needed = deployment.needed_workers().await;
    eprintln!("56 long streams need {needed} workers");
    assert!((3.0..=5.0).contains(&needed), "{needed}");
}

#[tokio::test(flavor = "multi_thread")]
async fn default_sdk_settings_give_a_hit_rate_and_no_false_first_token_time() {
    let check = async |is_stream: bool| {
        let (_engines, urls) = engines("--omit-cached-tokens").await;
        let mut deployment = Deployment::start(&urls).await;
        deployment.send(
            usize::MAX,
            Duration::from_millis(333),
            json!({"stream": is_stream, "max_tokens": 8}),
        );
        sleep(WARM_UP).await;

        // Every prompt is sent twice.
        let has_hit_rate = |snapshot: &MeshSnapshot| {
            snapshot
                .results
                .cache_hit_ratio
                .is_some_and(|ratio| (0.3..0.55).contains(&ratio))
        };
        let results = deployment.until("a hit rate", has_hit_rate).await.results;
        assert!(results.cache_hits_from_engines);
        assert_eq!(results.time_ms.unwrap().first_token.is_some(), is_stream);
    };
    tokio::join!(check(true), check(false));
}
