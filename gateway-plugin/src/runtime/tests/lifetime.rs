//! The end of a gateway.

use std::net::UdpSocket;

use covey_mesh_net::NetConfig;
use covey_prompt::Api;
use covey_router::MeshSettings;
use serde_json::json;
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpListener;

use super::*;

#[tokio::test]
async fn dropping_the_gateway_stops_everything_although_a_lease_exists() {
    let engine = FakeEngine::start().await;
    let events = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let endpoint = format!("tcp://{}", events.local_addr().expect("an address"));
    engine.set(
        "/kv_event_sources",
        200,
        json!({"0": {"endpoint": endpoint}}),
    );
    let net = NetConfig::new(([127, 0, 0, 1], 0).into(), Vec::new(), [7; 32].into());
    let mesh = MeshSettings::new("g", net, covey_crdt::hash::HashKey::ZERO).expect("a name");
    let runtime = tokio::runtime::Handle::current().metrics();
    let tasks_before = runtime.num_alive_tasks();
    let mut config = config(&engine);
    config.mesh = mesh;
    let (covey, _) = start(config).await;
    let accepted = timeout(Duration::from_secs(30), events.accept()).await;
    let (mut subscriber, _) = accepted.expect("a subscriber").expect("a connection");
    let address = covey.mesh().bound_address().expect("a UDP port");
    let request = covey
        .router()
        .read(Some(Api::Chat), br#"{"model":"a","messages":[]}"#);
    let lease = covey
        .router()
        .dispatch(request)
        .lease()
        .await
        .expect("a worker");
    // A lease holds the parts of the router that it reports to.
    let probes = Arc::downgrade(covey.router().probes());

    drop(covey);
    until("the UDP port is free", || UdpSocket::bind(address).is_ok()).await;
    until("all tasks have ended", || {
        runtime.num_alive_tasks() <= tasks_before
    })
    .await;
    let _ = subscriber.read_to_end(&mut Vec::new()).await;
    assert!(probes.strong_count() > 0, "the lease is valid");
    drop(lease);
    assert_eq!(probes.strong_count(), 0);
}

#[tokio::test]
async fn dropping_the_gateway_rejects_the_requests_that_wait() {
    // A known model waits in the queue of its pool, and an unknown one outside of it.
    for models in [&["a"][..], &[]] {
        let mut worker = WorkerSpec::parse("http://127.0.0.1:1").expect("a URL");
        let name = |name: &&str| covey_crdt::id::ModelName::new(name).expect("a name");
        worker.models = models.iter().map(name).collect();
        let mut config = Config::new(vec![worker]);
        config.cold_start_timeout = Duration::from_secs(3_600);
        let (covey, worker) = start(config).await;
        until("it is down", || worker.health().is_down()).await;
        let router = Arc::clone(covey.router());
        let send = || {
            let request = router.read(Some(Api::Chat), br#"{"model":"a","messages":[]}"#);
            let mut dispatch = router.dispatch(request);
            tokio::spawn(async move { dispatch.lease().await.err().map(|it| it.status()) })
        };
        let early = send();
        until("it waits", || !router.cold_start_demand().is_empty()).await;
        drop(covey);
        for request in [early, send()] {
            until("it has ended", || request.is_finished()).await;
            assert_eq!(request.await.expect("no panic"), Some(503));
        }
    }
}
