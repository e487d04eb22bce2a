//! Lookups by token ids, end to end: predictions are equal to the worker's reports. If they are not, the gateway reports the cause.

mod unknown_parts;

use std::collections::HashSet;
use std::path::Path;
use std::sync::{Arc, Mutex};

use covey::fleet::FeedState;
use covey::request::{Api, Tokenizer, TokenizerOptions};

use serde_json::{Value, json};

use crate::fake::{FakeWorker, Recorded, Step, chat_json_for, reply, until};
use crate::feeds::Engine as Publisher;
use crate::gateway::{MODEL, TestGateway, chat_body, gateway, header};
use crate::process::covey;

const ANSWER: &str =
    "It is 21 degrees and sunny in Paris; tomorrow it will rain, and the day after it will not.";

/// Creates the directory of a model from the fixture `tests/tokens/cases.json`.
pub(crate) fn model_dir(name: &str) -> tempfile::TempDir {
    let path =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../../gateway-plugin/tests/tokens/cases.json");
    let cases: Value =
        serde_json::from_slice(&std::fs::read(path).expect("a fixture")).expect("JSON");
    let model = cases["models"]
        .as_array()
        .expect("models")
        .iter()
        .find(|model| model["name"] == name);
    let model = model.expect("a model of that name");
    let dir = tempfile::tempdir().expect("a directory");
    let tokenizer = &cases["tokenizers"][model["tokenizer"].as_str().expect("a name")];
    std::fs::write(dir.path().join("tokenizer.json"), tokenizer.to_string()).expect("written");
    std::fs::write(
        dir.path().join("tokenizer_config.json"),
        model["config"].to_string(),
    )
    .expect("written");
    dir
}

/// An engine with a tokenizer and a cache without evictions.
struct Engine {
    tokenizer: Tokenizer,
    block: usize,
    /// Number of additional prompt tokens in its reports, as with another template.
    extra_tokens: u64,
    /// Cached blocks. Each is identified by all tokens up to its end.
    cached: Mutex<HashSet<Vec<u32>>>,
    reports: Mutex<Vec<u64>>,
}

impl Engine {
    fn new(dir: &Path, block: usize, extra_tokens: u64) -> Arc<Self> {
        let tokenizer = Tokenizer::load(dir, TokenizerOptions::default()).expect("loads");
        Arc::new(Self {
            tokenizer,
            block,
            extra_tokens,
            cached: Mutex::default(),
            reports: Mutex::default(),
        })
    }

    fn ids(&self, request: &Value) -> Vec<u32> {
        let body = request.to_string();
        let api = if request.get("messages").is_some() {
            Api::Chat
        } else {
            Api::Completions
        };
        self.tokenizer
            .token_ids(covey::EngineKind::Vllm, api, body.as_bytes())
            .unwrap_or_default()
    }

    fn answer(&self, request: &Recorded) -> Vec<Step> {
        let request: Value = serde_json::from_slice(&request.body).expect("JSON");
        let ids = self.ids(&request);
        let sampled = self.ids(&json!({"prompt": ANSWER, "add_special_tokens": false}));
        let mut blocks = self.cached.lock().expect("not poisoned");
        let scope = [
            request["cache_salt"].to_string(),
            request["model"].to_string(),
        ]
        .concat();
        let name = |count: usize, ids: &[u32]| {
            let scope = scope.bytes().map(u32::from);
            scope
                .chain(ids[..count * self.block].iter().copied())
                .collect::<Vec<u32>>()
        };
        let most = ids.len().saturating_sub(1) / self.block;
        let cached = (1..=most)
            .take_while(|count| blocks.contains(&name(*count, &ids)))
            .count();
        let whole = [ids.as_slice(), &sampled].concat();
        blocks.extend((1..=whole.len() / self.block).map(|count| name(count, &whole)));
        let cached = (cached * self.block) as u64;
        self.reports.lock().expect("not poisoned").push(cached);
        let usage = json!({"prompt_tokens": ids.len() as u64 + self.extra_tokens, "prompt_tokens_details": {"cached_tokens": cached}});
        let choice = if request.get("messages").is_some() {
            json!({"index": 0, "message": {"role": "assistant", "content": ANSWER}, "finish_reason": "stop"})
        } else {
            json!({"index": 0, "text": ANSWER, "finish_reason": "stop"})
        };
        vec![reply(
            "200 OK",
            "application/json",
            &json!({"choices": [choice], "usage": usage}).to_string(),
        )]
    }

    fn last_report(&self) -> u64 {
        self.reports
            .lock()
            .expect("not poisoned")
            .last()
            .copied()
            .unwrap_or_default()
    }
}

async fn engine(
    model: &tempfile::TempDir,
    block: usize,
    extra_tokens: u64,
) -> (Arc<Engine>, FakeWorker) {
    let engine = Engine::new(model.path(), block, extra_tokens);
    let serving = Arc::clone(&engine);
    (
        engine,
        FakeWorker::start(move |request| serving.answer(request)).await,
    )
}

fn predicted(response: &reqwest::Response) -> u64 {
    header(response, "x-covey-predicted-tokens")
        .parse()
        .expect("a number")
}

/// Sends a request and waits until lookups find its placement. Returns the predicted tokens.
async fn send(gateway: &TestGateway, request: &Value) -> u64 {
    let path = if request.get("messages").is_some() {
        "/v1/chat/completions"
    } else {
        "/v1/completions"
    };
    send_to(gateway, path, request).await
}

async fn send_to(gateway: &TestGateway, path: &str, request: &Value) -> u64 {
    let before = gateway.placements();
    let post = gateway
        .client
        .post(gateway.url(path))
        .body(request.to_string());
    let response = post.send().await.expect("the gateway answers");
    assert_eq!(response.status(), 200);
    let predicted = predicted(&response);
    response.bytes().await.expect("a body");
    until("the placement is submitted", || {
        gateway.placements() > before
    })
    .await;
    gateway.until_placed().await;
    predicted
}

async fn ready(gateway: &TestGateway) {
    gateway.ready().await;
    until("the worker is recorded", || {
        gateway.running.gateway().mesh().status().workers == 1
    })
    .await;
}

fn question(turn: usize) -> String {
    format!(
        "Turn {turn}. What is the weather in Paris? {}",
        "The quick brown fox jumps over the lazy dog. ".repeat(40)
    )
}

#[tokio::test]
async fn estimates_without_events_are_close_in_every_turn_of_a_conversation() {
    let model = model_dir("chatml");
    let (engine, worker) = engine(&model, 16, 0).await;
    let path = model.path().to_str().expect("a path");
    let gateway = gateway(
        &[&worker],
        &["--tokenizer", path, "tokens.block_tokens = 16"],
    )
    .await;
    ready(&gateway).await;
    let mut messages = Vec::new();
    for turn in 0..8 {
        messages.push(json!({"role": "user", "content": question(turn)}));
        let predicted = send(&gateway, &json!({"model": MODEL, "messages": messages})).await;
        let reported = engine.last_report();
        assert!(
            predicted.abs_diff(reported) <= 64 + reported / 20,
            "turn {turn}: {predicted} of {reported}"
        );
        assert!(turn == 0 || predicted > 300, "turn {turn}: {predicted}");
        messages.push(json!({"role": "assistant", "content": ANSWER}));
    }
    let report = doctor(&gateway).await;
    let worker = &report["workers"][0];
    assert_eq!(
        (&worker["close"], &worker["mismatch"]),
        (&json!(8), &Value::Null),
        "{report}"
    );
    assert_eq!(
        gateway.running.gateway().counters().measured_requests.get(),
        8
    );
}

#[tokio::test]
async fn prompts_of_ids_need_no_tokenizer_and_are_separated_by_salt_and_adapter() {
    let model = model_dir("chatml");
    let (engine, worker) = engine(&model, 16, 0).await;
    let gateway = gateway(
        &[&worker],
        &["tokens.block_tokens = 16", "adapters = ['tuned']"],
    )
    .await;
    ready(&gateway).await;
    let ids: Vec<u32> = (0..200).collect();
    let request = |model: &str, salt: Option<&str>| {
        let mut request = json!({"model": model, "prompt": ids});
        if let Some(salt) = salt {
            request["cache_salt"] = json!(salt);
        }
        request
    };
    for (model, salt) in [
        (MODEL, None),
        (MODEL, Some("a")),
        ("tuned", None),
        ("tuned", Some("a")),
    ] {
        assert_eq!(
            send(&gateway, &request(model, salt)).await,
            0,
            "{model} {salt:?}"
        );
        assert_eq!(
            send(&gateway, &request(model, salt)).await,
            192,
            "{model} {salt:?}"
        );
        assert_eq!(engine.last_report(), 192);
    }
    assert_eq!(
        send(&gateway, &json!({"model": MODEL, "prompt": [ids]})).await,
        192,
        "one list in a list"
    );
    let batch = json!({"model": MODEL, "prompt": [[1, 2], [3]]}).to_string();
    let response = gateway
        .client
        .post(gateway.url("/v1/completions"))
        .body(batch)
        .send()
        .await
        .expect("answered");
    assert_eq!(
        header(&response, "x-covey-outcome"),
        "too_short",
        "as its first prompt"
    );
}

async fn doctor(gateway: &TestGateway) -> Value {
    let response = gateway
        .client
        .get(gateway.admin_url("/doctor"))
        .send()
        .await
        .expect("answered");
    response.json().await.expect("JSON")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_with_another_template_is_reported_in_metrics_and_by_the_doctor() {
    let model = model_dir("headed");
    let (_engine, worker) = engine(&model, 16, 3).await;
    let path = model.path().to_str().expect("a path");
    let gateway = gateway(
        &[&worker],
        &["--tokenizer", path, "tokens.block_tokens = 16"],
    )
    .await;
    ready(&gateway).await;
    let address = gateway.running.admin_listen().to_string();
    let run = |flags: &[&str]| {
        covey(&["doctor", "--admin", &address])
            .args(flags)
            .output()
            .expect("it runs")
    };
    let fine = run(&[]);
    let text = String::from_utf8_lossy(&fine.stdout).into_owned();
    assert_eq!(fine.status.code(), Some(0), "{text}");
    assert!(
        text.contains("worker w0: nothing to judge")
            && text.contains("blocks of 16 tokens by the setting tokens.block_tokens"),
        "{text}"
    );
    for turn in 0..4 {
        send(&gateway, &chat_body(&question(turn), false)).await;
    }
    let report = doctor(&gateway).await;
    let worker = &report["workers"][0];
    assert_eq!(
        (&worker["mismatch"], &worker["prompt_counts_differ"]),
        (&json!("tokenization"), &json!(4)),
        "{report}"
    );
    let metrics = gateway
        .client
        .get(gateway.admin_url("/metrics"))
        .send()
        .await
        .expect("answered");
    let metrics = metrics.text().await.expect("text");
    for sample in [
        "covey_worker_prediction_mismatch{worker=\"w0\",why=\"tokenization\"} 1",
        "covey_worker_prediction_mismatch{worker=\"w0\",why=\"events\"} 0",
    ] {
        assert!(
            metrics.lines().any(|line| line.starts_with(sample)),
            "{sample} is not in {metrics}"
        );
    }
    let named = run(&[]);
    let text = String::from_utf8_lossy(&named.stdout).into_owned();
    assert_eq!(named.status.code(), Some(1), "{text}");
    assert!(
        text.contains("worker w0: tokenization") && text.contains("to do: give --tokenizer"),
        "{text}"
    );
    let written: Value = serde_json::from_slice(&run(&["--json"]).stdout).expect("JSON");
    assert_eq!(written["workers"][0]["mismatch"], "tokenization");
    let missing = covey(&["doctor", "127.0.0.1:1"]).output().expect("it runs");
    assert_eq!(missing.status.code(), Some(2));
}

#[tokio::test]
async fn a_wrong_block_size_is_named_as_the_cause() {
    let model = model_dir("chatml");
    let (_engine, worker) = engine(&model, 32, 0).await;
    let path = model.path().to_str().expect("a path");
    let gateway = gateway(
        &[&worker],
        &["--tokenizer", path, "tokens.block_tokens = 16"],
    )
    .await;
    ready(&gateway).await;
    gateway.router().probes().record_subscriber(
        &gateway.workers()[0],
        FeedState::Complete,
        Some(32),
    );
    send(&gateway, &chat_body(&question(0), false)).await;
    let report = doctor(&gateway).await;
    assert_eq!(report["workers"][0]["mismatch"], "block_size", "{report}");
}

#[tokio::test]
async fn the_block_size_in_events_has_precedence_over_the_setting() {
    let model = model_dir("chatml");
    let (engine, worker) = engine(&model, 4, 0).await;
    let path = model.path().to_str().expect("a path");
    let mut publisher = Publisher::start().await;
    let events = format!("w0.events = '{}'", publisher.endpoint);
    let gateway = gateway(
        &[&worker],
        &["--tokenizer", path, "tokens.block_tokens = 16", &events],
    )
    .await;
    ready(&gateway).await;
    let start = std::time::Instant::now();
    // A publisher drops its events until it has received the subscription.
    while doctor(&gateway).await["models"][0]["block_tokens"] != 4 {
        assert!(start.elapsed().as_secs() < 30, "the events have no effect");
        publisher.stored(100, 3).await;
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
    assert_eq!(send(&gateway, &chat_body(&question(0), false)).await, 0);
    let again = send(&gateway, &chat_body(&question(0), false)).await;
    assert!(
        again > 0 && again.abs_diff(engine.last_report()) <= 64,
        "{again}"
    );
    let report = doctor(&gateway).await;
    assert_eq!(
        (
            &report["models"][0]["flag"],
            &report["workers"][0]["mismatch"]
        ),
        (&json!(16), &Value::Null),
        "{report}"
    );
}

#[tokio::test]
async fn prompts_without_ids_are_looked_up_by_text_and_counted() {
    let model = model_dir("chatml");
    let (_engine, worker) = engine(&model, 16, 0).await;
    let path = model.path().to_str().expect("a path");
    let gateway = gateway(
        &[&worker],
        &[
            "--tokenizer",
            &format!("{MODEL}={path}"),
            "tokens.block_tokens = 16",
        ],
    )
    .await;
    ready(&gateway).await;
    let image = json!([{"type": "text", "text": question(0)}, {"type": "image_url", "image_url": {"url": "data:x"}}]);
    let request = json!({"model": MODEL, "messages": [{"role": "user", "content": image}]});
    send(&gateway, &request).await;
    assert!(send(&gateway, &request).await > 300, "its text is found");
    assert_eq!(
        doctor(&gateway).await["untokenized"],
        json!({"multimodal": 2})
    );
}

#[test]
fn an_unusable_tokenizer_is_reported_with_its_path() {
    let base = [
        "gateway",
        "--model",
        "m",
        "--worker",
        "http://127.0.0.1:1",
        "--tokenizer",
    ];
    for (flags, part) in [
        (
            vec!["/nonexistent"],
            "tokens.tokenizers (--tokenizer): cannot read /nonexistent",
        ),
        (
            vec!["m=/nonexistent/t.json"],
            "cannot read /nonexistent/t.json",
        ),
    ] {
        let output = covey(&[&base[..], &flags].concat())
            .output()
            .expect("it runs");
        let log = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(2), "{log}");
        assert!(log.contains(part), "{part} is not in {log}");
    }
}
