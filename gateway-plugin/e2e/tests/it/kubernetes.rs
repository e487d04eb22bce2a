//! Workers that are found in Kubernetes. A scripted API server sends lists and watches.

mod cluster;
// Pods share a port, and only Linux has a loopback address for each of them.
mod incidents;
#[cfg(target_os = "linux")]
mod slow;

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use covey_router::workers::{Ineligible, Worker};
use serde_json::{Value, json};

use self::cluster::{Cluster, ip, pod};
use crate::kit::*;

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

/// Hazard: after a lost watch, the list of all objects is requested again, which overloads the API server of a large
/// cluster.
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

#[tokio::test(flavor = "multi_thread")]
async fn the_api_server_is_reached_through_a_proxy_unless_it_is_exempt() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    let cluster = Cluster::start().await;
    let slice = json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "metadata": {},
        "addressType": "IPv4", "endpoints": [{"addresses": ["127.0.0.1"], "conditions": {}}], "ports": []});
    cluster.event("ADDED", "endpointslices", "a", slice);
    let worker = FakeWorker::serving(MODEL).await;
    let service = format!(
        "workers = [{{ url = 'http://vllm:{}', discover = 'endpoints' }}]",
        worker.address.port()
    );

    for (no_proxy, is_proxied) in [("example.com", true), ("127.0.0.1", false)] {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let proxy = format!("http://{}", listener.local_addr().unwrap());
        let (tunnels, opened) = std::sync::mpsc::channel();
        let server = cluster.address;
        tokio::spawn(async move {
            while let Ok((mut client, _)) = listener.accept().await {
                let mut head = Vec::new();
                while !head.ends_with(b"\r\n\r\n") {
                    head.push(client.read_u8().await.unwrap());
                }
                assert!(head.starts_with(format!("CONNECT {server} ").as_bytes()));
                let _ = tunnels.send(());
                client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
                let mut server = tokio::net::TcpStream::connect(server).await.unwrap();
                tokio::spawn(async move {
                    tokio::io::copy_bidirectional(&mut client, &mut server).await
                });
            }
        });

        let env = [
            ("HTTPS_PROXY", &*proxy),
            ("NO_PROXY", no_proxy),
            ("no_proxy", no_proxy),
        ];
        let gateway = Process::with_env(&[], &[&service, &cluster.setting()], &env).await;
        let status = async || gateway.chat(&chat(MODEL, 0, 9)).await.status();
        until_read("the pod serves", status, |status| *status == 200).await;
        assert_eq!(opened.try_recv().is_ok(), is_proxied);
    }
}
