//! Helpers that build requests and inspect responses.

use covey_worker::scripted::FakeWorker;
use serde_json::{Value, json};

pub(crate) const MODEL: &str = "test-model";
pub(crate) const CHAT: &str = "/v1/chat/completions";

/// Creates an HTTP client with a new connection pool.
pub(crate) fn client() -> reqwest::Client {
    covey_testbed::launch::http().build().expect("a client")
}

/// Sends a request, and panics if there is no response.
pub(crate) async fn response_of(request: reqwest::RequestBuilder) -> reqwest::Response {
    request.send().await.expect("a response")
}

/// Sends a request. Returns the status and the whole body.
pub(crate) async fn text_of(request: reqwest::RequestBuilder) -> (u16, String) {
    let response = response_of(request).await;
    let status = response.status().as_u16();
    (status, response.text().await.expect("a whole body"))
}

/// Sends a request and reads its response. Returns the status.
pub(crate) async fn status_of(request: reqwest::RequestBuilder) -> u16 {
    text_of(request).await.0
}

/// Returns the number of cached tokens that the gateway predicted.
pub(crate) fn predicted(response: &reqwest::Response) -> u64 {
    let tokens = header(response, "x-covey-predicted-tokens");
    tokens.parse().expect("a number")
}

/// Returns a header's value, or an empty string if it is missing.
pub(crate) fn header<'a>(response: &'a reqwest::Response, name: &str) -> &'a str {
    response
        .headers()
        .get(name)
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default()
}

/// Asserts that the body is an OpenAI-style error. Returns the status and the `error` object.
pub(crate) async fn error_of(response: reqwest::Response) -> (u16, Value) {
    let status = response.status().as_u16();
    let text = response.text().await.expect("a body");
    let json: Value = serde_json::from_str(&text).unwrap_or_else(|_| panic!("not JSON: {text}"));
    assert!(
        json["error"]["message"].is_string() && json["error"]["type"].is_string(),
        "not an OpenAI error: {json}"
    );
    (status, json["error"].clone())
}

/// Returns the body of a chat request.
pub(crate) fn chat_body(content: &str, stream: bool) -> Value {
    json!({"model": MODEL, "messages": [{"role": "user", "content": content}], "stream": stream})
}

/// Builds a chat request of about `tokens` tokens. Requests with the same `number` share their prompt prefix.
pub(crate) fn chat(model: &str, number: usize, tokens: usize) -> Value {
    let content = format!("{number:03} ").repeat(tokens);
    json!({"model": model, "messages": [{"role": "user", "content": content}]})
}

/// Turns a request body into a streaming request.
pub(crate) fn streamed(mut body: Value) -> Value {
    body["stream"] = json!(true);
    body
}

pub(crate) fn urls(engines: &[FakeWorker]) -> Vec<String> {
    engines.iter().map(|engine| engine.url()).collect()
}

/// Returns how many requests each engine accepted.
pub(crate) fn accepted(engines: &[FakeWorker]) -> Vec<usize> {
    engines
        .iter()
        .map(|engine| engine.state().accepted)
        .collect()
}

/// Returns how many requests the engines rejected in total.
pub(crate) fn rejected(engines: &[FakeWorker]) -> usize {
    engines.iter().map(|engine| engine.state().rejected).sum()
}
