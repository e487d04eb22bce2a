//! Whatever an engine accepts and sends passes through the gateway unchanged. Each test is named after a hazard that
//! was found with real engines and clients.

use serde_json::json;

use crate::kit::*;

async fn answered(steps: Vec<Step>, stream: bool) -> (FakeWorker, TestGateway, reqwest::Response) {
    let worker = FakeWorker::start(move |_| steps.clone()).await;
    let gateway = gateway(&[&worker], &[]).await;
    let response = gateway.chat(&chat_body(&"x".repeat(2_000), stream)).await;
    (worker, gateway, response)
}

fn message(message: &serde_json::Value) -> String {
    json!({"choices": [{"index": 0, "message": message, "finish_reason": "stop"}]}).to_string()
}

/// Non-streaming responses of llama.cpp, TGI, vLLM and proxies in front of them.
#[tokio::test]
async fn a_valid_response_is_never_discarded() {
    let call = |arguments: serde_json::Value| json!([{"id": "c", "type": "function", "function": {"name": "f", "arguments": arguments}}]);
    let plain = message(&json!({"role": "assistant", "content": "hello"}));
    let kinds = [
        (
            "arguments as an object",
            "application/json",
            message(&json!({"tool_calls": call(json!({"a": 1}))})),
        ),
        (
            "tool calls as an object",
            "application/json",
            message(&json!({"tool_calls": {"function": {"name": "f"}}})),
        ),
        (
            "content as a list",
            "application/json",
            message(&json!({"content": [{"type": "text", "text": "hi"}]})),
        ),
        (
            "logprobs that are not numbers",
            "application/json",
            plain.replace("\"index\"", "\"logprobs\":NaN,\"index\""),
        ),
        (
            "a lone surrogate",
            "application/json",
            plain.replace("hello", "\\ud800"),
        ),
        ("plain text", "text/plain", plain.clone()),
        ("HTML", "text/html", "<html>maintenance</html>".to_owned()),
        ("an empty body", "application/json", String::new()),
        (
            "another object",
            "application/json",
            "{\"hello\":1}".to_owned(),
        ),
        ("a list", "application/json", "[]".to_owned()),
        (
            "no JSON at all",
            "application/octet-stream",
            "\u{1}\u{2}".to_owned(),
        ),
        ("the usual response", "application/json", plain.clone()),
    ];
    for (what, kind, body) in kinds {
        for stream in [false, true] {
            let (_worker, gateway, response) =
                answered(vec![reply("200 OK", kind, &body)], stream).await;
            assert_eq!(
                (
                    response.status().as_u16(),
                    header(&response, "content-type")
                ),
                (200, kind),
                "{what}"
            );
            assert_eq!(response.text().await.expect("a body"), body, "{what}");
            assert_eq!(
                gateway.running.gateway().counters().in_flight(),
                0,
                "{what}"
            );
        }
    }
    let bare = raw("HTTP/1.1 200 OK\r\nconnection: close\r\n\r\nhello");
    assert_eq!(
        answered(vec![bare], false)
            .await
            .2
            .text()
            .await
            .expect("a body"),
        "hello"
    );
    let empty = raw("HTTP/1.1 204 No Content\r\nconnection: close\r\n\r\n");
    assert_eq!(answered(vec![empty], false).await.2.status(), 204);
}

/// Streams of the same engines. Each contains something that this gateway cannot read.
#[tokio::test]
async fn a_valid_stream_is_never_cut_off() {
    let long = format!(
        "data: {{\"choices\":[],\"x\":\"{}\"}}\n\n",
        "y".repeat(5 << 20)
    );
    let odd = [
        "data: \n\n",
        "event: ping\ndata: {\"type\": \"ping\"}\n\n",
        "data: {\"choices\":[{\"delta\":{\"content\":\"a\"},\"message\":{\"content\":\"a\"}}]}\n\n",
        "data: {\"choices\":[{\"delta\":{\"tool_calls\":[{\"function\":{\"arguments\":{}}}]}}]}\n\n",
        "data: }{\n\n",
        "<html>\n\n",
        &long,
        "data: {\"error\":{\"message\":\"out of memory\",\"type\":\"InternalServerError\"}}\n\n",
    ];
    for event in odd {
        let parts = [
            delta("one"),
            event.to_owned(),
            finish("stop"),
            delta("after the finish"),
            DONE.to_owned(),
        ];
        let mut steps = vec![sse_head_chunked()];
        steps.extend(parts.iter().map(|part| chunk(part)));
        steps.push(raw("0\r\n\r\n"));
        let (_worker, gateway, response) = answered(steps, true).await;
        let what: String = event.chars().take(80).collect();
        assert!(
            response.text().await.expect("a whole stream") == parts.concat(),
            "{what}"
        );
        until("the request has ended", || {
            gateway.running.gateway().counters().in_flight() == 0
        })
        .await;
    }
}

#[tokio::test]
async fn a_valid_request_is_never_rejected() {
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let gateway = gateway(&[&worker], &[]).await;
    gateway.ready().await;
    let prompt = "x".repeat(2_000);
    let messages = json!([{"role": "user", "content": prompt}]);
    let read = [
        format!("{{\"model\":\"{MODEL}\",\"messages\":{messages},\"stream\":1}}"),
        format!("{{\"model\":\"{MODEL}\",\"messages\":{messages},\"stream\":\"true\"}}"),
        format!("{{\"model\":\"{MODEL}\",\"messages\":{messages},\"add_generation_prompt\":1}}"),
        format!("{{\"model\":\"x\",\"model\":\"{MODEL}\",\"messages\":{messages}}}"),
    ];
    let unread = [
        "",
        "not json",
        "[1]",
        "{\"model\": 3}",
        "{\"a\":1,\"model\":\"\u{0}",
    ];
    for (body, is_read) in read
        .iter()
        .map(|body| (body.as_str(), true))
        .chain(unread.map(|body| (body, false)))
    {
        let request = gateway.post(CHAT).body(body.to_owned());
        let response = response_of(request).await;
        assert_eq!(response.status(), 200, "{body:.80}");
        assert_eq!(
            header(&response, "x-covey-outcome") != "unscorable",
            is_read,
            "{body:.80}"
        );
        response.bytes().await.expect("a body");
        assert_eq!(
            worker.requests().last().expect("sent").body,
            body.as_bytes(),
            "{body:.80}"
        );
    }
}

#[tokio::test]
async fn every_path_that_engines_serve_to_clients_passes() {
    let worker =
        FakeWorker::start(|_| vec![reply("200 OK", "application/json", "{\"ok\":true}")]).await;
    let gateway = gateway(&[&worker], &["allow_paths = ['/flush_cache']"]).await;
    let paths = [
        ("POST", "/v1/responses"),
        ("POST", "/v1/responses/resp_1/cancel"),
        ("GET", "/v1/responses/resp_1?stream=true"),
        ("POST", "/v1/messages"),
        ("POST", "/v1/embeddings"),
        ("POST", "/v1/rerank"),
        ("POST", "/score"),
        ("POST", "/tokenize"),
        ("POST", "/detokenize"),
        ("POST", "/v1/audio/transcriptions"),
        ("POST", "/v1/chat/completions/batch"),
        ("GET", "/version"),
        ("GET", "/load"),
        ("DELETE", "/v1/responses/resp_1"),
        ("POST", "/flush_cache"),
    ];
    for (method, path) in paths {
        let method = reqwest::Method::from_bytes(method.as_bytes()).expect("a method");
        let body = if method == "POST" {
            vec![0xff, 0, b'\r', b'\n']
        } else {
            Vec::new()
        };
        let request = gateway
            .client
            .request(method.clone(), gateway.url(path))
            .body(body.clone());
        let response = response_of(request).await;
        assert_eq!(
            response.text().await.expect("a body"),
            "{\"ok\":true}",
            "{path}"
        );
        let seen = worker.requests().pop().expect("sent");
        assert!(
            seen.head
                .starts_with(&format!("{method} {path} HTTP/1.1\r\n")),
            "{}",
            seen.head
        );
        assert_eq!(seen.body, body, "{path}");
    }
    gateway
        .post("/v1/embeddings/")
        .send()
        .await
        .expect("answered");
    assert!(
        worker
            .requests()
            .pop()
            .expect("sent")
            .head
            .starts_with("POST /v1/embeddings HTTP"),
        "no redirect to the worker"
    );
}

#[tokio::test]
async fn clients_cannot_administer_engines() {
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let gateway = gateway(&[&worker], &[]).await;
    for path in [
        "/sleep",
        "/flush_cache",
        "/v1/load_lora_adapter",
        "/v1/%6coad_lora_adapter",
        "/metrics",
        "/nothing",
    ] {
        let response = response_of(gateway.post(path)).await;
        let (status, error) = error_of(response).await;
        assert_eq!(
            (status, error["code"].as_str()),
            (404, Some("unknown_url")),
            "{path}"
        );
    }
    assert!(worker.requests().is_empty());
}

#[tokio::test]
async fn no_spelling_of_an_administrative_path_is_forwarded() {
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let gateway = gateway(&[&worker], &[]).await;
    let ends = [
        "%0A", "%0d%0a", "%00", "%09", "%20", "%C2%85", "%FF", "%250A", "%2F", "/%0A", "%0A/",
        ";a", "%3Fa", "%23", "//", "",
    ];
    let paths = [
        "/v1/load_lora_adapter",
        "/v1/unload_lora_adapter",
        "/server_info",
        "/get_server_info",
    ];
    let others = [
        "/v1/%0Aload_lora_adapter",
        "/v1/%256coad_lora_adapter",
        "/v1/LOAD_lora_adapter",
        "/v1/..%5Csleep",
        "/v1/..;/sleep",
    ];
    let spellings = paths
        .iter()
        .flat_map(|path| ends.map(|end| format!("{path}{end}")));
    for path in spellings.chain(others.map(str::to_owned)) {
        let response = response_of(gateway.post(&path)).await;
        assert_eq!(response.status(), 404, "{path}");
    }
    assert!(worker.requests().is_empty());
    let allowing = crate::kit::gateway(
        &[&worker],
        &["allow_paths = ['/server_info', '/v1/files/org/my file']"],
    )
    .await;
    for path in ["/server_info", "/v1/files/org%2Fmy%20file"] {
        assert_eq!(status_of(allowing.post(path)).await, 200, "{path}");
    }
}

/// A broken response is incomplete for the client, too, and the coverage is not extended.
#[tokio::test]
async fn a_response_that_breaks_off_is_never_completed() {
    let (_worker, gateway, response) =
        answered(vec![sse_head_chunked(), chunk(&delta("one"))], true).await;
    assert_eq!(response.status(), 200);
    assert!(response.bytes().await.is_err());
    assert_eq!(gateway.placements(), 1);
    let short = raw(
        "HTTP/1.1 200 OK\r\ncontent-type: application/json\r\ncontent-length: 500\r\n\r\n{\"choices\":[",
    );
    let (_worker, gateway, response) = answered(vec![short], false).await;
    assert!(response.bytes().await.is_err());
    assert_eq!(gateway.placements(), 0);
    // Here, the end of the connection is the end of the response, so clients cannot detect the break.
    let (_worker, _gateway, response) = answered(vec![sse_head(), raw(&delta("one"))], true).await;
    assert_eq!(response.text().await.expect("a stream"), delta("one"));
}
