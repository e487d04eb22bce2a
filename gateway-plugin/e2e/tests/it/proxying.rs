//! Forwarding of requests and responses, and the headers that the gateway adds.

use covey_gateway::http::Fault;
use serde_json::{Value, json};

use crate::kit::*;

#[tokio::test]
async fn body_and_headers_reach_the_worker_unchanged() {
    let worker = FakeWorker::start(|_| vec![chat_json("hello")]).await;
    let gateway = gateway(&[&worker], &[]).await;
    let body = format!(
        "{{ \"messages\":[{{\"content\":\"h\\u00e9 \u{1F600}\",\"role\":\"user\"}}],\n\t\"model\" : \"{MODEL}\",\"zz\":1.50}}"
    );
    let response = gateway
        .post(CHAT)
        .header("authorization", "Bearer key-1")
        .header("x-request-id", "r-17")
        .header("connection", "keep-alive, x-hop")
        .header("x-hop", "mine")
        .header("content-type", "application/json; charset=utf-8")
        .body(body.clone())
        .send()
        .await
        .expect("answered");
    assert_eq!(response.status(), 200);
    assert_eq!(header(&response, "x-engine"), "fake");
    assert_eq!(header(&response, "x-covey-worker"), "w0");
    assert!(!header(&response, "x-covey-outcome").is_empty());
    let answer: Value = response.json().await.expect("JSON");
    assert_eq!(answer["choices"][0]["message"]["content"], "hello");
    let seen = &worker.requests()[0];
    assert_eq!(seen.body, body.as_bytes());
    assert!(
        seen.head
            .starts_with("POST /v1/chat/completions HTTP/1.1\r\n"),
        "{}",
        seen.head
    );
    assert_eq!(seen.header("authorization"), Some("Bearer key-1"));
    assert_eq!(seen.header("x-request-id"), Some("r-17"));
    assert_eq!(
        seen.header("content-type"),
        Some("application/json; charset=utf-8")
    );
    assert_eq!(
        seen.header("host"),
        Some(worker.address.to_string().as_str())
    );
    assert_eq!(seen.header("x-hop"), None);
    assert!(!seen.head.to_lowercase().contains("covey"), "{}", seen.head);
}

#[tokio::test]
async fn long_response_headers_are_forwarded_up_to_the_limit() {
    for (header_bytes, status) in [(15 << 10, 200), (100 << 10, 502)] {
        let value = "x".repeat(header_bytes);
        let head = format!("200 OK\r\nx-long: {value}");
        let answer = r#"{"choices":[{"index":0,"message":{"content":"hi"}}]}"#;
        let worker =
            FakeWorker::start(move |_| vec![reply(&head, "application/json", answer)]).await;
        let gateway = gateway(&[&worker], &[]).await;

        // The limit does not apply to requests.
        let long_request_header = "y".repeat(20 << 10);
        let request = gateway.post(CHAT).header("x-long", &long_request_header);
        let response = request
            .json(&chat_body("hello", false))
            .send()
            .await
            .expect("answered");

        assert_eq!(response.status(), status, "{header_bytes} bytes");
        assert_eq!(
            worker.requests()[0].header("x-long"),
            Some(&*long_request_header)
        );
        if status == 200 {
            assert_eq!(header(&response, "x-long"), value);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn responses_contain_the_decision_only_if_the_operator_enables_it() {
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let gateway = gateway(&[&worker], &[]).await;
    let response = gateway.chat(&chat_body("hello", false)).await;
    assert!(
        header(&response, "x-covey-predicted-tokens")
            .parse::<u64>()
            .is_ok()
    );
    assert!(
        header(&response, "x-covey-lookup-us")
            .parse::<u64>()
            .is_ok()
    );
    assert!(!header(&response, "x-covey-reason").is_empty());
    until_metric(&gateway, "covey_gateway_lookup_seconds_count", &[], 1.0).await;
    let process = Process::launch(covey(&[]), &settings("gateway", &[worker.url()])).await;
    let response = process.chat(&chat_body("hello", false)).await;
    assert!(!header(&response, "x-request-id").is_empty());
    assert!(
        response
            .headers()
            .keys()
            .all(|name| !name.as_str().starts_with("x-covey")),
        "{:?}",
        response.headers()
    );
}

#[tokio::test]
async fn completions_of_text_of_ids_and_of_several_prompts_are_forwarded() {
    let choice =
        json!({"choices": [{"index": 0, "text": " there", "finish_reason": "stop"}]}).to_string();
    let worker =
        FakeWorker::start(move |_| vec![reply("200 OK", "application/json", &choice)]).await;
    let gateway = gateway(&[&worker], &["policy = 'cache-aware'"]).await;
    for prompt in [json!("hello"), json!([1, 2, 3]), json!(["a", "b"])] {
        let body = json!({"model": MODEL, "prompt": prompt});
        let response = gateway
            .post("/v1/completions")
            .body(body.to_string())
            .send()
            .await;
        assert_eq!(response.expect("answered").status(), 200, "{prompt}");
    }
    assert_eq!(worker.requests().len(), 3);
}

#[tokio::test]
async fn a_request_that_its_worker_rejects_is_neither_repeated_nor_placed() {
    let body = r#"{"error":{"message":"context too long","type":"BadRequestError"}}"#;
    let worker =
        FakeWorker::start(move |_| vec![reply("400 Bad Request", "application/json", body)]).await;
    let other = FakeWorker::start(|_| vec![chat_json("never")]).await;
    let gateway = gateway(&[&worker, &other], &["policy = 'sticky'"]).await;
    other.set_script(move |_| vec![reply("400 Bad Request", "application/json", body)]);
    let response = gateway.chat(&chat_body(&"x".repeat(2_000), false)).await;
    assert_eq!(response.status(), 400);
    assert_eq!(response.text().await.expect("a body"), body);
    assert_eq!(
        worker.requests().len() + other.requests().len(),
        1,
        "a rejected request is not sent to another worker"
    );
    assert_eq!((gateway.placements(), gateway.faults(Fault::Busy)), (0, 0));
}

#[tokio::test]
async fn the_prompt_of_a_compressed_response_is_placed_and_the_response_is_not() {
    let head = "HTTP/1.1 200 OK\r\ncontent-type: application/json\r\ncontent-encoding: gzip\r\nconnection: close\r\n\r\n";
    let worker = FakeWorker::start(move |_| {
        vec![Step::Send(
            [head.as_bytes(), &[0x1f, 0x8b, 9]].concat().into(),
        )]
    })
    .await;
    let gateway = gateway(&[&worker], &[]).await;
    let response = gateway.chat(&chat_body(&"x".repeat(2_000), false)).await;
    assert_eq!(
        response.bytes().await.expect("a body").as_ref(),
        [0x1f, 0x8b, 9]
    );
    assert_eq!(
        worker.requests()[0].header("accept-encoding"),
        Some("identity")
    );
    assert_eq!(
        gateway.running.gateway().counters().unread_responses.get(),
        1
    );
    assert_eq!(gateway.placements(), 1);
}

#[tokio::test]
async fn health_and_metrics_are_served() {
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let gateway = gateway(&[&worker], &[]).await;
    let get = |url: String| async { gateway.client.get(url).send().await.expect("answered") };
    assert_eq!(get(gateway.url("/healthz")).await.status(), 200);
    gateway
        .chat(&chat_body("hello", false))
        .await
        .bytes()
        .await
        .expect("a body");
    let response = get(gateway.admin_url("/metrics")).await;
    assert!(header(&response, "content-type").starts_with("text/plain; version=0.0.4"));
    let classic = response.text().await.expect("text");
    let open = gateway
        .admin_get("/metrics")
        .header("accept", "application/openmetrics-text");
    let response = response_of(open).await;
    assert!(header(&response, "content-type").starts_with("application/openmetrics-text"));
    let text = response.text().await.expect("text");
    assert!(text.ends_with("# EOF\n") && !classic.contains("# EOF"));
    assert!(
        classic.contains("# TYPE covey_gateway_retries_total counter\n"),
        "{classic}"
    );
    let documented = |line: &str| {
        let name = line.split(['{', ' ']).next().expect("a name");
        let family = ["_bucket", "_sum", "_count"]
            .iter()
            .find_map(|end| name.strip_suffix(end));
        [Some(name), family]
            .into_iter()
            .flatten()
            .any(|name| classic.contains(&format!("# HELP {name} ")))
    };
    for line in classic.lines().filter(|line| !line.starts_with('#')) {
        assert!(
            (line.starts_with("covey_") || line.starts_with("process_")) && documented(line),
            "no help: {line}"
        );
    }
    for line in [
        "covey_upstream_responses_total{class=\"2xx\"} 1",
        "covey_gateway_lookup_seconds_count 1",
        "covey_gateway_lookup_seconds_bucket{le=\"+Inf\"} 1",
        "covey_mesh_propagation_seconds_bucket{le=\"+Inf\"} 0",
        "covey_cache_reported_tokens_total 64",
        "covey_cache_prompt_tokens_total 100",
        "covey_gateway_errors_total{reason=\"broken\"} 0",
        "covey_gateway_requests_in_flight 0.0",
    ] {
        assert!(text.lines().any(|l| l == line), "{line} is not in:\n{text}");
    }
    let report: Value = get(gateway.admin_url("/mesh"))
        .await
        .json()
        .await
        .expect("JSON");
    assert_eq!(report["cached_tokens"], 64);
    assert_eq!(report["config"]["mesh"], false);
    assert_eq!(report["workers"][0]["id"], "w0");
}

/// The gateway must forward these requests and responses, even if it cannot compare them with coverage.
#[tokio::test]
async fn several_choices_tools_images_and_deep_nesting_pass_through() {
    let choice = |index: u32, text: &str| {
        let delta = json!({"content": text, "tool_calls": [{"index": 0, "id": "c", "function": {"name": "f", "arguments": "{}"}}]});
        let choice = json!({"index": index, "delta": delta, "finish_reason": "stop"});
        let usage = json!({"prompt_tokens": 10, "completion_tokens": 1, "prompt_tokens_details": {"cached_tokens": 4}});
        Step::Send(format!("data: {}\n\n", json!({"choices": [choice], "usage": usage})).into())
    };
    let steps = [
        sse_head(),
        choice(2, "c"),
        choice(0, "a"),
        choice(1, "b"),
        Step::Send(DONE.into()),
    ];
    let worker = FakeWorker::start(move |_| steps.to_vec()).await;
    let gateway = gateway(&[&worker], &[]).await;
    let image = json!({"type": "image_url", "image_url": {"url": format!("data:image/png;base64,{}", "A".repeat(4_000))}});
    let tool =
        json!({"type": "function", "function": {"name": "f", "parameters": {"type": "object"}}});
    let call = json!({"id": "c", "type": "function", "function": {"name": "f", "arguments": "{}"}});
    let bodies = [
        json!({"model": MODEL, "n": 3, "stream": true, "messages": [{"role": "user", "content": "x".repeat(2_000)}]}),
        json!({"model": MODEL, "stream": true, "messages": [{"role": "user", "content": [{"type": "text", "text": "see"}, image]}]}),
        json!({"model": MODEL, "stream": true, "tools": [tool], "messages": [
            {"role": "user", "content": "x".repeat(2_000)},
            {"role": "assistant", "content": null, "tool_calls": [call]},
            {"role": "tool", "tool_call_id": "c", "content": "ok"},
        ]}),
        json!({"model": MODEL, "messages": [{"role": 5, "content": {"a": [1]}}]}),
        json!({"model": MODEL, "messages": null}),
        json!({"model": MODEL}),
    ];
    let deep = format!(
        "{{\"model\":\"{MODEL}\",\"x\":{}{}}}",
        "[".repeat(100_000),
        "]".repeat(100_000)
    );
    for body in bodies.iter().map(Value::to_string).chain([deep]) {
        let response = gateway.post(CHAT).body(body.clone()).send().await;
        let response = response.expect("the gateway answers");
        let start: String = body.chars().take(200).collect();
        assert!(
            !header(&response, "x-covey-outcome").is_empty() || response.status() == 400,
            "{start}"
        );
        response.bytes().await.expect("a whole answer");
    }
    assert!(
        worker.requests().len() >= 6,
        "only {} requests were forwarded",
        worker.requests().len()
    );
    let counters = gateway.running.gateway().counters();
    assert_eq!(
        counters.measured_requests.get(),
        worker.requests().len() as u64,
        "every event contains the usage, which is counted once for each request"
    );
}

#[tokio::test]
async fn a_prompt_of_fifty_thousand_tokens_is_found_in_the_next_turn() {
    let worker = FakeWorker::start(|_| vec![chat_json_for(50_000, "hi")]).await;
    let gateway = gateway(&[&worker], &[]).await;
    let body = chat_body(&"tokn".repeat(50_000), false);
    assert_eq!(gateway.chat(&body).await.status(), 200);
    let read = async || predicted(&gateway.chat(&body).await);
    let predicted = until_read("a prediction", read, |it| *it > 0).await;
    assert!(
        (49_900..50_100).contains(&predicted),
        "{predicted} of about 50,000 tokens"
    );
}
