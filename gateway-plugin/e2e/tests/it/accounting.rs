//! What operators count: metrics by model and API key, and the access log.

use std::time::Duration;

use serde_json::{Value, json};

use crate::kit::*;

const REQUESTS: &str = "covey_model_requests_total";

/// Returns the prompt, cached and output tokens in the series with these labels.
async fn tokens(gateway: &TestGateway, prefix: &str, labels: &[(&str, &str)]) -> [f64; 3] {
    let mut tokens = [0.0; 3];
    for (sum, kind) in tokens.iter_mut().zip(["prompt", "cached", "output"]) {
        let name = format!("{prefix}_{kind}_tokens_total");
        *sum = metric(gateway, &name, labels).await.unwrap_or_default();
    }
    tokens
}

#[tokio::test]
async fn requests_and_tokens_are_counted_by_model_and_key_and_clients_create_no_series() {
    let engines = FakeWorker::fleet(&["a", "b"]).await;
    let key = secret();
    let keys = format!(
        "keys = [{{ name = 'team', file = '{}' }}]",
        key.path.display()
    );
    let gateway = gateway_for(&engines, &[&keys, "aliases.gpt = 'a'"]).await;
    for (model, status) in [("a", 200), ("gpt", 200), ("b", 200), ("invented", 404)] {
        let request = gateway.post(CHAT);
        let request = request
            .bearer_auth("s".repeat(48))
            .json(&chat(model, 0, 10));
        assert_eq!(status_of(request).await, status);
    }
    assert_eq!(gateway.chat(&chat("a", 0, 10)).await.status(), 401);
    until_metric(&gateway, REQUESTS, &[], 5.0).await;
    for (model, status, count) in [
        ("a", "200", 2.0),
        ("b", "200", 1.0),
        ("(unknown)", "404", 1.0),
        ("(unknown)", "401", 1.0),
    ] {
        let labels = [("model", model), ("status", status)];
        assert_eq!(
            metric(&gateway, REQUESTS, &labels).await,
            Some(count),
            "{labels:?}"
        );
    }
    assert_eq!(
        tokens(&gateway, "covey_model", &[("model", "a")]).await,
        [200.0, 128.0, 10.0]
    );
    assert_eq!(
        tokens(&gateway, "covey_gateway_tenant", &[("tenant", "team")]).await,
        [300.0, 192.0, 15.0]
    );
    for (name, value) in [
        ("covey_model_workers", 1.0),
        ("covey_model_cold_start_requests", 0.0),
        ("covey_model_waiting_requests", 0.0),
    ] {
        assert_eq!(
            metric(&gateway, name, &[("model", "b")]).await,
            Some(value),
            "{name}"
        );
    }
}

#[tokio::test]
async fn the_head_of_a_stream_is_not_its_first_token_and_missing_usage_is_estimated() {
    let engines = FakeWorker::fleet(&["a"]).await;
    let pause = || Step::Pause(Duration::from_millis(200));
    let token = || raw(&delta("x"));
    engines[0].state().response = Some(vec![
        sse_head(),
        raw(": ping\n\n"),
        pause(),
        token(),
        token(),
        Step::Await,
        token(),
        raw(DONE),
    ]);
    let gateway = gateway_for(&engines, &[]).await;
    let mut response = gateway.chat(&streamed(chat("a", 0, 100))).await;
    let mut text = Vec::new();
    while !text.ends_with(delta("x").repeat(2).as_bytes()) {
        text.extend(response.chunk().await.expect("no error").expect("a part"));
    }
    pace(Duration::from_millis(100)).await;
    engines[0].release(1);
    response.text().await.expect("the rest");
    until_metric(&gateway, REQUESTS, &[("status", "200")], 1.0).await;
    for (name, least) in [("ttft", 0.2), ("tpot", 0.05)] {
        let sum = metric(
            &gateway,
            &format!("covey_model_{name}_seconds_sum"),
            &[("model", "a")],
        )
        .await;
        assert!(sum >= Some(least), "{name}: {sum:?}");
    }
    let [prompt, _, output] = tokens(&gateway, "covey_model", &[("source", "estimated")]).await;
    assert!(
        (90.0..120.0).contains(&prompt) && output == 3.0,
        "{prompt} {output}"
    );
    assert_eq!(
        tokens(&gateway, "covey_model", &[("source", "reported")]).await,
        [0.0; 3]
    );
}

#[tokio::test]
async fn embeddings_have_prompt_tokens() {
    let engines = FakeWorker::fleet(&["a"]).await;
    let body = format!(
        r#"{{"data":[{}1],"usage":{{"prompt_tokens":8}}}}"#,
        "0.5,".repeat(9_999)
    );
    engines[0].state().response = Some(vec![reply("200 OK", "application/json", &body)]);
    let gateway = gateway_for(&engines, &[]).await;
    let request = gateway.post("/v1/embeddings");
    let response = request
        .json(&json!({"model": "a", "input": "x"}))
        .send()
        .await;
    response.expect("answered").text().await.expect("a body");
    until_metric(&gateway, REQUESTS, &[("model", "a")], 1.0).await;
    assert_eq!(
        tokens(&gateway, "covey_model", &[("model", "a")]).await,
        [8.0, 0.0, 0.0]
    );
}

#[tokio::test]
async fn a_request_with_a_prefill_worker_counts_once_with_the_cached_tokens_of_that_worker() {
    let engines = FakeWorker::fleet(&["a", "a"]).await;
    let usage = json!({"prompt_tokens": 2_000, "completion_tokens": 1, "prompt_tokens_details": {"cached_tokens": 16}});
    let body =
        json!({"choices": [], "usage": usage, "kv_transfer_params": {"do_remote_prefill": true}});
    engines[0].state().response =
        Some(vec![reply("200 OK", "application/json", &body.to_string())]);
    let gateway = gateway_for(&engines, &["w0.role = 'prefill'", "w1.role = 'decode'"]).await;
    worker_of(&gateway, &chat("a", 0, 2_000)).await;
    until_metric(&gateway, REQUESTS, &[], 1.0).await;
    assert_eq!(
        tokens(&gateway, "covey_model", &[]).await,
        [2_000.0, 16.0, 5.0]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn each_request_has_exactly_one_line_in_the_access_log_however_it_ends() {
    let engines = FakeWorker::fleet(&["a", "a", "slow", "broken"]).await;
    engines[0].state().response = Some(vec![reply("503 Unavailable", "text/plain", "")]);
    engines[1].state().response = Some(chat_stream(&["secret", "text"]));
    engines[2].state().response = Some(vec![sse_head(), raw(&delta("x")), Step::Await]);
    engines[3].state().response = Some(vec![
        sse_head(),
        raw(&delta("x")),
        raw("data: {\"error\":{}}\n\n"),
    ]);
    let log = [
        "log.access = true",
        "log.format = 'json'",
        "log.filter = 'error'",
    ];
    let process = Process::at(
        &urls(&engines),
        &[&log[..], &[NO_MODELS, "policy = 'round-robin'"]].concat(),
    )
    .await;
    let http = client();
    let send = async |id: &str, path: &str, model: &str| {
        let body = json!({"model": model, "stream": true, "messages": [{"role": "user", "content": "secret"}]});
        let request = http.post(process.url(path));
        request
            .header("x-request-id", id)
            .json(&body)
            .send()
            .await
            .expect("answered")
    };
    let path = "/v1/chat/completions";
    for (id, path, model) in [
        // Round robin starts at a random worker. After any response of w1, it is the turn of w0.
        ("first", path, "a"),
        ("retried", path, "a"),
        ("failed", path, "broken"),
        ("no-model", path, "secret"),
        ("no-path", "/secret", "a"),
    ] {
        let _ = send(id, path, model).await.text().await;
    }
    let mut aborted = send("aborted", path, "slow").await;
    aborted.chunk().await.expect("a token");
    drop(aborted);
    until("the worker is told", || engines[2].hangups() == 1).await;
    let log = process.stop().await;
    assert!(!log.contains("secret"), "{log}");
    let lines = log
        .lines()
        .filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let mut lines: Vec<_> = lines
        .filter(|line| line["target"] == "covey::access" && line["fields"]["id"] != "first")
        .map(|line| {
            [
                "id",
                "model",
                "worker",
                "attempts",
                "status",
                "output_tokens",
            ]
            .map(|field| line["fields"][field].clone())
        })
        .collect();
    lines.sort_by_key(|line| line[0].to_string());
    let expected = json!([
        ["aborted", "slow", "w2", 1, 499, 1],
        ["failed", "broken", "w3", 1, 502, 1],
        ["no-model", null, null, null, 404, null],
        ["no-path", null, null, null, 404, null],
        ["retried", "a", "w1", 2, 200, 2],
    ]);
    assert_eq!(json!(lines), expected, "{log}");
}
