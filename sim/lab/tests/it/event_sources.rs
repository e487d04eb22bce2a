//! KV events in fleets that are not uniform: which gateway subscribes, at which endpoint, and for
//! which model.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::client::{gateway_for, until_metric};
use crate::engine::{Dialect, FakeEngine, urls};
use crate::feeds::Engine as Publisher;
use crate::gateway::{TestGateway, client, header, secret};
use crate::process::Process;

/// Publishes the tokens 100 to 111 until `count` feeds of a gateway have their three blocks.
///
/// A publisher drops its events until it has received the subscription.
async fn publish(publisher: &mut Publisher, feeds_url: &str, count: usize) {
    let (http, start) = (client(), Instant::now());
    loop {
        publisher.stored(100, 3).await;
        tokio::time::sleep(Duration::from_millis(50)).await;
        let response = http.get(feeds_url).send().await.expect("answered");
        let feeds: Vec<Value> = response.json().await.expect("JSON");
        if feeds.iter().filter(|feed| feed["blocks"] == 3).count() == count {
            return;
        }
        assert!(
            start.elapsed() < Duration::from_secs(30),
            "timed out: {feeds:#?}"
        );
    }
}

/// Sends the published tokens. Returns the worker and its predicted tokens.
async fn predicted(gateway: &TestGateway, model: &str) -> (String, u64) {
    let body = json!({"model": model, "prompt": (100..117).collect::<Vec<u32>>(), "max_tokens": 1});
    let request = gateway
        .client
        .post(gateway.url("/v1/completions"))
        .json(&body);
    let response = request.send().await.expect("answered");
    let tokens = header(&response, "x-covey-predicted-tokens")
        .parse()
        .unwrap_or(0);
    (header(&response, "x-covey-worker").to_owned(), tokens)
}

fn port(publisher: &Publisher) -> Option<u16> {
    publisher.endpoint.rsplit(':').next()?.parse().ok()
}

#[tokio::test(flavor = "multi_thread")]
async fn events_belong_to_the_model_of_their_worker() {
    let engines = FakeEngine::start_all(&["a", "b", "b"]).await;
    let mut publisher = Publisher::start().await;
    engines[2].state().events_port = port(&publisher);
    let events = format!("w2.events = '{}'", publisher.endpoint);
    let gateway = gateway_for(&engines, &["models = ['a', 'b']", &events]).await;
    publish(&mut publisher, &gateway.admin_url("/feeds"), 1).await;
    assert_eq!(predicted(&gateway, "a").await, ("w0".to_owned(), 0));
    assert_eq!(predicted(&gateway, "b").await, ("w2".to_owned(), 12));
}

#[tokio::test(flavor = "multi_thread")]
async fn event_endpoints_are_read_from_the_worker() {
    for dialect in [Dialect::Vllm, Dialect::Sglang] {
        let engines = FakeEngine::start_all(&["a"]).await;
        let mut publisher = Publisher::start().await;
        engines[0].state().dialect = dialect;
        engines[0].state().events_port = port(&publisher);
        let gateway = gateway_for(&engines, &[]).await;
        publish(&mut publisher, &gateway.admin_url("/feeds"), 1).await;
        assert_eq!(predicted(&gateway, "a").await.1, 12, "{dialect:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_that_only_one_of_four_gateways_lists_has_a_subscriber() {
    // Two of four gateways subscribe to a worker. With eight workers, chance passes this test once
    // in 256 runs.
    let engines = FakeEngine::start_all(&["a"; 9]).await;
    let mut publisher = Publisher::start().await;
    engines[1..]
        .iter()
        .for_each(|engine| engine.state().events_port = port(&publisher));
    let secret = secret();
    let secret = format!("--mesh-secret-file={}", secret.path.display());
    let mesh = [&secret, "--mesh-listen=127.0.0.1:0"];
    let start = |extra: &[&str]| Process::at(&urls(&engines[..1]), &[&mesh, extra].concat());
    let first = start(&["--mesh-name=g0"]);
    let address = first
        .banner
        .split(" udp ")
        .nth(1)
        .and_then(|rest| rest.split(' ').next());
    let seeds = format!("--mesh-seeds={}", address.expect("an address"));
    let _others = ["--mesh-name=g1", "--mesh-name=g2"].map(|name| start(&[name, &seeds]));
    let lister = gateway_for(&engines, &[&mesh[..], &["--mesh-name=g3", &seeds]].concat()).await;
    until_metric(&lister, "covey_mesh_peer_linked", &[], 3.0).await;
    publish(&mut publisher, &lister.admin_url("/feeds"), 8).await;
}
