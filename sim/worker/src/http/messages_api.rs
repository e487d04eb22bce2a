//! [Anthropic's Messages API](https://docs.anthropic.com/en/api/messages). The output is always one text block.

use serde_json::{Value, json};

use super::outcome::Outcome;
use super::template::Message;

/// Converts a request's `system` and `messages` into chat messages.
pub(super) fn conversation(system: &Value, messages: &[Value]) -> Vec<Message> {
    let system = (!system.is_null()).then(|| Message::from_blocks("system", system));
    let turns = messages.iter().map(|message| {
        let role = message["role"].as_str().unwrap_or("user");
        Message::from_blocks(role, &message["content"])
    });
    system.into_iter().chain(turns).collect()
}

/// Returns the body of a non-streaming response.
pub(super) fn body(outcome: &Outcome<'_>) -> Value {
    json!({
        "id": outcome.id,
        "type": "message",
        "role": "assistant",
        "model": outcome.model,
        "content": [{"type": "text", "text": outcome.text}],
        "stop_reason": stop_reason(outcome),
        "stop_sequence": null,
        "usage": usage(outcome),
    })
}

/// Returns the events that precede the first text.
pub(super) fn opening_events(outcome: &Outcome<'_>) -> Vec<Value> {
    let mut message = body(outcome);
    message["content"] = json!([]);
    message["stop_reason"] = Value::Null;
    message["usage"]["output_tokens"] = 0.into();

    vec![
        json!({"type": "message_start", "message": message}),
        json!({"type": "content_block_start", "index": 0, "content_block": {"type": "text", "text": ""}}),
    ]
}

pub(super) fn text_event(text: &str) -> Value {
    json!({"type": "content_block_delta", "index": 0, "delta": {"type": "text_delta", "text": text}})
}

/// Returns the events that follow the last text.
pub(super) fn closing_events(outcome: &Outcome<'_>) -> Vec<Value> {
    let delta = json!({"stop_reason": stop_reason(outcome), "stop_sequence": null});
    vec![
        json!({"type": "content_block_stop", "index": 0}),
        json!({"type": "message_delta", "delta": delta, "usage": usage(outcome)}),
        json!({"type": "message_stop"}),
    ]
}

const fn stop_reason(outcome: &Outcome<'_>) -> &'static str {
    if outcome.is_truncated {
        "max_tokens"
    } else {
        "end_turn"
    }
}

/// Returns the usage. In this API, `input_tokens` excludes the cached tokens.
fn usage(outcome: &Outcome<'_>) -> Value {
    json!({
        "input_tokens": outcome.prompt_tokens - outcome.cached_tokens.unwrap_or(0),
        "cache_read_input_tokens": outcome.cached_tokens,
        "output_tokens": outcome.output_tokens,
    })
}
