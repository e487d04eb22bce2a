//! Events and bodies of the responses API and of the messages API.
//!
//! A stream of the responses API ends with an event that contains the whole response, so its other events are not read.
//! The messages API has no final event of this kind.

use serde_json::Value;

use super::Part;
use crate::request::Answer;
use crate::request::json::Document;

fn text<'a>(value: &'a Value, field: &str) -> &'a str {
    value.get(field).and_then(Value::as_str).unwrap_or_default()
}

fn number(value: &Value, field: &str) -> Option<u64> {
    value.get(field)?.as_u64()
}

/// Returns whether an event is an error. Engines build these APIs on the chat API, and can pass on
/// its errors unchanged.
fn is_error(event: &Value) -> bool {
    event.get("error").is_some_and(|error| !error.is_null())
        || [text(event, "type"), text(event, "object")].contains(&"error")
}

/// Returns the ID of the response in an event or a body of the responses API.
pub(super) fn response_id(event: &[u8]) -> Option<String> {
    let document = Document::of(event);
    let [response] = document.root().fields(["response"]);
    let [id] = response.or(document.root()).fields(["id"]);
    id.string().map(Into::into)
}

/// Reads an event or a body of the responses API.
pub(super) fn response(event: &Value, answer: &mut Answer) -> Part {
    let kind = text(event, "type");
    let whole = match kind {
        "response.completed" | "response.incomplete" => event.get("response"),
        "" => Some(event).filter(|event| event.get("output").is_some()),
        _ => None,
    };
    let has_error = kind == "response.failed" || is_error(event);
    let Some(whole) = whole else {
        return Part {
            has_begun: kind.ends_with(".delta"),
            has_output: kind.ends_with(".delta"),
            has_error,
            ..Part::default()
        };
    };
    let items = whole.get("output").and_then(Value::as_array);
    items
        .into_iter()
        .flatten()
        .for_each(|item| answer.item(item));
    if text(whole, "status") == "completed" {
        answer.finish();
    }
    let usage = whole.get("usage");
    let cached_tokens =
        usage.and_then(|usage| number(usage.get("input_tokens_details")?, "cached_tokens"));
    let prompt_tokens = usage.and_then(|usage| number(usage, "input_tokens"));
    Part {
        is_aborted: matches!(text(whole, "status"), "incomplete" | "cancelled"),
        has_finish_reason: false,
        has_begun: true,
        has_output: false,
        has_error: has_error || text(whole, "status") == "failed",
        prompt_tokens,
        cached_tokens,
        output_tokens: usage.and_then(|usage| number(usage, "output_tokens")),
    }
}

/// Reads an event or a body of the messages API.
pub(super) fn message(event: &Value, answer: &mut Answer) -> Part {
    let mut part = Part {
        has_begun: true,
        has_error: is_error(event),
        // The number in `message_start` is a placeholder, and is not read.
        output_tokens: event
            .get("usage")
            .and_then(|usage| number(usage, "output_tokens")),
        ..Part::default()
    };
    let mut reported = event.get("usage");
    match text(event, "type") {
        "message_start" => {
            part.has_begun = false;
            reported = event
                .get("message")
                .and_then(|message| message.get("usage"));
        }
        "content_block_start" => {
            let content = event.get("content_block").unwrap_or(&Value::Null);
            // A server can open an empty block of text before it has a token.
            part.has_begun = text(content, "type") != "text" || !text(content, "text").is_empty();
            answer.item(content);
        }
        "content_block_delta" => {
            part.has_output = true;
            let delta = event.get("delta").unwrap_or(&Value::Null);
            match text(delta, "type") {
                "text_delta" => answer.continue_item("text", text(delta, "text")),
                "thinking_delta" => answer.continue_item("thinking", text(delta, "thinking")),
                "input_json_delta" => answer.continue_item("input", text(delta, "partial_json")),
                // These are not part of the text view.
                "signature_delta" | "citations_delta" => {}
                _ => answer.close(),
            }
        }
        "message_delta"
            if event
                .get("delta")
                .is_some_and(|delta| !text(delta, "stop_reason").is_empty()) =>
        {
            answer.finish()
        }
        "message" => {
            part.is_aborted = text(event, "stop_reason").is_empty();
            let blocks = event.get("content").and_then(Value::as_array);
            blocks
                .into_iter()
                .flatten()
                .for_each(|content| answer.item(content));
            answer.finish();
        }

        _ => part.has_begun = false,
    }
    if let Some(usage) = reported {
        part.cached_tokens = number(usage, "cache_read_input_tokens");
        let created = number(usage, "cache_creation_input_tokens").unwrap_or(0);
        part.prompt_tokens = number(usage, "input_tokens").map(|input| {
            input
                .saturating_add(part.cached_tokens.unwrap_or(0))
                .saturating_add(created)
        });
    }
    part
}
