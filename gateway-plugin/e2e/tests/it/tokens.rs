//! Lookups by token ids, end to end: predictions are equal to the worker's reports. If they are not, the gateway
//! reports the cause.

mod unknown_parts;

use covey_router::prediction::FeedState;
use serde_json::{Value, json};

use crate::kit::*;

const ANSWER: &str =
    "It is 21 degrees and sunny in Paris; tomorrow it will rain, and the day after it will not.";

const HITS: &str = "vllm:prefix_cache_hits_total";

/// Starts an engine with a tokenizer, and with blocks of 16 tokens.
async fn engine(model: &tempfile::TempDir) -> Served {
    Served::start(&[
        &format!("--model={MODEL}"),
        &format!("--tokenizer={}", model.path().display()),
    ])
    .await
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
    let post = gateway.post(path).body(request.to_string());
    let response = response_of(post).await;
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

fn question(turn: usize) -> String {
    format!(
        "Turn {turn}. What is the weather in Paris? {}",
        "The quick brown fox jumps over the lazy dog. ".repeat(40)
    )
}

#[tokio::test]
async fn estimates_without_events_are_close_in_every_turn_of_a_conversation() {
    let model = model_dir("chatml");
    let engine = engine(&model).await;
    let path = model.path().to_str().expect("a path");
    let gateway = gateway_at(
        &[engine.url("")],
        &["--tokenizer", path, "tokens.block_tokens = 16"],
    )
    .await;
    gateway.ready().await;
    let mut messages = Vec::new();
    for turn in 0..8 {
        messages.push(json!({"role": "user", "content": question(turn)}));
        let before = engine.metric(HITS).await;
        let body =
            json!({"model": MODEL, "messages": messages, "covey_script": {"answer": ANSWER}});
        let predicted = send(&gateway, &body).await;
        let reported = (engine.metric(HITS).await - before) as u64;
        assert!(
            predicted.abs_diff(reported) <= 64 + reported / 20,
            "turn {turn}: {predicted} of {reported}"
        );
        assert!(turn == 0 || predicted > 300, "turn {turn}: {predicted}");
        messages.push(json!({"role": "assistant", "content": ANSWER}));
    }
    let report = gateway.json("/doctor").await;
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
    let engine = engine(&model).await;
    let adapter = r#"{"lora_name": "tuned", "lora_path": "tuned"}"#;
    engine.send("/v1/load_lora_adapter", adapter).await;
    let gateway = gateway_at(
        &[engine.url("")],
        &["tokens.block_tokens = 16", "adapters = ['tuned']"],
    )
    .await;
    gateway.ready().await;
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
    }
    assert_eq!(engine.metric(HITS).await, 4.0 * 192.0);
    assert_eq!(
        send(&gateway, &json!({"model": MODEL, "prompt": [ids]})).await,
        192,
        "one list in a list"
    );
    let batch = json!({"model": MODEL, "prompt": [[1, 2], [3]]}).to_string();
    let response = response_of(gateway.post("/v1/completions").body(batch)).await;
    assert_eq!(
        header(&response, "x-covey-outcome"),
        "too_short",
        "as its first prompt"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_with_another_template_is_reported_in_metrics_and_by_the_doctor() {
    let model = model_dir("headed");
    let engine = engine(&model_dir("chatml")).await;
    let path = model.path().to_str().expect("a path");
    let gateway = gateway_at(
        &[engine.url("")],
        &["--tokenizer", path, "tokens.block_tokens = 16"],
    )
    .await;
    gateway.ready().await;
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
        text.contains("worker w0: no requests yet")
            && text.contains("blocks of 16 tokens according to the tokens.block_tokens setting"),
        "{text}"
    );
    for turn in 0..4 {
        send(&gateway, &chat_body(&question(turn), false)).await;
    }
    let report = gateway.json("/doctor").await;
    let worker = &report["workers"][0];
    assert_eq!(
        (&worker["mismatch"], &worker["prompt_counts_differ"]),
        (&json!("tokenization"), &json!(4)),
        "{report}"
    );
    let metrics = gateway.page("/metrics").await;
    for sample in [
        "covey_worker_prediction_mismatch{worker=\"w0\",reason=\"tokenization\"} 1",
        "covey_worker_prediction_mismatch{worker=\"w0\",reason=\"events\"} 0",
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
    let engine = engine(&model).await;
    let path = model.path().to_str().expect("a path");
    let gateway = gateway_at(
        &[engine.url("")],
        &["--tokenizer", path, "tokens.block_tokens = 16"],
    )
    .await;
    gateway.ready().await;
    gateway.router().probes().record_subscriber(
        &gateway.workers()[0],
        FeedState::Complete,
        Some(32),
    );
    send(&gateway, &chat_body(&question(0), false)).await;
    let report = gateway.json("/doctor").await;
    assert_eq!(report["workers"][0]["mismatch"], "block_size", "{report}");
}

#[tokio::test]
async fn the_block_size_in_events_has_precedence_over_the_setting() {
    let model = model_dir("chatml");
    let engine = engine(&model).await;
    let path = model.path().to_str().expect("a path");
    let mut publisher = Publisher::start().await;
    let events = format!("w0.events = '{}'", publisher.endpoint);
    let gateway = gateway_at(
        &[engine.url("")],
        &["--tokenizer", path, "tokens.block_tokens = 16", &events],
    )
    .await;
    gateway.ready().await;

    // A publisher drops its events until it has received the subscription.
    let read = async || {
        publisher.stored(100, 3).await;
        gateway.json("/doctor").await
    };
    until_read("the block size", read, |it| {
        it["models"][0]["block_tokens"] == 4
    })
    .await;
    assert_eq!(send(&gateway, &chat_body(&question(0), false)).await, 0);
    let again = send(&gateway, &chat_body(&question(0), false)).await;
    assert!(
        again > 0 && again.abs_diff(engine.metric(HITS).await as u64) <= 64,
        "{again}"
    );
    let report = gateway.json("/doctor").await;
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
    let fake = FakeWorker::start(|_| vec![chat_json_for(0, ANSWER)]).await;
    let path = model.path().to_str().expect("a path");
    let gateway = gateway(
        &[&fake],
        &[
            "--tokenizer",
            &format!("{MODEL}={path}"),
            "tokens.block_tokens = 16",
        ],
    )
    .await;
    gateway.ready().await;
    let image = json!([{"type": "text", "text": question(0)}, {"type": "image_url", "image_url": {"url": "data:x"}}]);
    let request = json!({"model": MODEL, "messages": [{"role": "user", "content": image}]});
    send(&gateway, &request).await;
    assert!(send(&gateway, &request).await > 300, "its text is found");
    assert_eq!(
        gateway.json("/doctor").await["untokenized"],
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
