//! [`Step`]: one action in a scripted response, and builders for typical engine responses.

use std::time::Duration;

use bytes::Bytes;
use serde_json::json;

/// One step of a response.
#[derive(Clone, Debug)]
pub enum Step {
    /// Write these bytes. They are reference-counted, because copying large responses would stall other requests.
    Send(Bytes),
    /// Wait until the test calls [`release`](super::FakeWorker::release), or the gateway closes the connection.
    Await,
    /// Write these bytes repeatedly until the client closes the connection.
    Forever(Vec<u8>),
    /// Send back all bytes until the gateway closes the connection.
    Echo,
    /// Wait this long.
    Pause(Duration),
}

/// The last event of a stream.
pub const DONE: &str = "data: [DONE]\n\n";

/// Sends a complete response with a `content-length` header.
pub fn reply(status: &str, content_type: &str, body: &str) -> Step {
    let head = format!(
        "HTTP/1.1 {status}\r\ncontent-type: {content_type}\r\nx-engine: fake\r\nconnection: close\r\n"
    );
    Step::Send(format!("{head}content-length: {}\r\n\r\n{body}", body.len()).into())
}

/// Sends a non-streaming chat response that reports 100 prompt tokens.
pub fn chat_json(content: &str) -> Step {
    chat_json_for(100, content)
}

/// Sends a non-streaming chat response that reports `prompt_tokens`, where 0 means unknown. Gateways record at most
/// that many prompt tokens as cached on the worker.
pub fn chat_json_for(prompt_tokens: u64, content: &str) -> Step {
    let message = json!({"role": "assistant", "content": content});
    let choice = json!({"index": 0, "message": message, "finish_reason": "stop"});
    let usage = json!({
        "prompt_tokens": prompt_tokens,
        "completion_tokens": 5,
        "prompt_tokens_details": {"cached_tokens": 64},
    });

    let body = json!({"choices": [choice], "usage": usage});
    reply("200 OK", "application/json", &body.to_string())
}

/// Sends the headers of an event stream that ends when the connection closes.
pub fn sse_head() -> Step {
    raw("HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\nconnection: close\r\n\r\n")
}

/// Sends the headers of a chunked event stream, which lets clients detect truncation.
pub fn sse_head_chunked() -> Step {
    raw("HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ntransfer-encoding: chunked\r\n\r\n")
}

/// Sends an event as a single HTTP chunk.
pub fn chunk(event: &str) -> Step {
    Step::Send(format!("{:x}\r\n{event}\r\n", event.len()).into())
}

/// Formats a content delta as a server-sent event.
pub fn delta(content: &str) -> String {
    let choice = json!({"index": 0, "delta": {"content": content}, "finish_reason": null});
    format!("data: {}\n\n", json!({"choices": [choice]}))
}

/// Formats the event that carries the finish reason.
pub fn finish(reason: &str) -> String {
    let choice = json!({"index": 0, "delta": {}, "finish_reason": reason});
    format!("data: {}\n\n", json!({"choices": [choice]}))
}

/// Sends a complete chat stream, with one event per piece.
pub fn chat_stream(pieces: &[&str]) -> Vec<Step> {
    let mut steps = vec![sse_head()];
    steps.extend(pieces.iter().map(|piece| Step::Send(delta(piece).into())));
    steps.push(Step::Send((finish("stop") + DONE).into()));
    steps
}

/// Sends `text` verbatim.
pub fn raw(text: &str) -> Step {
    Step::Send(text.to_owned().into())
}
