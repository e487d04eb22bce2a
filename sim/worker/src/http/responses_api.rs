//! [OpenAI's Responses API](https://platform.openai.com/docs/api-reference/responses). The output is always one message
//! with one text part. As in vLLM with default settings, responses are not stored.

use serde_json::{Value, json};

use super::outcome::Outcome;
use super::template::Message;

/// Converts a request's `instructions` and `input` into chat messages.
pub(super) fn conversation(instructions: &Value, input: &Value) -> Vec<Message> {
    let mut messages = Vec::new();
    if !instructions.is_null() {
        messages.push(Message::from_blocks("system", instructions));
    }

    let Some(items) = input.as_array() else {
        messages.push(Message::from_blocks("user", input));
        return messages;
    };
    for item in items {
        messages.push(match item["role"].as_str() {
            Some(role) => Message::from_blocks(role, &item["content"]),
            // Function calls, their outputs and reasoning have no role.
            None => Message::from_blocks("tool", item),
        });
    }
    messages
}

/// Returns the body of a non-streaming response.
pub(super) fn body(outcome: &Outcome<'_>) -> Value {
    let details = outcome
        .is_truncated
        .then(|| json!({"reason": "max_output_tokens"}));

    json!({
        "id": outcome.id,
        "object": "response",
        "created_at": outcome.created,
        "model": outcome.model,
        "status": status(outcome),
        "error": null,
        "incomplete_details": details,
        "output": [item(outcome)],
        "parallel_tool_calls": true,
        "tool_choice": "auto",
        "tools": [],
        "usage": {
            "input_tokens": outcome.prompt_tokens,
            "input_tokens_details": {"cached_tokens": outcome.cached_tokens.unwrap_or(0), "cache_write_tokens": 0},
            "output_tokens": outcome.output_tokens,
            "output_tokens_details": {"reasoning_tokens": 0},
            "total_tokens": outcome.prompt_tokens + outcome.output_tokens,
        },
    })
}

/// Returns the events that precede the first text.
pub(super) fn opening_events(outcome: &Outcome<'_>) -> Vec<Value> {
    let mut response = body(outcome);
    response["status"] = "in_progress".into();
    response["incomplete_details"] = Value::Null;
    response["output"] = json!([]);
    response["usage"] = Value::Null;

    let mut item = item(outcome);
    item["status"] = "in_progress".into();
    item["content"] = json!([]);

    vec![
        json!({"type": "response.created", "response": response}),
        json!({"type": "response.in_progress", "response": response}),
        json!({"type": "response.output_item.added", "output_index": 0, "item": item}),
        part_event(
            outcome,
            json!({"type": "response.content_part.added", "part": part("")}),
        ),
    ]
}

pub(super) fn text_event(outcome: &Outcome<'_>, text: &str) -> Value {
    part_event(
        outcome,
        json!({"type": "response.output_text.delta", "delta": text, "logprobs": []}),
    )
}

/// Returns the events that follow the last text.
pub(super) fn closing_events(outcome: &Outcome<'_>) -> Vec<Value> {
    let text = outcome.text;
    vec![
        part_event(
            outcome,
            json!({"type": "response.output_text.done", "text": text, "logprobs": []}),
        ),
        part_event(
            outcome,
            json!({"type": "response.content_part.done", "part": part(text)}),
        ),
        json!({"type": "response.output_item.done", "output_index": 0, "item": item(outcome)}),
        json!({"type": format!("response.{}", status(outcome)), "response": body(outcome)}),
    ]
}

/// Adds the position of the only text part to an event.
fn part_event(outcome: &Outcome<'_>, mut event: Value) -> Value {
    event["item_id"] = item_id(outcome).into();
    event["output_index"] = 0.into();
    event["content_index"] = 0.into();
    event
}

fn item(outcome: &Outcome<'_>) -> Value {
    json!({
        "id": item_id(outcome),
        "type": "message",
        "role": "assistant",
        "status": status(outcome),
        "content": [part(outcome.text)],
    })
}

fn item_id(outcome: &Outcome<'_>) -> String {
    format!("msg_{}", outcome.id)
}

fn part(text: &str) -> Value {
    json!({"type": "output_text", "text": text, "annotations": []})
}

const fn status(outcome: &Outcome<'_>) -> &'static str {
    if outcome.is_truncated {
        "incomplete"
    } else {
        "completed"
    }
}
