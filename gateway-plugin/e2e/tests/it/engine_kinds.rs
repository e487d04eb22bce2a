//! llama.cpp, Ollama and unknown servers, and the settings of single workers. The pages are those of real servers.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use serde_json::{Value, json};

use crate::kit::*;

pub(super) fn json_page(body: &Value) -> Vec<Step> {
    vec![reply("200 OK", "application/json", &body.to_string())]
}

pub(super) fn missing(status: &str) -> Vec<Step> {
    vec![reply(status, "text/plain", "")]
}

/// llama-server 9222. With a start time of 0, it runs without `--metrics`.
async fn llama_cpp(start_time: Arc<AtomicU64>) -> FakeWorker {
    FakeWorker::for_all_paths(move |request| match (request.path(), start_time.load(Ordering::Relaxed)) {
        ("/health", _) => json_page(&json!({"status": "ok"})),
        ("/v1/models", _) => json_page(&json!({
            "models": [{"name": "smol.gguf"}],
            "data": [{"id": "smol.gguf", "aliases": ["small"], "owned_by": "llamacpp", "meta": {"n_ctx": 4096, "n_ctx_train": 8192}}],
        })),
        ("/props", _) => json_page(&json!({"default_generation_settings": {"n_ctx": 4096}, "total_slots": 4})),
        ("/metrics", 0) => missing("501 Not Implemented"),
        ("/metrics", time) => vec![raw(&format!(
            "HTTP/1.1 200 OK\r\nProcess-Start-Time-Unix: {time}\r\nconnection: close\r\n\r\n\
             llamacpp:requests_processing 3\nllamacpp:requests_deferred 2\n"
        ))],
        (CHAT, _) => {
            let last = json!({"choices": [{"finish_reason": "length", "delta": {}}], "timings": {"cache_n": 150, "prompt_n": 50}});
            vec![sse_head(), raw(&format!("{}data: {last}\n\n{DONE}", delta("hi")))]
        }
        _ => missing("404 Not Found"),
    })
    .await
}

/// Ollama 0.24, or an unknown server if it has no `/api/version`.
async fn ollama(id: &'static str, owner: &'static str, has_version: bool) -> FakeWorker {
    FakeWorker::for_all_paths(move |request| match request.path() {
        "/v1/models" => {
            json_page(&json!({"data": [{"id": id, "object": "model", "owned_by": owner}]}))
        }
        "/api/version" if has_version => json_page(&json!({"version": "0.24.0"})),
        CHAT => json_page(
            &json!({"choices": [{"message": {"content": "hi"}}], "usage": {"prompt_tokens": 200}}),
        ),
        _ => missing("404 Not Found"),
    })
    .await
}

/// Waits until `covey doctor` prints all these texts. Returns its output.
pub(super) async fn until_doctor(gateway: &TestGateway, texts: &[&str]) -> String {
    let doctor = async || output_of(&mut covey(&["doctor", "--admin", &gateway.admin])).1;
    until_read("doctor", doctor, |out| {
        texts.iter().all(|text| out.contains(text))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn llama_cpp_is_known_with_and_without_its_metrics() {
    let start_time = Arc::new(AtomicU64::new(0));
    let engine = llama_cpp(Arc::clone(&start_time)).await;
    let gateway = gateway(&[&engine], &[NO_MODELS]).await;
    gateway.ready().await;
    for model in ["smol.gguf", "small"] {
        worker_of(&gateway, &streamed(chat(model, 0, 200))).await;
    }
    let texts = [
        "engine: llama.cpp; models: smol.gguf",
        "context length: 4096 tokens; slots: 4",
        "last 2 requests: 2 with reported cached tokens",
        "300 reported",
        "start llama-server with --metrics",
        "unknown: its restarts",
    ];
    let out = until_doctor(&gateway, &texts).await;
    assert!(!out.contains("vLLM"), "{out}");
    let (worker, link) = (&gateway.workers()[0], gateway.router().link());
    for time in [71, 72] {
        start_time.store(time, Ordering::Relaxed);
        until("a new process", || {
            link.incarnation(worker.id()).boot_id.as_str() == time.to_string()
        })
        .await;
    }
    let requests = worker
        .last_report()
        .and_then(|it| it.requests)
        .expect("metrics");
    assert_eq!((requests.running, requests.waiting), (3, 2));
}

#[tokio::test(flavor = "multi_thread")]
async fn ollama_serves_a_model_without_its_default_tag_and_doctor_names_its_limits() {
    for (id, owner) in [("smol:latest", "library"), ("me/smol:latest", "me")] {
        let worker = ollama(id, owner, true).await;
        let gateway = gateway(&[&worker], &[NO_MODELS]).await;
        until_doctor(&gateway, &["engine: Ollama", "caches one conversation"]).await;
        let short = id.trim_end_matches(":latest");
        until("it has both names", || {
            gateway
                .router()
                .fleet_snapshot()
                .models()
                .find(Some(short))
                .is_some()
        })
        .await;
        worker_of(&gateway, &chat(id, 0, 200)).await;
        assert!(
            predicted(&gateway.chat(&chat(short, 0, 200)).await) > 0,
            "one cache"
        );
        until_doctor(
            &gateway,
            &["never reported cached tokens: Ollama reports them from"],
        )
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unknown_server_gets_cache_routing_and_doctor_lists_what_is_unknown() {
    let workers = [
        ollama("m", "acme", false).await,
        ollama("m", "acme", false).await,
    ];
    let gateway = gateway_at(&urls(&workers), &[NO_MODELS, ADMISSION_CONTROL]).await;
    for conversation in 0..8 {
        let first = worker_of(&gateway, &chat("m", conversation, 200)).await;
        assert_eq!(
            worker_of(&gateway, &chat("m", conversation, 250)).await,
            first
        );
    }
    let texts = [
        "engine: unknown",
        "unknown: its context length",
        "unknown: its slots",
        "unknown: its cache size",
        "admission control falls back to Covey's own prediction",
        "(KV usage gauge, request gauges, prefix cache counters): check that engines.capacity_tokens",
    ];
    until_doctor(&gateway, &texts).await;
}

#[tokio::test]
async fn an_isolated_key_cannot_use_an_engine_that_ignores_salts() {
    let (worker, key) = (llama_cpp(Arc::default()).await, secret());
    let keys = format!(
        "keys = [{{ name = 'a', file = {:?}, isolate = true }}]",
        key.path
    );
    let vllm = FakeWorker::serving("smol.gguf").await;
    let gateway = gateway(&[&vllm, &worker], &[NO_MODELS, &keys]).await;
    let request = gateway
        .post(CHAT)
        .bearer_auth("s".repeat(48))
        .json(&chat("smol.gguf", 0, 200));
    assert_eq!(
        error_of(response_of(request).await).await.1["code"],
        "not_isolated"
    );
}

#[tokio::test]
async fn an_isolated_key_does_not_reach_such_an_engine_after_a_cold_start() {
    let key = secret();
    let keys = format!(
        "keys = [{{ name = 'a', file = {:?}, isolate = true }}]",
        key.path
    );
    for models in [NO_MODELS, "w0.models = ['smol.gguf']"] {
        let worker = FakeWorker::for_all_paths(|_| missing("503 Loading model")).await;
        let gateway = gateway(
            &[&worker],
            &[models, &keys, "limits.cold_start_timeout = '1h'"],
        )
        .await;
        until("it is down", || gateway.workers()[0].health().is_down()).await;
        let request = gateway.post(CHAT).bearer_auth("s".repeat(48));
        let response = tokio::spawn(status_of(request.json(&chat("smol.gguf", 0, 200))));
        until("it waits", || {
            !gateway.router().cold_start_demand().is_empty()
        })
        .await;
        worker.set_script(|request| match request.path() {
            "/health" | CHAT => json_page(&json!({})),
            "/v1/models" => {
                let page =
                    json_page(&json!({"data": [{"id": "smol.gguf", "owned_by": "llamacpp"}]}));
                [vec![Step::Pause(Duration::from_millis(300))], page].concat()
            }
            _ => missing("404 Not Found"),
        });
        assert_eq!(response.await.unwrap(), 403, "{models}");
        assert!(worker.requests().iter().all(|it| it.path() != CHAT));
    }
}

#[tokio::test]
async fn a_worker_gets_its_own_key_and_no_other_one() {
    let (workers, own, common) = (
        FakeWorker::fleet(&["a", "b"]).await,
        secret_of(b'o'),
        secret_of(b'c'),
    );
    let setting = format!("w0.api_key_file = {:?}", own.path);
    for (extra, of_other) in [
        (String::new(), "client".to_owned()),
        (
            format!("\nengines.api_key_file = {:?}", common.path),
            "c".repeat(48),
        ),
    ] {
        let gateway = gateway_for(&workers, &[&(setting.clone() + &extra)]).await;
        for (worker, model, key) in [
            (&workers[0], "a", "o".repeat(48)),
            (&workers[1], "b", of_other),
        ] {
            let request = gateway
                .post(CHAT)
                .bearer_auth("client")
                .header("x-api-key", "client");
            assert_eq!(status_of(request.json(&chat(model, 0, 9))).await, 200);
            let sent = worker.requests().pop().expect("a request");
            assert_eq!(
                sent.header("authorization"),
                Some(&*format!("Bearer {key}"))
            );
            assert_eq!(sent.head.contains("client"), key == "client");
        }
    }
    assert!(
        workers[0]
            .state()
            .probes
            .iter()
            .all(|it| it.head.contains("Bearer ooo"))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_beyond_the_stated_slots_wait_in_the_gateway_and_a_rejected_one_learns_the_wait() {
    let worker = FakeWorker::start(|_| vec![Step::Await, chat_json("hi")]).await;
    let gateway = gateway(&[&worker], &["w0.slots = 1"]).await;
    let waiting = || {
        gateway
            .router()
            .fleet_snapshot()
            .models()
            .pools()
            .map(|it| it.waiting())
            .sum::<usize>()
    };
    let mut requests = tokio::task::JoinSet::new();
    for nth in 0..40 {
        requests.spawn(status_of(gateway.post(CHAT).json(&chat(MODEL, nth, 9))));
        until("it has arrived", || {
            worker.requests().len() + waiting() == nth + 1
        })
        .await;
    }
    assert_eq!(
        worker.requests().len(),
        3,
        "one runs, and two wait in the engine"
    );
    for _ in 0..7 {
        pace(std::time::Duration::from_millis(200)).await;
        let sent = worker.requests().len();
        worker.release(1);
        until("the next one is admitted", || {
            worker.requests().len() > sent
        })
        .await;
    }
    // 30 requests wait for at least 0.2 s each.
    let mut config = covey::Config::clone(&gateway.router().config());
    config.queue_timeout = std::time::Duration::from_secs(4);
    gateway
        .running
        .gateway()
        .covey()
        .reconfigure(config)
        .expect("valid");
    let mut waits = std::collections::BTreeSet::new();
    let body = chat(MODEL, 99, 9);
    for response in futures_util::future::join_all((0..30).map(|_| gateway.chat(&body))).await {
        assert_eq!(response.status(), 429);
        waits.insert(
            header(&response, "retry-after")
                .parse::<u32>()
                .expect("seconds"),
        );
    }
    assert!(waits.first() >= Some(&4) && waits.len() > 1, "{waits:?}");
}
