//! Many pods that appear, flap and disappear under load.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use covey::Request;
use covey_crdt::id::WorkerId;
use covey_crdt::keyspace::{Keyspace, Unit};
use covey_prompt::{RequestKey, Subset};
use covey_testbed::launch::Engine;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::cluster::{Cluster, ip};
use super::{POOL, workers};
use crate::kit::*;

/// Returns the worker that has the longest prefix of a prompt.
fn holder(gateway: &TestGateway, key: &RequestKey) -> Option<WorkerId> {
    let holders = gateway
        .router()
        .link()
        .holders(key.keyspace(), key.chain())?;
    holders.into_iter().next().map(|(worker, _)| worker)
}

/// Waits until each prompt is held by its worker.
async fn until_covered(gateway: &TestGateway, warm: &[(RequestKey, WorkerId)]) {
    // There are no holders while the mesh thread waits for a busy CPU. Lost coverage does not return.
    until("no coverage is lost", || {
        warm.iter()
            .all(|(key, worker)| holder(gateway, key).as_ref() == Some(worker))
    })
    .await;
}

/// Hazard: workers that appear, flap and disappear cost requests or warm coverage.
#[tokio::test(flavor = "multi_thread")]
async fn no_request_fails_while_200_workers_flap_and_the_api_server_is_unreachable() {
    const PODS: u8 = 200;
    let outage = if is_full() { 600 } else { 2 };
    let cluster = Cluster::start().await;
    let port = free_address().unwrap().port();
    let start = |nth| {
        FakeWorker::start_at(format!("{}:{port}", ip(nth)).parse().unwrap(), |_| {
            vec![chat_json("hi")]
        })
    };
    let engines = futures_util::future::join_all((1..=PODS).map(start)).await;
    cluster.pool(&[port]);
    (1..=20).for_each(|nth| cluster.pod(nth, true));
    let slow = [
        "limits.health_interval = '2s'",
        "limits.probe_interval = '5s'",
    ];
    let gateway = Arc::new(gateway_at(&[], &[POOL, &cluster.setting(), slow[0], slow[1]]).await);
    gateway.ready().await;
    let mut clients = Clients::start(&gateway);
    // They appear.
    for nth in 21..=PODS {
        cluster.pod(nth, nth % 3 == 0);
        pace(Duration::from_millis(2)).await;
    }
    (1..=PODS).for_each(|nth| cluster.pod(nth, true));
    let ready = |count| {
        workers(&gateway)
            .values()
            .filter(|is_ready| **is_ready)
            .count()
            == count
    };
    until("all workers are used", || ready(PODS.into())).await;
    let mut warm = warm_up(&gateway).await;
    // They flap, while watches are lost and expire.
    for round in 0..20_u8 {
        (1..=PODS)
            .filter(|nth| nth % 5 != round % 5)
            .for_each(|nth| cluster.pod(nth, (nth / 5 + round) % 2 == 0));
        match round % 4 {
            1 => cluster.disconnect(),
            2 => {
                let version = cluster.content().version;
                cluster.content().oldest = version;
                cluster.disconnect();
            }
            _ => {}
        }
        pace(Duration::from_millis(100)).await;
    }
    // The API server is unreachable.
    cluster.stop().await;
    (1..=PODS).for_each(|nth| cluster.pod(nth, true));
    let reloaded = Arc::clone(gateway.running.gateway());
    tokio::task::spawn_blocking(move || reloaded.reload())
        .await
        .expect("no panic")
        .expect("a valid configuration");
    let_run(Duration::from_secs(outage)).await;
    assert_eq!(
        workers(&gateway).len(),
        usize::from(PODS),
        "keeping the last known workers"
    );
    clients.advance(20).await;
    cluster.restart().await;
    until("the changes in the meantime are known", || {
        ready(PODS.into())
    })
    .await;
    // Half of them disappear: one quarter is not ready before, and one quarter is deleted while it is ready.
    let (quarter, half) = (usize::from(PODS / 4), usize::from(PODS / 2));
    (1..=PODS / 4).for_each(|nth| cluster.pod(nth, false));
    until("they get no new requests", || ready(half + quarter)).await;
    clients.avoid(&engines[..quarter]).await;
    until_covered(&gateway, &warm).await;
    let deleted_at = Instant::now();
    (1..=PODS / 2).for_each(|nth| cluster.delete_pod(nth));
    until("they are not listed", || workers(&gateway).len() == half).await;
    clients.advance(2).await;

    // Unlisted workers keep their coverage only for a minute (R5), and a very busy machine can use up much of that.
    if deleted_at.elapsed() < Duration::from_secs(20) {
        until_covered(&gateway, &warm).await;
    }
    clients.avoid(&engines[..half]).await;
    let listed = gateway.workers();
    warm.retain(|(_, id)| listed.iter().any(|worker| worker.id() == id));
    assert_eq!(warm.len(), half);
    until_covered(&gateway, &warm).await;

    let requests: usize = engines.iter().map(|engine| engine.requests().len()).sum();
    eprintln!(
        "{requests} requests, outage of {outage} s, {} workers kept their coverage",
        warm.len()
    );
}

/// Clients that send requests all the time. Each must succeed.
struct Clients {
    sending: JoinSet<()>,
    answered: Arc<[AtomicUsize; 4]>,
}

impl Clients {
    /// Prompts of each client. They repeat, so that no cache becomes full during a long outage.
    const PROMPTS: usize = 100;

    fn start(gateway: &Arc<TestGateway>) -> Self {
        let mut clients = Self {
            sending: JoinSet::new(),
            answered: Arc::default(),
        };
        for client in 0..clients.answered.len() {
            let (gateway, answered) = (Arc::clone(gateway), Arc::clone(&clients.answered));
            clients.sending.spawn(async move {
                for nth in 0.. {
                    let body = chat_body(
                        &format!("{client} {} {}", nth % Self::PROMPTS, "x".repeat(600)),
                        false,
                    );
                    let request =
                        async { gateway.chat(&body).await.error_for_status()?.bytes().await };
                    timeout(TIMEOUT, request)
                        .await
                        .expect("a response in time")
                        .expect("success");
                    answered[client].fetch_add(1, Ordering::SeqCst);
                    pace(Duration::from_millis(5)).await;
                }
            });
        }
        clients
    }

    /// Waits until each client has received `count` more responses. Panics if a request has failed.
    async fn advance(&mut self, count: usize) {
        let before = self
            .answered
            .each_ref()
            .map(|answered| answered.load(Ordering::SeqCst));

        // Each response has its own deadline. One deadline for all of them would test the machine's speed.
        for responses in 1..=count {
            until("the clients continue", || {
                assert!(self.sending.try_join_next().is_none(), "a request failed");
                self.answered
                    .iter()
                    .zip(before)
                    .all(|(answered, before)| answered.load(Ordering::SeqCst) >= before + responses)
            })
            .await;
        }
    }

    /// Checks that no prompt is sent to these engines. They answer 422, because the gateway would repeat a refused
    /// connection or a server error elsewhere.
    async fn avoid(&mut self, engines: &[FakeWorker]) {
        // The requests in flight end first.
        self.advance(2).await;
        for engine in engines {
            engine.set_script(|_| {
                vec![reply(
                    "422 Unprocessable",
                    "text/plain",
                    "the pod has stopped",
                )]
            });
        }
        self.advance(Self::PROMPTS + 1).await;
    }
}

/// Places a different prompt at each worker. No request repeats these prompts.
async fn warm_up(gateway: &TestGateway) -> Vec<(RequestKey, WorkerId)> {
    let router = gateway.router();
    let hash_key = &router.config().mesh.hash_key;
    let keyspace = Keyspace::new(
        router.config().models[0].clone(),
        Unit::Bytes,
        256,
        hash_key.id(),
    );
    let keyspace = Arc::new(keyspace.expect("a valid size"));
    let mut warm = Vec::new();
    for worker in gateway.workers() {
        until("the worker is recorded", || {
            // If its first metrics are late, the real boot ID replaces a provisional one, and its coverage with it.
            router.link().incarnation(worker.id()).boot_id.as_str() == "1764400000.5"
                && router.fleet_snapshot().pool_of(&worker).is_some()
        })
        .await;
        let url = worker.spec().url.clone();
        let key = RequestKey::from_bytes(&keyspace, hash_key, b"", url.repeat(50).as_bytes());
        let mut request = Request::hashed(key.clone());
        request.subset = Some(Subset::new(move |other| other == url));
        router
            .route(&Arc::new(request))
            .expect("usable")
            .first_token();
        warm.push((key, worker.id().clone()));
    }
    until("the prompts are placed", || {
        warm.iter().all(|(key, _)| holder(gateway, key).is_some())
    })
    .await;
    warm
}

/// Kubernetes sends SIGTERM while it marks the pod as terminating, so gateways can learn of it late. Here, each second pod
/// has ended by then.
#[tokio::test(flavor = "multi_thread")]
async fn a_rolling_update_of_eight_workers_fails_no_request() {
    let (cluster, port, mesh) = (
        Cluster::start().await,
        free_address().unwrap().port(),
        Mesh::new().unwrap(),
    );
    let start = async |nth| {
        let listen = format!("--listen={}:{port}", ip(nth));
        let flags = [&listen, "--shutdown-timeout=90", "--decode-step-ms=20"];
        let engine = Engine::spawn(covey_sim(&[]), &flags).await.unwrap();
        cluster.pod(nth, true);
        engine
    };
    cluster.pool(&[port]);
    let mut engines = futures_util::future::join_all((1..=8).map(&start)).await;
    let member = async |name| {
        let settings = [
            POOL,
            NO_MODELS,
            "limits.health_interval = '1s'",
            "limits.probe_interval = '2s'",
        ];
        let gateway = gateway_at(
            &[],
            &[
                &settings.join("\n"),
                &cluster.setting(),
                &mesh.add_member(name),
            ],
        )
        .await;
        gateway.ready().await;
        gateway
    };
    let gateways = [member("one").await, member("two").await];
    let load = Load::start(&[&gateways[0], &gateways[1]], "demo", 32, 16);
    for (nth, engine) in (1..).zip(&mut engines) {
        let new = start(8 + nth).await;
        load.advance(32).await;
        let process = engine.process().unwrap();
        process.signal(Signal::TERM);
        if nth % 2 == 0 {
            cluster.pod(nth, false);
        }
        assert_eq!(process.exit_code().await.unwrap(), Some(0));
        cluster.delete_pod(nth);
        *engine = new;
    }
    load.advance(32).await;
    let tally = load.stop().await;
    let retries = gateways[0].metric("covey_gateway_retries_total").await;
    eprintln!("{tally:?}, retries of one gateway: {retries}");
    assert!(tally.failures.is_empty() && tally.cut_off == 0, "{tally:?}");
}
