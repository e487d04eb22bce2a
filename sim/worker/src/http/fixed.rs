//! Fixed responses of the chat, messages and responses APIs, for measurements of gateways.
//!
//! The prompt is not parsed and the engine does not run, so that a worker needs less time for a large request than the
//! gateway before it.

use axum::body::Bytes;
use axum::extract::DefaultBodyLimit;
use axum::routing::post;
use axum::{Json, Router};
use covey_prompt::Api;
use serde_json::{Value, json};

use super::BODY_BYTES_MAX;
use covey_engine::TOKEN_BYTES;

/// The text of each response.
pub const TEXT: &str =
    "The test fails because the \"limit\" is checked after the write.\nI will move the check.";

/// Returns `others` with fixed responses for the APIs of conversations.
pub(super) fn routes(others: Router) -> Router {
    let mut router = Router::new();
    for api in [Api::Chat, Api::Messages, Api::Responses] {
        let respond = move |body: Bytes| async move { Json(response(api, &body)) };
        router = router.route(api.path(), post(respond));
    }
    router
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
        .fallback_service(others)
}

/// Returns a response that reports the whole prompt as cached.
fn response(api: Api, request: &[u8]) -> Value {
    let (input, output) = (request.len() / TOKEN_BYTES, TEXT.len() / TOKEN_BYTES);
    if api == Api::Messages {
        let usage =
            json!({"input_tokens": 0, "cache_read_input_tokens": input, "output_tokens": output});
        json!({"id": "msg_1", "type": "message", "role": "assistant", "content": [{"type": "text", "text": TEXT}],
            "stop_reason": "end_turn", "usage": usage})
    } else if api == Api::Responses {
        let content = json!([{"type": "output_text", "text": TEXT, "annotations": []}]);
        let item = json!({"id": "msg_1", "type": "message", "role": "assistant", "status": "completed", "content": content});
        let usage = json!({"input_tokens": input, "input_tokens_details": {"cached_tokens": input}, "output_tokens": output});
        // Gateways record the worker of each ID.
        let id = xxhash_rust::xxh3::xxh3_64(&request[request.len().saturating_sub(64)..]);
        json!({"id": format!("resp_{id:x}"), "object": "response", "status": "completed", "output": [item], "usage": usage})
    } else {
        let choice = json!({"index": 0, "message": {"role": "assistant", "content": TEXT}, "finish_reason": "stop"});
        let usage = json!({"prompt_tokens": input, "prompt_tokens_details": {"cached_tokens": input}, "completion_tokens": output});
        json!({"id": "chatcmpl-1", "object": "chat.completion", "choices": [choice], "usage": usage})
    }
}
