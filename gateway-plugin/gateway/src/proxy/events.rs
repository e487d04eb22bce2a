//! Converts an error response into server-sent events, for a stream whose 200 status has already been sent.
//!
//! Each API gets a format that its official SDKs and common coding agents raise as an error.

use axum::http::StatusCode;
use bytes::Bytes;
use covey::Api;
use serde_json::{Value, json};

use crate::http::anthropic;
use crate::http::request_id::RequestId;

/// Phrases that vLLM, SGLang and llama.cpp use when they reject a prompt as too long.
const TOO_LONG: [&str; 6] = [
    "context_length_exceeded",
    "maximum allowed length",
    "context length",
    "context size",
    "maximum model length",
    "max_model_len",
];

/// Encodes errors for one stream.
#[derive(Clone)]
pub(super) struct StreamErrorEncoder {
    pub(super) api: Api,
    pub(super) id: RequestId,
    /// Whether the client is opencode, which needs a special format for context length errors.
    pub(super) is_opencode: bool,
}

impl StreamErrorEncoder {
    /// Returns the events that end the stream with this error. The original message is preserved, because agents match
    /// on it.
    pub(super) fn encode(&self, status: StatusCode, body: &[u8]) -> Bytes {
        let json: Value = serde_json::from_slice(body).unwrap_or_default();
        // SGLang sends the error object without the `error` wrapper.
        let original = if json["error"].is_object() {
            &json["error"]
        } else {
            &json
        };

        let text = match original["message"].as_str().or(json["error"].as_str()) {
            Some(text) => text.into(),
            None => String::from_utf8_lossy(body),
        };
        let message = match text.trim() {
            "" => status.to_string(),
            text => text.to_owned(),
        };

        match self.api {
            Api::Messages => Self::messages_error(status, &message),
            Api::Responses => self.responses_error(status, &message),
            Api::Chat | Api::Completions | Api::SglangGenerate | Api::VllmGenerate => {
                self.completion_error(status, message, original)
            }
        }
    }

    /// Encodes an `error` event for Anthropic's Messages API.
    fn messages_error(status: StatusCode, message: &str) -> Bytes {
        let kind = anthropic::error_type(status);
        let event = json!({"type": "error", "error": {"type": kind, "message": message}});
        format!("event: error\ndata: {event}\n\n").into()
    }

    /// Encodes a `response.failed` event for OpenAI's Responses API.
    fn responses_error(&self, status: StatusCode, message: &str) -> Bytes {
        let error = json!({"code": responses_code(status, message), "message": message});
        let response = json!({
            "id": format!("resp_{}", self.id),
            "object": "response",
            "status": "failed",
            "output": [],
            "error": error,
        });

        // The error appears twice: Codex reads the one in the response, but the SDKs only raise a top-level one.
        let event = json!({"type": "response.failed", "sequence_number": 0, "response": response, "error": error});
        format!("event: response.failed\ndata: {event}\n\n").into()
    }

    /// Encodes an OpenAI-style error chunk followed by `[DONE]`, keeping the fields of the `original` error object.
    fn completion_error(&self, status: StatusCode, mut message: String, original: &Value) -> Bytes {
        // opencode 1.19 only compacts its conversation if the message itself is this JSON object.
        let cause = responses_code(status, &message);
        if self.is_opencode && cause == "context_length_exceeded" {
            message =
                json!({"type": "error", "error": {"code": cause, "message": message}}).to_string();
        }

        let code = if original["code"].is_null() {
            status.as_u16().into()
        } else {
            original["code"].clone()
        };
        let error = json!({
            "message": message,
            "type": original["type"].as_str().unwrap_or(anthropic::error_type(status)),
            "param": original["param"],
            "code": code,
        });
        format!("data: {}\n\ndata: [DONE]\n\n", json!({"error": error})).into()
    }
}

/// Returns whether an engine's error message says that the request exceeds the context length.
pub(super) fn is_context_overflow(message: &str) -> bool {
    TOO_LONG.iter().any(|phrase| message.contains(phrase))
}

/// Returns the Responses API error code. Codex retries all of them except `context_length_exceeded` and
/// `invalid_prompt`.
fn responses_code(status: StatusCode, message: &str) -> &'static str {
    match status.as_u16() {
        429 => "rate_limit_exceeded",
        400 if is_context_overflow(message) => "context_length_exceeded",
        400..500 => "invalid_prompt",
        _ => "server_error",
    }
}
