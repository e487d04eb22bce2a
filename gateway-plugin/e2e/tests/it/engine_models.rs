//! Engines whose model list is not simply the names that they serve: llama.cpp in router mode, and Ollama.

use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::{Value, json};

use super::engine_kinds::{json_page, missing, until_doctor};
use crate::kit::*;

type Loaded = Arc<Mutex<Vec<&'static str>>>;

fn loaded(models: &[&'static str]) -> Loaded {
    Arc::new(Mutex::new(models.to_vec()))
}

fn llama_error(message: &str) -> Vec<Step> {
    let body = json!({"error": {"code": 400, "message": message, "type": "invalid_request_error"}});
    vec![reply(
        "400 Bad Request",
        "application/json",
        &body.to_string(),
    )]
}

/// llama-server 9222 in router mode, with the models `a` and `b`. Its list shows `listed` as loaded.
async fn llama_router(autoloads: bool, listed: Loaded, running: Loaded) -> FakeWorker {
    FakeWorker::for_all_paths(move |request| match request.path() {
        "/health" => json_page(&json!({"status": "ok"})),
        "/props" => json_page(&json!({"role": "router", "models_autoload": autoloads})),
        "/v1/models" => {
            let data = ["a", "b"].map(|id| {
                let value = if listed.lock().contains(&id) { "loaded" } else { "unloaded" };
                let status = json!({"value": value, "args": ["llama-server", "--model", "/private/file"]});
                json!({"id": id, "aliases": [format!("{id}2")], "owned_by": "llamacpp", "status": status})
            });
            json_page(&json!({"object": "list", "data": data}))
        }
        CHAT => {
            let body: Value = serde_json::from_slice(&request.body).unwrap();
            if autoloads || running.lock().contains(&&body["model"].as_str().unwrap()[..1]) {
                vec![chat_json("hi")]
            } else {
                llama_error("model is not loaded")
            }
        }
        _ => llama_error("model name is missing from the request"),
    })
    .await
}

async fn until_served_by(gateway: &TestGateway, model: &str, count: usize) {
    until(&format!("{count} workers serve {model}"), || {
        let fleet = gateway.router().fleet_snapshot();
        let model = fleet.models().find(Some(model));
        model.map_or(0, |model| model.workers().len()) == count
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn without_autoload_requests_go_where_their_model_is_loaded() {
    let states = [loaded(&["a"]), loaded(&["b"]), loaded(&[])];
    let mut workers = Vec::new();
    for state in &states {
        workers.push(llama_router(false, state.clone(), state.clone()).await);
    }
    let gateway = gateway_at(&urls(&workers), &[NO_MODELS]).await;
    for (model, worker) in [("a", "w0"), ("a2", "w0"), ("b", "w1")] {
        until_served_by(&gateway, model, 1).await;
        for number in 0..6 {
            assert_eq!(worker_of(&gateway, &chat(model, number, 50)).await, worker);
        }
    }
    assert!(workers[2].requests().iter().all(|it| it.path() != CHAT));

    let (status, list) = text_of(client().get(gateway.url("/v1/models"))).await;
    assert!(
        status == 200 && list.contains("llamacpp") && !list.contains("private"),
        "{list}"
    );
    let doctor = async || {
        until_doctor(
            &gateway,
            &["router without autoload", "has no model to serve"],
        )
        .await
    };
    until_read("no complaint", doctor, |out| {
        !out.contains("cannot be read") && !out.contains("--metrics")
    })
    .await;

    states[2].lock().push("a");
    until_served_by(&gateway, "a", 2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn with_autoload_an_unloaded_model_is_served() {
    let worker = llama_router(true, loaded(&[]), loaded(&[])).await;
    let gateway = gateway(&[&worker], &[NO_MODELS]).await;
    until_doctor(&gateway, &["engine: llama.cpp router; models: a,b"]).await;
    worker_of(&gateway, &chat("b", 0, 50)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_for_a_model_that_was_just_unloaded_goes_to_another_worker() {
    let outdated = llama_router(false, loaded(&["a"]), loaded(&[])).await;
    let current = llama_router(false, loaded(&["a"]), loaded(&["a"])).await;
    let gateway = gateway(
        &[&outdated, &current],
        &[NO_MODELS, "policy = 'round-robin'"],
    )
    .await;
    until_served_by(&gateway, "a", 2).await;

    for number in 0..4 {
        assert_eq!(worker_of(&gateway, &chat("a", number, 50)).await, "w1");
    }
    assert!(outdated.requests().iter().any(|it| it.path() == CHAT));
}

/// Ollama 0.41. Without models, its list is `empty`.
async fn ollama(models: Loaded, empty: Value) -> FakeWorker {
    FakeWorker::for_all_paths(move |request| match request.path() {
        "/api/version" => json_page(&json!({"version": "0.41.0"})),
        "/v1/models" => {
            let entry = |id| json!({"id": id, "object": "model", "owned_by": "library"});
            let data = Vec::from_iter(models.lock().iter().map(entry));
            let data = if data.is_empty() {
                empty.clone()
            } else {
                data.into()
            };
            json_page(&json!({"object": "list", "data": data}))
        }
        "/metrics" => {
            let page = "ollama_requests_running 1\nollama_requests_waiting 2\n\
                        ollama_prompt_tokens_total 900\nollama_cached_tokens_total 600\n";
            vec![reply("200 OK", "text/plain", page)]
        }
        CHAT => json_page(&json!({
            "choices": [{"message": {"content": "hi"}}],
            "usage": {"prompt_tokens": 200, "prompt_tokens_details": {"cached_tokens": 150}},
        })),
        _ => missing("404 Not Found"),
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn all_spellings_of_an_ollama_model_share_its_cache() {
    let worker = ollama(loaded(&["Smol:latest", "big:7B"]), Value::Null).await;
    let vllm = FakeWorker::serving("Exact").await;
    let gateway = gateway(&[&worker, &vllm], &[NO_MODELS]).await;
    until_served_by(&gateway, "Exact", 1).await;
    until_served_by(&gateway, "BIG:7b", 1).await;
    gateway.ready().await;

    worker_of(&gateway, &chat("Smol:latest", 0, 200)).await;
    for name in [
        "smol",
        "SMOL:Latest",
        "library/smol",
        "registry.ollama.ai/library/smol:latest",
    ] {
        assert!(
            predicted(&gateway.chat(&chat(name, 0, 200)).await) > 0,
            "{name}"
        );
    }
    for name in ["big", "smol:1b", "me/smol", "exact"] {
        assert_eq!(
            gateway.chat(&chat(name, 0, 9)).await.status(),
            404,
            "{name}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_ollama_without_models_serves_nothing_until_it_gets_one() {
    for empty in [Value::Null, json!([])] {
        let models = loaded(&[]);
        let worker = ollama(models.clone(), empty).await;
        let gateway = gateway(&[&worker], &[NO_MODELS]).await;
        let out = until_doctor(&gateway, &["engine: Ollama", "has no model to serve"]).await;
        assert!(!out.contains("cannot be read"), "{out}");

        let (status, list) = text_of(client().get(gateway.url("/v1/models"))).await;
        let list: Value = serde_json::from_str(&list).unwrap();
        assert_eq!((status, &list["data"]), (200, &json!([])));
        let (status, error) = error_of(gateway.chat(&chat("smol", 0, 9)).await).await;
        assert_eq!((status, &error["code"]), (404, &json!("model_not_found")));

        models.lock().push("smol:latest");
        assert_eq!(gateway.chat(&chat("smol", 0, 9)).await.status(), 200);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_current_ollama_reports_its_load_and_its_cached_tokens() {
    let worker = ollama(loaded(&["smol:latest"]), Value::Null).await;
    let gateway = gateway(&[&worker], &[NO_MODELS]).await;
    gateway.ready().await;
    worker_of(&gateway, &chat("smol", 0, 200)).await;

    let out = until_doctor(
        &gateway,
        &["engine: Ollama", "1 with reported cached tokens"],
    )
    .await;
    assert!(
        !out.contains("/metrics") && !out.contains("its restarts"),
        "{out}"
    );
    let report = gateway.workers()[0].last_report().unwrap();
    let requests = report.requests.unwrap();
    assert_eq!(
        (
            requests.running,
            requests.waiting,
            report.hits.device_tokens
        ),
        (1, 2, 600)
    );
}
