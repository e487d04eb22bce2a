//! [`Step`]: a part of a scripted response, and the usual responses of engines.

use std::time::Duration;

use bytes::Bytes;

/// One step of a response.
#[derive(Clone, Debug)]
pub enum Step {
    /// Write these bytes. Clones share them, because copies of large responses would stall the other requests of a test.
    Send(Bytes),
    /// Wait until the test releases one step, or the gateway closes the connection.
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

/// A complete response with its length.
pub fn reply(status: &str, kind: &str, body: &str) -> Step {
    let head = format!(
        "HTTP/1.1 {status}\r\ncontent-type: {kind}\r\nx-engine: fake\r\nconnection: close\r\n"
    );
    Step::Send(format!("{head}content-length: {}\r\n\r\n{body}", body.len()).into())
}

/// A non-streaming chat response.
pub fn chat_json(content: &str) -> Step {
    chat_json_for(100, content)
}

/// A chat response for a prompt of this length, or of an unknown one (0). Gateways place no more than that.
pub fn chat_json_for(prompt_tokens: u64, content: &str) -> Step {
    let message = serde_json::json!({"role": "assistant", "content": content});
    let choice = serde_json::json!({"index": 0, "message": message, "finish_reason": "stop"});
    let usage = serde_json::json!({"prompt_tokens": prompt_tokens, "completion_tokens": 5, "prompt_tokens_details": {"cached_tokens": 64}});
    reply(
        "200 OK",
        "application/json",
        &serde_json::json!({"choices": [choice], "usage": usage}).to_string(),
    )
}

/// The head of an event stream that ends with the connection.
pub fn sse_head() -> Step {
    raw("HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\nconnection: close\r\n\r\n")
}

/// The head of a chunked event stream. Clients can detect whether it is complete.
pub fn sse_head_chunked() -> Step {
    raw("HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ntransfer-encoding: chunked\r\n\r\n")
}

/// One event as one chunk.
pub fn chunk(event: &str) -> Step {
    Step::Send(format!("{:x}\r\n{event}\r\n", event.len()).into())
}

/// A content delta as an event.
pub fn delta(content: &str) -> String {
    let choice =
        serde_json::json!({"index": 0, "delta": {"content": content}, "finish_reason": null});
    format!("data: {}\n\n", serde_json::json!({"choices": [choice]}))
}

/// The last delta of a response.
pub fn finish(reason: &str) -> String {
    let choice = serde_json::json!({"index": 0, "delta": {}, "finish_reason": reason});
    format!("data: {}\n\n", serde_json::json!({"choices": [choice]}))
}

/// A streamed chat response.
pub fn chat_stream(pieces: &[&str]) -> Vec<Step> {
    let mut steps = vec![sse_head()];
    steps.extend(pieces.iter().map(|piece| Step::Send(delta(piece).into())));
    steps.push(Step::Send((finish("stop") + DONE).into()));
    steps
}

/// Writes a text.
pub fn raw(text: &str) -> Step {
    Step::Send(text.to_owned().into())
}
