//! What clients and operators see of a gateway in front of [`FakeEngine`]s: responses and metrics.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::engine::{FakeEngine, urls};
use crate::gateway::{NO_MODELS, TestGateway, gateway_at, header};

/// Starts a gateway without the setting `models`, and waits until it has read all engines.
pub(crate) async fn gateway_for(engines: &[FakeEngine], extra: &[&str]) -> TestGateway {
    let has_models = extra.iter().any(|setting| setting.starts_with("models = "));
    let none = (!has_models).then_some(NO_MODELS);
    let extra: Vec<&str> = extra.iter().copied().chain(none).collect();
    let gateway = gateway_at(&urls(engines), &extra).await;
    gateway.ready().await;
    futures_util::future::join_all(engines.iter().map(FakeEngine::until_described)).await;
    gateway
}

/// Returns a chat of about `tokens` tokens. A longer chat with the same number continues it.
pub(crate) fn chat(model: &str, number: usize, tokens: usize) -> Value {
    let content = format!("{number:03} ").repeat(tokens);
    json!({"model": model, "messages": [{"role": "user", "content": content}]})
}

pub(crate) fn streamed(mut body: Value) -> Value {
    body["stream"] = json!(true);
    body
}

/// Sends a chat that must succeed. Returns the name of its worker.
pub(crate) async fn worker_of(gateway: &TestGateway, body: &Value) -> String {
    let response = gateway.chat(body).await;
    let (status, worker) = (
        response.status(),
        header(&response, "x-covey-worker").to_owned(),
    );
    let text = response.text().await.expect("a body");
    assert_eq!(status, 200, "from {worker:?}: {text}");
    // A follow-up must not overtake the placement.
    gateway.until_placed().await;
    worker
}

/// Returns the sorted names in `/v1/models`.
pub(crate) async fn model_names(gateway: &TestGateway) -> Vec<String> {
    let response = gateway
        .client
        .get(gateway.url("/v1/models"))
        .send()
        .await
        .expect("answered");
    let list: Value = response.json().await.expect("JSON");
    assert_eq!(list["object"], "list", "{list}");
    let cards = list["data"].as_array().expect("a list").iter();
    let mut names: Vec<String> = cards
        .map(|card| card["id"].as_str().expect("a name").to_owned())
        .collect();
    names.sort();
    names
}

/// Returns the sum of all series of a metric that have these labels; `None` if there is none.
pub(crate) async fn metric(
    gateway: &TestGateway,
    name: &str,
    labels: &[(&str, &str)],
) -> Option<f64> {
    let response = gateway
        .client
        .get(gateway.admin_url("/metrics"))
        .send()
        .await
        .expect("answered");
    let page = response.text().await.expect("a page");
    let value = |line: &str| {
        let (series, value) = line.rsplit_once(' ')?;
        let has_labels = labels
            .iter()
            .all(|(key, value)| series.contains(&format!("{key}=\"{value}\"")));
        (series.split('{').next() == Some(name) && has_labels)
            .then(|| value.parse::<f64>().expect("a number"))
    };
    page.lines()
        .filter_map(value)
        .reduce(|sum, value| sum + value)
}

/// Waits until [`metric`] returns `wanted`, for at most 30 seconds. A missing series counts as 0.
pub(crate) async fn until_metric(
    gateway: &TestGateway,
    name: &str,
    labels: &[(&str, &str)],
    wanted: f64,
) {
    let start = Instant::now();
    loop {
        let value = metric(gateway, name, labels).await;
        if value.unwrap_or_default() == wanted {
            return;
        }
        let is_early = start.elapsed() < Duration::from_secs(30);
        assert!(
            is_early,
            "timed out: {name} {labels:?} is {value:?} instead of {wanted}"
        );
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
