//! Fleets with several models, adapters and context lengths. The gateway reads them from its
//! workers.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use serde_json::{Value, json};

use crate::kit::*;

/// Returns the sorted names in `/v1/models`.
async fn model_names(gateway: &TestGateway) -> Vec<String> {
    let response = response_of(gateway.client.get(gateway.url("/v1/models"))).await;
    let list: Value = response.json().await.expect("JSON");
    assert_eq!(list["object"], "list", "{list}");
    let cards = list["data"].as_array().expect("a list").iter();
    let mut names: Vec<String> = cards
        .map(|card| card["id"].as_str().expect("a name").to_owned())
        .collect();
    names.sort();
    names
}

/// Sends 24 different chats. Returns the names of their workers.
async fn workers_of(gateway: &TestGateway, model: &str, tokens: usize) -> Vec<String> {
    let mut workers = BTreeSet::new();
    for number in 0..24 {
        workers.insert(worker_of(gateway, &chat(model, number, tokens)).await);
    }
    workers.into_iter().collect()
}

/// Sends a chat that the gateway must reject. Returns the message.
async fn not_found(gateway: &TestGateway, model: &str) -> String {
    let (status, error) = error_of(gateway.chat(&chat(model, 0, 10)).await).await;
    assert_eq!(
        (status, error["code"].as_str()),
        (404, Some("model_not_found")),
        "{error}"
    );
    error["message"].as_str().expect("a message").to_owned()
}

#[tokio::test]
async fn requests_go_only_to_workers_of_their_model_even_if_others_are_idle() {
    let engines = FakeWorker::fleet(&["a", "a", "b", "b"]).await;
    let gateway = gateway_for(&engines, &[]).await;
    for number in 0..40 {
        worker_of(&gateway, &chat("a", number, 200)).await;
    }
    for engine in &engines {
        engine.state().response = Some(vec![Step::Await, chat_json("hi")]);
    }
    let requests = (40..100).map(async |number| worker_of(&gateway, &chat("a", number, 200)).await);
    let release = async {
        until("all are in flight", || {
            accepted(&engines).iter().sum::<usize>() == 100
        })
        .await;
        engines.iter().for_each(|engine| engine.release(60));
    };
    tokio::join!(join_all(requests), release);
    let counts = accepted(&engines);
    assert!(
        counts[0] >= 20 && counts[1] >= 20,
        "both share the load: {counts:?}"
    );
    assert_eq!((&counts[2..], rejected(&engines)), (&[0, 0][..], 0));
    let name = "covey_model_requests_total";
    until_metric(&gateway, name, &[("model", "a"), ("status", "200")], 100.0).await;
    assert_eq!(
        metric(&gateway, name, &[("model", "b")])
            .await
            .unwrap_or_default(),
        0.0
    );
}

#[tokio::test]
async fn the_list_of_models_is_the_union_of_all_workers() {
    let engines = FakeWorker::fleet(&["a", "a", "b", "b"]).await;
    engines[1].state().adapters = vec!["sql"];
    let gateway = gateway_for(&engines, &[]).await;
    for name in ["a", "b", "sql"].repeat(3) {
        assert_eq!(model_names(&gateway).await, ["a", "b", "sql"]);
        let response = gateway
            .client
            .get(gateway.url(&format!("/v1/models/{name}")))
            .send()
            .await;
        let card: Value = response.expect("answered").json().await.expect("JSON");
        assert_eq!(card["id"], name, "{card}");
    }
}

#[tokio::test]
async fn each_served_name_reaches_only_workers_that_have_it() {
    let engines = FakeWorker::fleet(&["a", "a", "b"]).await;
    engines[1].state().names = vec!["a", "latest"];
    let gateway = gateway_for(&engines, &[]).await;
    assert_eq!(model_names(&gateway).await, ["a", "b", "latest"]);
    assert_eq!(workers_of(&gateway, "latest", 200).await, ["w1"]);
}

#[tokio::test]
async fn an_unknown_model_gets_404_with_the_known_names() {
    let engines = FakeWorker::fleet(&["llama", "qwen"]).await;
    engines[0].state().adapters = vec!["sql"];
    let gateway = gateway_for(&engines, &[]).await;
    let message = not_found(&gateway, "mistral").await;
    assert!(
        ["llama", "qwen", "sql"]
            .iter()
            .all(|name| message.contains(name)),
        "{message}"
    );
    assert_eq!((accepted(&engines), rejected(&engines)), (vec![0, 0], 0));
    let series = metric(
        &gateway,
        "covey_model_requests_total",
        &[("model", "mistral")],
    )
    .await;
    assert_eq!(series, None, "clients can create series");
}

#[tokio::test]
async fn an_estimated_length_never_makes_the_gateway_reject_a_request() {
    let engines = FakeWorker::fleet(&["a", "a", "b"]).await;
    engines[0].state().context_tokens = 1_024;
    engines[1].state().context_tokens = 2_048;
    let gateway = gateway_for(&engines, &[]).await;
    assert_eq!(
        workers_of(&gateway, "a", 2_048).await,
        ["w1"],
        "the largest context is the best chance"
    );
    let (status, error) = error_of(gateway.chat(&chat("a", 0, 5_000)).await).await;
    assert_eq!(
        (status, error["type"].as_str()),
        (400, Some("EngineError")),
        "{error}"
    );
}

#[tokio::test]
async fn settings_of_a_worker_override_what_it_reports() {
    let engines = FakeWorker::fleet(&["a"; 3]).await;
    engines[0].state().names = vec!["a", "private"];
    engines[1..]
        .iter()
        .for_each(|engine| engine.state().adapters = vec!["sql"]);
    let overrides = [
        "w0.models = ['private']",
        "w1.context_tokens = 2048",
        "w1.adapters = ['sql']",
        "w2.adapters = ['other']",
    ];
    let gateway = gateway_for(&engines, &overrides).await;
    assert_eq!(
        model_names(&gateway).await,
        ["a", "other", "private", "sql"]
    );
    assert_eq!(workers_of(&gateway, "private", 200).await, ["w0"]);
    assert_eq!(workers_of(&gateway, "a", 3_000).await, ["w2"]);
    assert_eq!(workers_of(&gateway, "sql", 200).await, ["w1"]);
}

#[tokio::test]
async fn the_setting_models_applies_only_to_workers_that_report_nothing() {
    let engines = FakeWorker::fleet(&["a", "b", "c"]).await;
    engines[1..]
        .iter()
        .for_each(|engine| engine.state().lists_models = false);
    let gateway = gateway_for(&engines, &["models = ['b']", "w2.models = ['c']"]).await;
    assert_eq!(model_names(&gateway).await, ["a", "b", "c"]);
    for (model, worker) in [("a", "w0"), ("b", "w1"), ("c", "w2")] {
        assert_eq!(workers_of(&gateway, model, 200).await, [worker]);
    }
}

#[tokio::test]
async fn without_any_name_of_a_model_the_workers_decide() {
    let engines = FakeWorker::fleet(&["a", "a"]).await;
    engines
        .iter()
        .for_each(|engine| engine.state().lists_models = false);
    let gateway = gateway_for(&engines, &[]).await;
    worker_of(&gateway, &chat("a", 0, 200)).await;
    let (status, error) = error_of(gateway.chat(&chat("b", 0, 200)).await).await;
    assert_eq!(
        (status, error["type"].as_str()),
        (404, Some("EngineError")),
        "{error}"
    );
}

#[tokio::test]
async fn a_worker_that_changes_its_model_changes_its_pool() {
    let engines = FakeWorker::fleet(&["a", "a"]).await;
    let gateway = gateway_for(&engines, &[]).await;
    assert_eq!(workers_of(&gateway, "a", 1_000).await, ["w0", "w1"]);
    engines[1].state().names = vec!["b"];
    until_described(&engines[1]).await;
    assert_eq!(model_names(&gateway).await, ["a", "b"]);
    assert_eq!(
        workers_of(&gateway, "a", 1_000).await,
        ["w0"],
        "coverage must not attract them"
    );
    assert_eq!(workers_of(&gateway, "b", 1_000).await, ["w1"]);
}

#[tokio::test]
async fn every_api_that_names_a_model_goes_to_its_pool() {
    let engines = FakeWorker::fleet(&["a", "a", "a", "b"]).await;
    let gateway = gateway_for(&engines, &[]).await;
    let messages = json!([{"role": "user", "content": "Hello"}]);
    let bodies = [
        ("/v1/completions", json!({"prompt": "Hello"})),
        ("/v1/embeddings", json!({"input": ["Hello"]})),
        (
            "/v1/messages",
            json!({"messages": messages, "max_tokens": 5}),
        ),
        ("/v1/messages/count_tokens", json!({"messages": messages})),
        ("/v1/responses", json!({"input": "Hello"})),
        ("/v1/rerank", json!({"query": "a", "documents": ["b"]})),
        ("/tokenize", json!({"prompt": "Hello"})),
    ];
    let mut requests = Vec::new();
    for (path, mut body) in bodies {
        body["model"] = json!("b");
        requests.push((path, "application/json", body.to_string().into_bytes()));
    }
    // The file is not UTF-8, and comes before the model.
    let form = [
        &b"--x\r\nContent-Disposition: form-data; name=\"file\"; filename=\"model.wav\"\r\n\r\n"[..],
        &[0xff; 100_000],
        b"\r\n--x\r\nContent-Disposition: form-data; name=\"model\"\r\n\r\nb\r\n--x--\r\n",
    ];
    requests.push((
        "/v1/audio/transcriptions",
        "multipart/form-data; boundary=x",
        form.concat(),
    ));
    for (path, kind, body) in requests {
        for _ in 0..8 {
            let request = gateway.post(path).header("content-type", kind);
            let response = response_of(request.body(body.clone())).await;
            let seen = (
                response.status().as_u16(),
                header(&response, "x-covey-worker"),
            );
            assert_eq!(seen, (200, "w3"), "{path}");
        }
    }
}

/// Gives each worker coverage, and sends a reset. Returns the number of resets at each worker.
async fn reset(dialect: Dialect, path: &str, body: &str) -> Vec<usize> {
    let engines = FakeWorker::fleet(&["a", "a", "b", "b"]).await;
    engines
        .iter()
        .for_each(|engine| engine.state().dialect = dialect);
    let gateway = gateway_for(
        &engines,
        &["allow_paths = ['/reset_prefix_cache', '/flush_cache']"],
    )
    .await;
    assert_eq!(workers_of(&gateway, "a", 500).await, ["w0", "w1"]);
    assert_eq!(workers_of(&gateway, "b", 500).await, ["w2", "w3"]);
    let predicted = async |model| {
        let response = gateway.chat(&chat(model, 0, 500)).await;
        header(&response, "x-covey-predicted-tokens")
            .parse()
            .unwrap_or(0)
    };
    assert!(predicted("a").await > 0 && predicted("b").await > 0);
    let request = gateway
        .post(path)
        .header("content-type", "application/json");
    let response = response_of(request.body(body.to_owned())).await;
    assert_eq!(response.status(), 200, "{path}");
    let resets: Vec<usize> = engines.iter().map(|engine| engine.state().resets).collect();
    for nth in (0..4).filter(|nth| resets[*nth] > 0) {
        until_metric(
            &gateway,
            "covey_worker_blocks",
            &[("worker", &format!("w{nth}"))],
            0.0,
        )
        .await;
    }
    for (model, first) in [("a", 0), ("b", 2)] {
        assert_eq!(
            predicted(model).await > 0,
            resets[first] == 0,
            "{path}: coverage of {model}"
        );
    }
    resets
}

#[tokio::test]
async fn a_reset_reaches_all_workers_of_the_pool_and_removes_their_coverage() {
    for (dialect, path) in [
        (Dialect::Vllm, "/reset_prefix_cache"),
        (Dialect::Sglang, "/flush_cache"),
    ] {
        assert_eq!(
            reset(dialect, &format!("{path}?model=a"), "").await,
            [1, 1, 0, 0]
        );
        assert_eq!(reset(dialect, path, r#"{"model":"b"}"#).await, [0, 0, 1, 1]);
        assert_eq!(reset(dialect, path, "").await, [1, 1, 1, 1]);
    }
}

#[tokio::test]
async fn an_alias_is_listed_and_works_in_forms_and_commands() {
    let engines = FakeWorker::fleet(&["a", "b", "b"]).await;
    let settings = [
        "aliases = { other = 'b' }",
        "allow_paths = ['/abort_request']",
    ];
    let gateway = gateway_for(&engines, &settings).await;
    let get = async |path| text_of(gateway.client.get(gateway.url(path))).await;
    for path in ["/v1/models", "/v1/models/other"] {
        assert!(get(path).await.1.contains(r#""id":"other""#), "{path}");
    }
    let form = "--x\r\nContent-Disposition: form-data; name=\"model\"\r\n\r\nother\r\n--x--\r\n";
    let request = gateway.post("/v1/audio/transcriptions").body(form);
    assert_eq!(status_of(request).await, 200);
    engines.iter().for_each(|it| it.state().accepted = 0);
    let request = gateway.post("/abort_request?model=other").body("{}");
    assert_eq!(status_of(request).await, 200);
    assert_eq!(accepted(&engines), [0, 1, 1]);
}
