//! Parses responses of OpenAI's Responses API and Anthropic's Messages API.
//!
//! A Responses API stream ends with an event that contains the whole response, so output is collected only from that
//! event. The Messages API has no such event, so its output is assembled from the deltas.

use serde_json::Value;

use super::EventSummary;
use crate::request::Completion;
use crate::request::json::Document;

/// Returns a string field, or an empty string if the field is missing.
fn text<'a>(value: &'a Value, field: &str) -> &'a str {
    value.get(field).and_then(Value::as_str).unwrap_or_default()
}

fn number(value: &Value, field: &str) -> Option<u64> {
    value.get(field)?.as_u64()
}

/// Returns whether an event reports an error. Engines implement both APIs on top of the chat API, and may pass on
/// errors in that API's format.
fn is_error(event: &Value) -> bool {
    event.get("error").is_some_and(|error| !error.is_null())
        || [text(event, "type"), text(event, "object")].contains(&"error")
}

/// Returns the response ID from a Responses API event or body.
pub(super) fn response_id(event: &[u8]) -> Option<String> {
    let document = Document::scan(event);
    let [response] = document.root().fields(["response"]);
    let [id] = response.or(document.root()).fields(["id"]);
    id.string().map(Into::into)
}

/// Reads a Responses API event or body. Appends any finished output to `completion`, and returns the status and usage.
pub(super) fn read_responses_event(event: &Value, completion: &mut Completion) -> EventSummary {
    let event_type = text(event, "type");
    let has_error = event_type == "response.failed" || is_error(event);

    let final_response = match event_type {
        "response.completed" | "response.incomplete" => event.get("response"),
        // A non-streaming body is the response itself.
        "" if event.get("output").is_some() => Some(event),
        _ => None,
    };
    let Some(response) = final_response else {
        let is_delta = event_type.ends_with(".delta");
        return EventSummary {
            has_begun: is_delta,
            has_output: is_delta,
            has_error,
            ..EventSummary::default()
        };
    };

    for item in response["output"].as_array().into_iter().flatten() {
        completion.push_item(item);
    }

    let status = text(response, "status");
    if status == "completed" {
        completion.finish();
    }

    let usage = &response["usage"];
    EventSummary {
        is_aborted: matches!(status, "incomplete" | "cancelled"),
        has_finish_reason: true,
        has_begun: true,
        has_output: false,
        has_error: has_error || status == "failed",
        prompt_tokens: number(usage, "input_tokens"),
        cached_tokens: number(&usage["input_tokens_details"], "cached_tokens"),
        output_tokens: number(usage, "output_tokens"),
    }
}

/// Reads a Messages API event or body. Appends its output to `completion`, and returns the status and usage.
pub(super) fn read_messages_event(event: &Value, completion: &mut Completion) -> EventSummary {
    let mut usage = &event["usage"];
    let mut summary = EventSummary {
        has_begun: true,
        has_error: is_error(event),
        // Only the top-level usage has a real output count. The one nested in `message_start` is a placeholder.
        output_tokens: number(usage, "output_tokens"),
        ..EventSummary::default()
    };

    match text(event, "type") {
        "message_start" => {
            summary.has_begun = false;
            usage = &event["message"]["usage"];
        }
        "content_block_start" => {
            let block = &event["content_block"];
            // A server may open an empty text block before it generates the first token.
            summary.has_begun = text(block, "type") != "text" || !text(block, "text").is_empty();
            completion.push_item(block);
        }
        "content_block_delta" => {
            summary.has_output = true;
            append_block_delta(&event["delta"], completion);
        }
        "message_delta" if !text(&event["delta"], "stop_reason").is_empty() => completion.finish(),
        // A non-streaming body.
        "message" => {
            summary.is_aborted = text(event, "stop_reason").is_empty();
            for block in event["content"].as_array().into_iter().flatten() {
                completion.push_item(block);
            }
            completion.finish();
        }
        _ => summary.has_begun = false,
    }

    // In this API, `input_tokens` excludes the tokens that were read from or written to the cache.
    summary.cached_tokens = number(usage, "cache_read_input_tokens");
    let cache_reads = summary.cached_tokens.unwrap_or(0);
    let cache_writes = number(usage, "cache_creation_input_tokens").unwrap_or(0);
    summary.prompt_tokens = number(usage, "input_tokens").map(|input| {
        input
            .saturating_add(cache_reads)
            .saturating_add(cache_writes)
    });

    summary
}

/// Appends a delta to the current content block. An unknown delta type ends the collection of output.
fn append_block_delta(delta: &Value, completion: &mut Completion) {
    match text(delta, "type") {
        "text_delta" => completion.continue_item("text", text(delta, "text")),
        "thinking_delta" => completion.continue_item("thinking", text(delta, "thinking")),
        "input_json_delta" => completion.continue_item("input", text(delta, "partial_json")),
        // Signatures and citations are not part of the hashed prompt.
        "signature_delta" | "citations_delta" => {}
        _ => completion.close(),
    }
}
