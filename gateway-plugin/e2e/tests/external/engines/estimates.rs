//! A request that looks far larger than it is, because vLLM ignores one of its fields, delays no other tenant (I17).

use std::time::{Duration, Instant};

use reqwest::RequestBuilder;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::engine::Engine;
use super::fleet::{Endpoints, Fleet, Setup};
use super::installation::{Installation, Options};
use super::model::Model;
use super::report::Report;
use crate::kit::*;

const RUNNING: &str = "vllm:num_requests_running";
/// This gauge exists only while a gateway enforces the KV budget.
const WORKING_SET: &str = "covey_model_working_set_ratio";
const ADDED_LATENCY_MAX: Duration = Duration::from_secs(1);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) async fn check(report: &mut Report, installation: &Installation) {
    let model = Model::text(MODEL, 1);
    // 1 MB of text seems to overfill this cache of 131,072 tokens. A small cache would not be worth protecting,
    // because this model refills it so quickly.
    let options = Options {
        cache_blocks: 4_096,
        ..Options::new(&model)
    };
    let engines = Engine::start_all(installation, &[options]).await;
    let engine = &engines[0];

    let attacker = secret_of(b'a');
    let victim = secret_of(b'v');
    let keys = format!(
        "keys = [{{ name = 'attacker', file = {:?} }}, {{ name = 'victim', file = {:?} }}]",
        attacker.path, victim.path
    );
    let setup = Setup {
        gateways: 2,
        tokenizer: None,
        endpoints: Endpoints::None,
        extra: &[&keys, "w0.slots = 16", "admission_control.'*' = true"],
    };
    let fleet = Fleet::start(&engines, setup).await;

    let documents = json!([{"title": "padding", "text": "the ".repeat(250_000)}]);
    for (field, value) in [("best_of", json!(1_024)), ("documents", documents)] {
        for gateway in &fleet.gateways {
            converse_until_protected(gateway, &victim).await;
        }

        let mut body = chat_body("Hello", true);
        body["max_tokens"] = json!(8_000);
        body["ignore_eos"] = json!(true);
        body[field] = value;
        let response = response_of(post(&fleet.urls()[0], &attacker, &body)).await;
        assert_eq!(response.status(), 200, "{field}");
        let stream = tokio::spawn(response.bytes());
        // Let the second gateway hear of the stream.
        let_run(Duration::from_secs(1)).await;

        let mut failures = Vec::new();
        for url in fleet.urls() {
            let prompt = format!("{field} {url} {}", "the ".repeat(200));
            let proxied = latency(&url, &victim, &format!("proxied {prompt}")).await;
            let direct = latency(&engine.url(), &victim, &format!("direct {prompt}")).await;

            let result = format!("{field}: {direct:.2?} directly, {proxied:.2?} through {url}");
            report.progress(&result);
            if proxied >= RESPONSE_TIMEOUT.min(direct + ADDED_LATENCY_MAX) {
                failures.push(result);
            } else if stream.is_finished() {
                failures.push("the long stream ended too early".to_owned());
            }
        }
        let what = format!("requests that start at once next to a stream with `{field}`");
        report.add(&what, 1.0, fleet.gateways.len(), &failures);

        stream.abort();
        let is_idle = |running: &f64| *running == 0.0;
        until_read(RUNNING, async || engine.metric(RUNNING).await, is_idle).await;
    }
}

/// Continues a conversation until the gateway enforces the KV budget, which it does only if conversations return.
async fn converse_until_protected(gateway: &Process, key: &Secret) {
    let url = gateway.url("");
    let opening = format!("{url} {}", "the ".repeat(500));
    let mut messages = vec![json!({"role": "user", "content": opening})];

    for _ in 0..100 {
        if metric(gateway, WORKING_SET, &[]).await.is_some() {
            return;
        }

        let body = json!({"model": MODEL, "messages": messages, "stream": true, "max_tokens": 1});
        assert_eq!(status_of(post(&url, key, &body)).await, 200);
        messages.push(json!({"role": "assistant", "content": "Yes"}));
        messages.push(json!({"role": "user", "content": "And?"}));
        pace(Duration::from_millis(50)).await;
    }
    panic!("the gateway does not enforce the KV budget, so this test would prove nothing");
}

/// Returns the time until a response of one token is complete, or until [`RESPONSE_TIMEOUT`] has passed.
async fn latency(url: &str, key: &Secret, prompt: &str) -> Duration {
    let mut body = chat_body(prompt, false);
    body["max_tokens"] = json!(1);
    let request = post(url, key, &body);

    let started = Instant::now();
    if let Ok((status, text)) = timeout(RESPONSE_TIMEOUT, text_of(request)).await {
        assert_eq!(status, 200, "{text}");
    }
    started.elapsed()
}

fn post(url: &str, key: &Secret, body: &Value) -> RequestBuilder {
    let key = std::fs::read_to_string(&key.path).unwrap();
    let request = client().post(format!("{url}{CHAT}"));
    request.bearer_auth(key).json(body)
}
