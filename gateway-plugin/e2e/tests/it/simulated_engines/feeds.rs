//! A gateway in front of an engine model: requests, and waiting for the engine's events.

use serde_json::{Value, json};

use crate::kit::*;

/// A response.
#[derive(Debug)]
pub(crate) struct Answered {
    /// Name of the engine, as the gateway reports it.
    pub(crate) worker: String,
    /// Name of the engine, as the engine reports it.
    pub(crate) engine: String,
    pub(crate) predicted: u64,
    pub(crate) reported: u64,
    pub(crate) body: Value,
}

/// Starts a gateway that reads the events of an engine.
pub(crate) async fn in_front_of(served: &Served, extra: &[&str]) -> Process {
    let own = [
        "models = ['demo']",
        FAST_PROBES,
        &served.engine.event_settings(),
    ];
    let gateway = Process::at(&[served.engine.url()], &[&own, extra].concat()).await;
    gateway.started().await;
    gateway
}

/// Sends a request and returns its successful response.
pub(crate) async fn post(gateway: &Api, path: &str, body: &Value) -> Answered {
    let response = response_of(gateway.post(path).json(body)).await;
    assert_eq!(response.status(), 200, "{:?}", response.text().await);
    let (worker, predicted) = (
        header(&response, "x-covey-worker").to_owned(),
        predicted(&response),
    );
    let body: Value = response.json().await.unwrap();
    let cached = &body["usage"]["prompt_tokens_details"]["cached_tokens"];
    Answered {
        worker,
        engine: body["system_fingerprint"].as_str().unwrap().to_owned(),
        predicted,
        reported: cached.as_u64().unwrap(),
        body,
    }
}

/// Waits until the gateway reads the events of every rank and has received the first ones. They contain the block size,
/// without which it cannot look up prompts of token ids.
pub(crate) async fn warm(gateway: &Api, served: &Served, ranks: usize) {
    let is_read = |feed: &Value| feed["role"] == "publisher" && feed["trouble"].is_null();
    gateway
        .until_feeds("a reader of each rank", |feeds| feeds.iter().all(is_read))
        .await;
    post(
        gateway,
        "/v1/completions",
        &json!({"model": "demo", "prompt": "Once upon a time. ".repeat(40)}),
    )
    .await;
    let has_report = |feed: &Value| feed["counted"]["batches"].as_u64() >= Some(1);
    gateway
        .until_feeds("a report of the first batch", |feeds| {
            feeds.iter().any(has_report)
        })
        .await;
    in_step(gateway, served, ranks).await;
}

/// Waits until the feed of each rank has the position of its engine. Returns the feeds and the engines' caches.
pub(crate) async fn in_step(
    gateway: &Api,
    served: &Served,
    ranks: usize,
) -> (Vec<Value>, Vec<Value>) {
    let mut truths = Vec::new();
    for rank in 0..ranks {
        truths.push(served.truth(rank).await);
    }
    let is_there = |(feed, truth): (&Value, &Value)| {
        let position = feed["position"].as_u64().unwrap_or_default();
        Some(position) == truth["position"].as_u64()
            && (position == 0 || feed["is_complete"] == true)
    };
    let all = |feeds: &[Value]| feeds.len() == ranks && feeds.iter().zip(&truths).all(is_there);
    (
        gateway.until_feeds("all that engines published", all).await,
        truths,
    )
}
