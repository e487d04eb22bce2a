//! The script of the workers: for each question, two tool calls that read a file, then an answer.
//!
//! A response depends only on its request, so a conversation also continues at a wrong worker.

use serde_json::{Value, json};

use crate::kit::*;

pub(crate) const QUESTIONS: [&str; 2] = ["What is in the first files?", "And in the other ones?"];
pub(crate) const CALLS_PER_QUESTION: usize = 2;
/// The file of each tool call.
pub(crate) const FILES: [&str; 4] = ["a.txt", "picture.png", "b.txt", "c.txt"];
pub(crate) const ANSWER: &str = "The files contain numbered lines.";

/// Returns whether a request is a turn of the conversation. Others ask for a title, for example.
pub(crate) fn is_turn(body: &Value) -> bool {
    body["tools"].get(0).is_some()
}

pub(crate) fn respond(request: &Recorded) -> Vec<Step> {
    let text = String::from_utf8_lossy(&request.body);
    let body: Value = serde_json::from_str(&text).unwrap_or_default();
    let questions = QUESTIONS.iter().filter(|one| text.contains(*one)).count();
    let call = (0..questions * CALLS_PER_QUESTION)
        .find(|nth| !text.contains(&call_id(*nth)))
        .filter(|_| is_turn(&body));
    // An image counts as 1,000 tokens, whatever the length of its base64 text.
    let bytes = |part: &str| match part.contains(' ') {
        true => part.len(),
        false => part.len().min(4_000),
    };
    let tokens = text.split('"').map(bytes).sum::<usize>() / 4;
    stream(request, call, tokens)
}

/// Returns a stream with a tool call, or else with the answer.
pub(crate) fn stream(request: &Recorded, call: Option<usize>, tokens: usize) -> Vec<Step> {
    let target = request.head.split([' ', '?']).nth(1);
    let events = match target {
        Some("/v1/responses") => responses(call, tokens),
        Some("/v1/messages") => messages(call, tokens),
        Some(CHAT) => return chat(),
        _ => return vec![reply("404 Not Found", "application/json", "{}")],
    };
    let event = |event: &Value| {
        let kind = event["type"].as_str().expect("a type");
        format!("event: {kind}\ndata: {event}\n\n")
    };
    let stream: String = events.iter().map(event).collect();
    vec![reply("200 OK", "text/event-stream", &stream)]
}

fn chat() -> Vec<Step> {
    let chunk = |delta: Value, finish_reason: Option<&str>| {
        let choice = json!({"index": 0, "delta": delta, "finish_reason": finish_reason});
        let chunk = json!({"id": "c", "object": "chat.completion.chunk", "created": 1, "model": MODEL, "choices": [choice]});
        format!("data: {chunk}\n\n")
    };
    let first = chunk(json!({"role": "assistant", "content": ANSWER}), None);
    vec![
        sse_head(),
        raw(&(first + &chunk(json!({}), Some("stop")) + DONE)),
    ]
}

fn call_id(nth: usize) -> String {
    format!("call_covey_{nth}")
}

/// Returns the events of OpenAI's Responses API, with Codex's tools.
fn responses(call: Option<usize>, tokens: usize) -> Vec<Value> {
    let (item, delta) = match call {
        Some(nth) => {
            let (name, arguments) = match FILES[nth] {
                file if file.ends_with(".png") => ("view_image", json!({"path": file})),
                file => ("exec_command", json!({"cmd": format!("cat {file}")})),
            };
            let arguments = arguments.to_string();
            (
                json!({"type": "function_call", "id": format!("fc_{nth}"), "call_id": call_id(nth),
                    "name": name, "arguments": arguments}),
                json!({"type": "response.function_call_arguments.delta", "output_index": 0, "delta": arguments}),
            )
        }
        None => (
            json!({"type": "message", "id": format!("msg_{tokens}"), "role": "assistant",
                "content": [{"type": "output_text", "text": ANSWER, "annotations": []}]}),
            json!({"type": "response.output_text.delta", "output_index": 0, "content_index": 0, "delta": ANSWER}),
        ),
    };
    let id = format!("resp_{tokens}");
    let usage = json!({"input_tokens": tokens, "output_tokens": 10, "total_tokens": tokens + 10});
    vec![
        json!({"type": "response.created", "response": {"id": id, "status": "in_progress", "output": []}}),
        json!({"type": "response.output_item.added", "output_index": 0, "item": item}),
        delta,
        json!({"type": "response.output_item.done", "output_index": 0, "item": item}),
        json!({"type": "response.completed",
            "response": {"id": id, "status": "completed", "output": [item], "usage": usage}}),
    ]
}

/// Returns the events of Anthropic's Messages API, with Claude Code's tools.
fn messages(call: Option<usize>, tokens: usize) -> Vec<Value> {
    let (block, delta, stop_reason) = match call {
        Some(nth) => (
            json!({"type": "tool_use", "id": call_id(nth), "name": "Read", "input": {}}),
            json!({"type": "input_json_delta", "partial_json": json!({"file_path": FILES[nth]}).to_string()}),
            "tool_use",
        ),
        None => (
            json!({"type": "text", "text": ""}),
            json!({"type": "text_delta", "text": ANSWER}),
            "end_turn",
        ),
    };
    let usage = |output| json!({"input_tokens": tokens, "output_tokens": output});
    vec![
        json!({"type": "message_start", "message": {"id": format!("msg_{tokens}"), "type": "message",
            "role": "assistant", "model": MODEL, "content": [], "usage": usage(0)}}),
        json!({"type": "content_block_start", "index": 0, "content_block": block}),
        json!({"type": "content_block_delta", "index": 0, "delta": delta}),
        json!({"type": "content_block_stop", "index": 0}),
        json!({"type": "message_delta", "delta": {"stop_reason": stop_reason}, "usage": usage(10)}),
        json!({"type": "message_stop"}),
    ]
}
