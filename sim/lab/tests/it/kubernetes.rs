//! Workers that are found in Kubernetes. A scripted API server sends lists and watches.

mod cluster;
mod incidents;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use covey::fleet::Ineligible;
use covey::request::{RequestKey, Subset};
use covey::{Request, Worker};
use covey_crdt::id::WorkerId;
use covey_crdt::keyspace::{Keyspace, Unit};
use futures_util::future::try_join_all;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use self::cluster::{Cluster, ip, pod};
use crate::fake::{FakeWorker, chat_json, reply, until};
use crate::gateway::{TestGateway, chat_body, gateway_at, picker_at};

/// The setting that names the pool.
const POOL: &str = "workers = [{ url = 'http://llama.llm', discover = 'pool' }]";

fn workers(gateway: &TestGateway) -> BTreeMap<String, bool> {
    let is_used =
        |worker: &Worker| gateway.router().eligibility(worker) != Err(Ineligible::Drained);
    gateway
        .workers()
        .iter()
        .map(|worker| (worker.spec().url.clone(), is_used(worker)))
        .collect()
}

/// Returns the worker that has the longest prefix of a prompt.
fn holder(gateway: &TestGateway, key: &RequestKey) -> Option<WorkerId> {
    let holders = gateway
        .router()
        .link()
        .holders(key.keyspace(), key.chain())?;
    holders.into_iter().next().map(|(worker, _)| worker)
}

/// Hazard: workers that appear, flap and disappear cost requests or warm coverage.
#[tokio::test(flavor = "multi_thread")]
async fn no_request_fails_while_200_workers_flap_and_the_api_server_is_unreachable() {
    const PODS: u8 = 200;
    let outage = std::env::var("COVEY_API_OUTAGE_S")
        .ok()
        .and_then(|text| text.parse().ok())
        .unwrap_or(2);
    let cluster = Cluster::start().await;
    let start = |listener| FakeWorker::with_listener(listener, |_| vec![chat_json("hi")]);
    let engines: Vec<_> = listeners(PODS).await.into_iter().map(start).collect();
    cluster.pool(&[engines[0].address.port()]);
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
        sleep(Duration::from_millis(2)).await;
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
    let warm = warm_up(&gateway).await;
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
        sleep(Duration::from_millis(100)).await;
    }
    // The API server is unreachable.
    cluster.stop().await;
    (1..=PODS).for_each(|nth| cluster.pod(nth, true));
    let reloaded = Arc::clone(gateway.running.gateway());
    tokio::task::spawn_blocking(move || reloaded.reload())
        .await
        .expect("no panic")
        .expect("a valid configuration");
    sleep(Duration::from_secs(outage)).await;
    assert_eq!(
        workers(&gateway).len(),
        usize::from(PODS),
        "the last workers stay"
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
    (1..=PODS / 2).for_each(|nth| cluster.delete_pod(nth));
    until("they are not listed", || workers(&gateway).len() == half).await;
    clients.avoid(&engines[..half]).await;
    // There are no holders while the mesh thread waits for a busy CPU. Lost coverage does not return.
    until("no coverage is lost", || {
        warm.iter()
            .all(|(key, worker)| holder(&gateway, key).as_ref() == Some(worker))
    })
    .await;
    let requests: usize = engines.iter().map(|engine| engine.requests().len()).sum();
    eprintln!(
        "{requests} requests, outage of {outage} s, {} workers kept their coverage",
        warm.len()
    );
}

/// Clients that send requests all the time. Each must succeed within ten seconds.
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
                    timeout(Duration::from_secs(10), request)
                        .await
                        .expect("a response in time")
                        .expect("success");
                    answered[client].fetch_add(1, Ordering::SeqCst);
                    sleep(Duration::from_millis(5)).await;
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
        until("the clients continue", || {
            assert!(self.sending.try_join_next().is_none(), "a request failed");
            self.answered
                .iter()
                .zip(before)
                .all(|(answered, before)| answered.load(Ordering::SeqCst) >= before + count)
        })
        .await;
    }

    /// Checks that no prompt is sent to these engines. They answer 500, because the gateway would repeat a refused connection elsewhere.
    async fn avoid(&mut self, engines: &[FakeWorker]) {
        // The requests in flight end first.
        self.advance(2).await;
        for engine in engines {
            engine.answer(|_| {
                vec![reply(
                    "500 Internal Server Error",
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
            router.link().incarnation(worker.id()).counter > 0
                && router.roster().pool_of(&worker).is_some()
        })
        .await;
        let url = worker.spec().url.clone();
        let key = RequestKey::of_bytes(&keyspace, hash_key, b"", url.repeat(50).as_bytes());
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

/// Binds one port at the addresses of all pods. The listeners stay open, because a closed one can still be in use: a process that
/// another test starts has a copy of it for a moment.
async fn listeners(pods: u8) -> Vec<TcpListener> {
    loop {
        let first = TcpListener::bind((ip(1), 0)).await.expect("a free port");
        let port = first.local_addr().expect("an address").port();
        let others = (2..=pods).map(|nth| TcpListener::bind((ip(nth), port)));
        if let Ok(others) = try_join_all(others).await {
            return std::iter::once(first).chain(others).collect();
        }
    }
}

/// Hazard: after a lost watch, the list of all objects is requested again, which overloads the API server of a large cluster.
#[tokio::test(flavor = "multi_thread")]
async fn a_lost_watch_continues_from_the_last_bookmark() {
    let cluster = Cluster::start().await;
    let endpoint = |address: &str, conditions: Value| json!({"addresses": [address], "conditions": conditions});
    let slice = |endpoints: &[Value]| {
        json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "metadata": {}, "addressType": "IPv4",
            "endpoints": endpoints, "ports": []})
    };
    let terminating = json!({"ready": false, "serving": true, "terminating": true});
    let first = [
        endpoint("127.0.1.1", json!({})),
        endpoint("127.0.1.2", terminating),
    ];
    cluster.event("ADDED", "endpointslices", "a", slice(&first));
    // An endpoint can be in two slices while it moves.
    cluster.event(
        "ADDED",
        "endpointslices",
        "b",
        slice(&[endpoint("127.0.1.1", json!({"ready": false}))]),
    );
    let service = "workers = [{ url = 'http://vllm:8000', discover = 'endpoints' }]";
    let gateway = gateway_at(&[], &[service, &cluster.setting()]).await;
    let expected = |all: &[(&str, bool)]| -> BTreeMap<String, bool> {
        all.iter()
            .map(|(ip, is_ready)| (format!("http://{ip}:8000"), *is_ready))
            .collect()
    };
    until("both are known", || {
        workers(&gateway) == expected(&[("127.0.1.1", true), ("127.0.1.2", false)])
    })
    .await;
    cluster.event("BOOKMARK", "endpointslices", "", slice(&[]));
    let bookmark = cluster.content().version;
    until("it is sent", || cluster.content().sent >= bookmark).await;
    cluster.disconnect();
    until("the watch continues", || {
        cluster.content().watched_from.contains(&bookmark)
    })
    .await;
    cluster.event("DELETED", "endpointslices", "a", slice(&first));
    until("the change is known", || {
        workers(&gateway) == expected(&[("127.0.1.1", false)])
    })
    .await;
    assert_eq!(cluster.content().lists.len(), 1);
}

/// Hazard: an expired watch is repeated forever, and the workers never change again.
#[tokio::test(flavor = "multi_thread")]
async fn an_expired_watch_is_followed_by_a_list() {
    for rejects_expired in [false, true] {
        let cluster = Cluster::start().await;
        cluster.pool(&[8000]);
        cluster.pod(1, true);
        let gateway = gateway_at(&[], &[POOL, &cluster.setting()]).await;
        until("the pod is listed", || workers(&gateway).len() == 1).await;
        {
            // The pod is deleted, and the server no longer has the event.
            let mut content = cluster.content();
            content.objects.retain(|(kind, _), _| kind != "pods");
            content.version += 1;
            (content.oldest, content.rejects_expired) = (content.version, rejects_expired);
        }
        cluster.disconnect();
        until(
            &format!("the pod is removed (HTTP status: {rejects_expired})"),
            || workers(&gateway).is_empty(),
        )
        .await;
    }
}

/// Hazard: each gateway requests a list from an overloaded API server twice per second.
#[tokio::test(flavor = "multi_thread")]
async fn failed_lists_are_repeated_with_backoff() {
    let cluster = Cluster::start().await;
    cluster.is_down.store(true, Ordering::SeqCst);
    let _gateway = gateway_at(&[], &[POOL, &cluster.setting()]).await;
    until("four lists have failed", || {
        cluster.content().lists.len() >= 4
    })
    .await;
    let lists = cluster.content().lists.clone();
    assert!(
        lists[3] - lists[2] >= Duration::from_secs(2),
        "{:?}",
        lists[3] - lists[2]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn each_active_port_of_a_pod_is_a_worker_and_a_changed_pool_has_other_ports() {
    let cluster = Cluster::start().await;
    cluster.pool(&[3000, 3002]);
    cluster.pod(1, true);
    let status = json!({"podIP": ip(2), "conditions": [{"type": "Ready", "status": "True"}]});
    let mut partial = pod(json!({"app": "vllm"}), &status);
    partial["metadata"]["annotations"] =
        json!({"inference.networking.k8s.io/active-ports": "3002, 3004"});
    cluster.event("ADDED", "pods", "partial", partial);
    let flags = [
        "--pool-name=llama",
        "--pool-namespace=llm",
        "--pool-group=inference.networking.k8s.io",
        "--zap-encoder=json",
    ];
    let picker = picker_at(
        &[],
        &[
            &[&cluster.setting()[..], "--secure-serving=false"],
            &flags[..],
        ]
        .concat(),
    )
    .await;
    let urls = |all: &[&str]| -> BTreeMap<String, bool> {
        all.iter()
            .map(|address| (format!("http://127.0.1.{address}"), true))
            .collect()
    };
    until("all ports are known", || {
        workers(&picker) == urls(&["1:3000", "1:3002", "2:3002"])
    })
    .await;
    cluster.pool(&[3004]);
    until("the new port is known", || {
        workers(&picker) == urls(&["1:3004", "2:3004"])
    })
    .await;
}

/// Hazard: a port reads the KV events of another rank, because a lower port is not active or is a separate service.
#[tokio::test(flavor = "multi_thread")]
async fn each_port_reads_the_events_of_its_own_rank() {
    for (ports, flag) in [
        (&[3000, 3002][..], None),
        (&[3000, 3002], Some("--endpoint-target-ports=3000,3002")),
        (&[8000], Some("--endpoint-target-ports=3000,3002")),
    ] {
        let cluster = Cluster::start().await;
        cluster.pool(ports);
        cluster.pod(1, true);
        let mut partial = pod(json!({"app": "vllm"}), &json!({"podIP": ip(2)}));
        partial["metadata"]["annotations"] =
            json!({"inference.networking.k8s.io/active-ports": "3002"});
        cluster.event("ADDED", "pods", "partial", partial);
        let setting = cluster.setting();
        let extra = [
            &setting,
            "engines.events_port = 5557",
            "--secure-serving=false",
            "--pool-name=llama",
        ];
        let picker = picker_at(&[], &extra.into_iter().chain(flag).collect::<Vec<_>>()).await;
        until("all ports are known", || workers(&picker).len() == 3).await;
        let config = picker.router().config();
        let mut events: Vec<_> = config
            .workers
            .iter()
            .filter_map(|worker| Some(format!("{} {}", worker.id, worker.events.as_ref()?.events)))
            .collect();
        events.sort_unstable();
        let expected = [(1, 3000, 5557), (1, 3002, 5558), (2, 3002, 5558)];
        let expected = expected
            .map(|(nth, port, events)| format!("http://{0}:{port} tcp://{0}:{events}", ip(nth)));
        assert_eq!(events, expected, "{ports:?} {flag:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_url_without_a_port_gets_the_port_of_the_service() {
    let events = json!({"name": "events", "port": 5557});
    for (url, ports, expected) in [
        ("http://vllm", json!([{"port": 30000}, events]), ":30000"),
        (
            "http://vllm",
            json!([events, {"name": "http", "port": 8000}]),
            ":8000",
        ),
        ("http://vllm:80", json!([events, {"port": 80}]), ""),
        (
            "http://vllm:8001",
            json!([{"name": "http", "port": 8000}]),
            ":8001",
        ),
    ] {
        let cluster = Cluster::start().await;
        let slice = json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "metadata": {}, "addressType": "IPv4",
            "endpoints": [{"addresses": ["127.0.1.1"]}], "ports": ports});
        cluster.event("ADDED", "endpointslices", "a", slice);
        let service = format!("workers = [{{ url = '{url}', discover = 'endpoints' }}]");
        let gateway = gateway_at(&[], &[&service, &cluster.setting()]).await;
        until("the pod is known", || !workers(&gateway).is_empty()).await;
        let found: Vec<_> = workers(&gateway).into_keys().collect();
        assert_eq!(found, [format!("http://127.0.1.1{expected}")], "{url}");
    }
}
