//! [`Events`]: writes an error into a stream whose head has already been sent, in the form of the stream's API.
//!
//! Each form is one that the official SDKs and agents raise as an error.

use axum::http::StatusCode;
use bytes::Bytes;
use covey::Api;
use serde_json::{Value, json};

use crate::http::request_id::RequestId;

/// Parts of the messages with which vLLM, SGLang and llama.cpp reject a prompt that is too long.
const TOO_LONG: [&str; 4] = [
    "context length",
    "context size",
    "maximum model length",
    "max_model_len",
];

/// The form of one stream.
#[derive(Clone)]
pub(super) struct Events {
    pub(super) api: Api,
    pub(super) id: RequestId,
    /// Whether the client is opencode, which reads errors in a stream in its own way.
    pub(super) is_opencode: bool,
}

impl Events {
    /// Returns the end of the stream for an error response. The message is kept, because agents recognize errors by it.
    pub(super) fn error(&self, status: StatusCode, body: &[u8]) -> Bytes {
        let json: Value = serde_json::from_slice(body).unwrap_or_default();
        // SGLang sends the error object itself.
        let given = Some(&json["error"]).filter(|it| it.is_object());
        let given = given.unwrap_or(&json);
        let text = (given["message"].as_str().or(json["error"].as_str()))
            .map_or_else(|| String::from_utf8_lossy(body), Into::into);
        let message = match text.trim() {
            "" => status.to_string(),
            text => text.to_owned(),
        };
        let kind = anthropic_type(status);
        match self.api {
            Api::Messages => {
                let event = json!({"type": "error", "error": {"type": kind, "message": message}});
                format!("event: error\ndata: {event}\n\n").into()
            }
            Api::Responses => {
                let error = json!({"code": responses_code(status, &message), "message": message});
                let response = json!({
                    "id": format!("resp_{}", self.id), "object": "response", "status": "failed", "output": [], "error": error,
                });
                // Codex reads the error of the response. The SDKs raise only one at the top level.
                let event = json!({"type": "response.failed", "sequence_number": 0, "response": response, "error": error});
                format!("event: response.failed\ndata: {event}\n\n").into()
            }
            Api::Chat | Api::Completions | Api::SglangGenerate | Api::VllmGenerate => {
                let code = Some(given["code"].clone()).filter(|it| !it.is_null());
                let message = match responses_code(status, &message) {
                    // opencode 1.19 compacts its conversation only if the message of an event is this JSON.
                    code @ "context_length_exceeded" if self.is_opencode => {
                        json!({"type": "error", "error": {"code": code, "message": message}})
                            .to_string()
                    }
                    _ => message,
                };
                let error = json!({
                    "message": message,
                    "type": given["type"].as_str().unwrap_or(kind),
                    "param": given["param"],
                    "code": code.unwrap_or(status.as_u16().into()),
                });
                format!("data: {}\n\ndata: [DONE]\n\n", json!({"error": error})).into()
            }
        }
    }
}

/// Returns the [type of an error](https://docs.anthropic.com/en/api/errors) in Anthropic's API.
const fn anthropic_type(status: StatusCode) -> &'static str {
    match status.as_u16() {
        401 => "authentication_error",
        403 => "permission_error",
        404 => "not_found_error",
        413 => "request_too_large",
        429 => "rate_limit_error",
        503 | 529 => "overloaded_error",
        400..500 => "invalid_request_error",
        _ => "api_error",
    }
}

/// Returns the code of a failed response. Codex retries all but those for the context length and for invalid prompts.
fn responses_code(status: StatusCode, message: &str) -> &'static str {
    match status.as_u16() {
        429 => "rate_limit_exceeded",
        400 if TOO_LONG.iter().any(|it| message.contains(it)) => "context_length_exceeded",
        400..500 => "invalid_prompt",
        _ => "server_error",
    }
}
