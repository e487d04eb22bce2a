//! KV events in fleets that are not uniform: which gateway subscribes, at which endpoint, and for
//! which model.

use serde_json::{Value, json};

use crate::kit::*;

/// Publishes the tokens 100 to 111 until `count` feeds of a gateway have their three blocks.
///
/// A publisher drops its events until it has received the subscription.
async fn publish(publisher: &mut Publisher, gateway: &Api, count: usize) {
    let read = async || {
        publisher.stored(100, 3).await;
        gateway.json("/feeds").await
    };
    let found = |feeds: &Value| {
        feeds
            .as_array()
            .unwrap()
            .iter()
            .filter(|it| it["blocks"] == 3)
            .count()
    };
    until_read("the blocks", read, |feeds| found(feeds) == count).await;
}

/// Sends the published tokens. Returns the worker and its predicted tokens.
async fn predicted(gateway: &TestGateway, model: &str) -> (String, u64) {
    let body = json!({"model": model, "prompt": (100..117).collect::<Vec<u32>>(), "max_tokens": 1});
    let request = gateway.post("/v1/completions").json(&body);
    let response = response_of(request).await;
    let tokens = header(&response, "x-covey-predicted-tokens")
        .parse()
        .unwrap_or(0);
    (header(&response, "x-covey-worker").to_owned(), tokens)
}

#[tokio::test(flavor = "multi_thread")]
async fn events_belong_to_the_model_of_their_worker() {
    let engines = FakeWorker::fleet(&["a", "b", "b"]).await;
    let mut publisher = Publisher::start().await;
    engines[2].state().events_port = publisher.port();
    let events = format!("w2.events = '{}'", publisher.endpoint);
    let gateway = gateway_for(&engines, &["models = ['a', 'b']", &events]).await;
    publish(&mut publisher, &gateway, 1).await;
    assert_eq!(predicted(&gateway, "a").await, ("w0".to_owned(), 0));
    assert_eq!(predicted(&gateway, "b").await, ("w2".to_owned(), 12));
}

#[tokio::test(flavor = "multi_thread")]
async fn event_endpoints_are_read_from_the_worker() {
    for dialect in [Dialect::Vllm, Dialect::Sglang] {
        let engines = FakeWorker::fleet(&["a"]).await;
        let mut publisher = Publisher::start().await;
        engines[0].state().dialect = dialect;
        engines[0].state().events_port = publisher.port();
        let gateway = gateway_for(&engines, &[]).await;
        publish(&mut publisher, &gateway, 1).await;
        assert_eq!(predicted(&gateway, "a").await.1, 12, "{dialect:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_that_only_one_of_four_gateways_lists_has_a_subscriber() {
    // Two of four gateways subscribe to a worker. With eight workers, chance passes this test once
    // in 256 runs.
    let engines = FakeWorker::fleet(&["a"; 9]).await;
    let mut publisher = Publisher::start().await;
    engines[1..]
        .iter()
        .for_each(|engine| engine.state().events_port = publisher.port());
    let mesh = Mesh::new().unwrap();
    let _others = Process::members(
        &mesh,
        3,
        &Process::settings("gateway", &urls(&engines[..1])),
    )
    .await;
    let lister = gateway_for(&engines, &[&mesh.add_member("g3")]).await;
    until_metric(&lister, "covey_mesh_peer_linked", &[], 3.0).await;
    publish(&mut publisher, &lister, 8).await;
}
