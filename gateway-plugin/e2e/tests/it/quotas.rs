//! Token quotas and key revocation, against clients that shape their requests to avoid them.

use std::ops::RangeInclusive;
use std::time::Instant;

use futures_util::future::join_all;
use reqwest::{RequestBuilder, Response};
use serde_json::{Value, json};

use crate::key_limits::{Keys, keys, secret_text};
use crate::kit::*;

const QUOTA: &str = "tokens_per_minute = 20000";

/// A gateway process with one worker and one API key.
struct Tenant {
    gateway: Process,
    worker: FakeWorker,
    keys: Keys,
}

impl Tenant {
    /// Starts a gateway whose worker answers every request with these steps.
    async fn start(key_settings: &str, extra: &[&str], steps: Vec<Step>) -> Self {
        let keys = keys(&[key_settings]);
        let worker = FakeWorker::start(move |_| steps.clone()).await;
        let gateway = Process::start(&worker, &[&[keys.setting.as_str()], extra].concat()).await;

        Self {
            gateway,
            worker,
            keys,
        }
    }

    fn post(&self, path: &str) -> RequestBuilder {
        self.gateway.post(path).bearer_auth(secret_text(0))
    }

    async fn chat(&self, is_stream: bool) -> Response {
        response_of(self.post(CHAT).json(&chat_body("Hello", is_stream))).await
    }

    /// Gives the key a new secret, and reloads it.
    async fn revoke(&self) {
        std::fs::write(self.keys.dir.path().join("0"), secret_text(9)).unwrap();
        assert_eq!(status_of(self.gateway.admin_post("/reload")).await, 200);
    }

    /// Replaces a text in the gateway's configuration file, and reloads the file.
    async fn reconfigure(&self, old: &str, new: &str) {
        let path = self.gateway.child.path("covey.toml");
        let settings = std::fs::read_to_string(&path).unwrap();
        assert!(settings.contains(old), "{settings}");

        std::fs::write(path, settings.replace(old, new)).unwrap();
        assert_eq!(status_of(self.gateway.admin_post("/reload")).await, 200);
    }
}

/// Returns English text with this many tokens.
fn words(tokens: usize) -> String {
    " the".repeat(tokens)
}

fn json_reply(body: &Value) -> Vec<Step> {
    vec![reply("200 OK", "application/json", &body.to_string())]
}

/// Checks what one request costs. The quota is one token per second, so the time in the error shows the debt in tokens.
async fn assert_charge(
    path: &str,
    body: Value,
    response: Vec<Step>,
    expected: RangeInclusive<u64>,
) {
    let tenant = Tenant::start("tokens_per_minute = 60", &[], response).await;
    let started = Instant::now();

    let request = tenant.post(path).header("accept-encoding", "gzip");
    assert_eq!(status_of(request.json(&body)).await, 200);

    let refused = tenant.chat(false).await;
    assert_eq!(refused.status(), 429, "{path}");

    let retry_after: u64 = header(&refused, "retry-after").parse().unwrap();
    let (_, error) = error_of(refused).await;
    let debt = error["message"].as_str().unwrap().rsplit(' ').nth(1);
    let debt: u64 = debt.unwrap().parse().unwrap();
    assert_eq!(retry_after, debt.min(120));

    let refilled_max = started.elapsed().as_secs() + 1;
    assert!(
        debt + refilled_max >= *expected.start() && debt <= *expected.end(),
        "{path} cost {debt} tokens instead of {expected:?}"
    );
    assert_eq!(
        tenant.worker.requests()[0].header("accept-encoding"),
        Some("identity")
    );
}

#[tokio::test]
async fn a_stream_without_usage_is_charged_by_its_text() {
    for path in [CHAT, "/invocations"] {
        for tokens_per_event in [4, 2_000] {
            let text = words(tokens_per_event);
            let response = chat_stream(&vec![text.as_str(); 2_000 / tokens_per_event]);
            let mut body = chat_body("Hello", true);
            body["stop"] = json!("x".repeat(20_000));

            assert_charge(path, body, response, 1_900..=2_150).await;
        }
    }
}

#[tokio::test]
async fn reported_usage_corrects_the_streamed_charge_in_both_directions() {
    for reported in [1_000, 3_000] {
        let usage = json!({"choices": [], "usage": {"prompt_tokens": 10, "completion_tokens": reported - 10}});
        let response = vec![
            sse_head_chunked(),
            chunk(&delta(&words(2_000))),
            chunk(&format!("data: {usage}\n\n{DONE}")),
            chunk(""),
        ];

        assert_charge(
            CHAT,
            chat_body("Hello", true),
            response,
            reported..=reported,
        )
        .await;
    }
}

#[tokio::test]
async fn usage_before_the_results_is_charged() {
    let results = vec![json!({"document": {"text": "a"}, "relevance_score": 0.5}); 500];
    let response = json_reply(&json!({"usage": {"total_tokens": 3_000}, "results": results}));
    let body = json!({"model": MODEL, "query": "a", "documents": ["a"]});

    assert_charge("/v1/rerank", body, response, 3_000..=3_000).await;
}

#[tokio::test]
async fn open_streams_use_up_the_quota_and_are_never_cut() {
    let event = delta(&words(4_000));
    let steps = vec![sse_head(), raw(&event), Step::Await, raw(&event), raw(DONE)];
    let tenant = Tenant::start(QUOTA, &[], steps).await;
    let started = Instant::now();

    let mut streams = Vec::new();
    for _ in 0..40 {
        let response = tenant.chat(true).await;
        if response.status() == 429 {
            break;
        }
        streams.push(response);
    }

    // The bucket refills by one stream's tokens every 12 seconds.
    let refilled_streams = started.elapsed().as_secs() as usize / 12 + 1;
    assert!(
        (5..=5 + refilled_streams).contains(&streams.len()),
        "{} streams",
        streams.len()
    );

    tenant.worker.release(streams.len());
    for stream in streams {
        assert!(stream.text().await.unwrap().ends_with(DONE));
    }
}

#[tokio::test]
async fn raising_the_limit_clears_a_debt() {
    let tenant = Tenant::start(QUOTA, &[], vec![chat_json_for(1_020_000, "Hi")]).await;
    tenant.chat(false).await.bytes().await.unwrap();
    assert_eq!(tenant.chat(false).await.status(), 429);

    tenant
        .reconfigure(QUOTA, "tokens_per_minute = 20000000")
        .await;

    assert_eq!(tenant.chat(false).await.status(), 200);
}

#[tokio::test]
async fn audio_is_not_charged_as_if_it_were_text() {
    let tenant = Tenant::start(QUOTA, &[], json_reply(&json!({"text": "Hello"}))).await;
    let audio = "a".repeat(96_000);
    let form =
        format!("--b\r\nContent-Disposition: form-data; name=\"file\"\r\n\r\n{audio}\r\n--b--\r\n");

    let uploads =
        (0..10).map(|_| status_of(tenant.post("/v1/audio/transcriptions").body(form.clone())));

    assert_eq!(join_all(uploads).await, [200; 10]);
}

#[tokio::test(flavor = "multi_thread")]
async fn introducing_keys_refuses_only_the_queued_requests_without_a_valid_one() {
    let worker = FakeWorker::start(|_| vec![Step::Await, chat_json("Hi")]).await;
    let gateway = gateway(&[&worker], &["w0.slots = 1"]).await;
    let send = |key: &str| {
        let request = gateway.post(CHAT).bearer_auth(key);
        tokio::spawn(status_of(request.json(&chat_body("x", false))))
    };

    let _running = ["a", "b", "c"].map(send);
    until("the engine is full", || worker.requests().len() == 3).await;
    let valid = send(&secret_text(0));
    let invalid = send("wrong");
    until_metric(&gateway, "covey_gateway_waiting_requests", &[], 2.0).await;

    let keys = keys(&[""]);
    let path = gateway.dir.path().join("covey.toml");
    let settings = std::fs::read_to_string(&path).unwrap();
    std::fs::write(&path, format!("{}\n{settings}", keys.setting)).unwrap();
    let reloaded = response_of(gateway.admin_post("/reload")).await;
    assert_eq!(reloaded.status(), 200);
    assert_eq!(invalid.await.unwrap(), 401);

    worker.release(4);
    assert_eq!(valid.await.unwrap(), 200);
}

#[tokio::test]
async fn queued_requests_are_refused_when_their_key_loses_access() {
    const WAITING: &str = "covey_model_waiting_requests";

    for loses_key in [true, false] {
        let steps = vec![Step::Await, chat_json("Hi")];
        let tenant = Tenant::start("weight = 2", &["w0.slots = 1", EARLY_HEAD], steps).await;

        // The engine gets three requests, and the others wait in the gateway.
        let mut requests = Vec::new();
        for number in 1..=10 {
            let request = tenant.post(CHAT).json(&chat(MODEL, number, 9));
            requests.push(tokio::spawn(status_of(request)));
            until("the engine has its requests", || {
                tenant.worker.requests().len() >= number.min(3)
            })
            .await;
        }
        let stream = tenant.chat(true).await;

        // A reload that leaves the access as it is must not disturb the queue.
        tenant.reconfigure("weight = 2", "weight = 3").await;
        until_metric(&tenant.gateway, WAITING, &[], 8.0).await;

        let (status, code) = if loses_key {
            tenant.revoke().await;
            (401, "invalid_api_key")
        } else {
            tenant
                .reconfigure("weight = 3", "models = ['another']")
                .await;
            (404, "model_not_found")
        };
        until_metric(&tenant.gateway, WAITING, &[], 0.0).await;
        tenant.worker.release(3);

        assert!(stream.text().await.unwrap().contains(code));
        for (position, request) in requests.into_iter().enumerate() {
            let expected = if position < 3 { 200 } else { status };
            assert_eq!(request.await.unwrap(), expected);
        }
    }
}
