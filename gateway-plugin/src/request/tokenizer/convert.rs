//! Converts requests of the responses API and of Anthropic's messages API to chat requests, as vLLM does before it renders
//! them.
//!
//! Not here: responses of these APIs (`response`). Unknown tools, items and blocks are kept in a form that the tokenizer
//! rejects, so that the request is compared by its text.

use serde_json::{Map, Value, json};

use crate::request::Api;

/// Start of a text block that Claude Code adds with a new hash for each request. Engines drop it.
const BILLING_HEADER: &str = "x-anthropic-billing-header";

/// Returns the body of the equivalent chat request. `None` if there is none, or if the API is a chat API already.
pub(super) fn chat_request(api: Api, body: &[u8]) -> Option<Vec<u8>> {
    let Value::Object(mut request) = serde_json::from_slice(body).ok()? else {
        return None;
    };
    let mut chat = Map::new();
    match api {
        Api::Responses => responses(&mut request, &mut chat)?,
        Api::Messages => messages(&mut request, &mut chat)?,
        Api::Chat | Api::Completions | Api::SglangGenerate | Api::VllmGenerate => return None,
    }
    for field in [
        "model",
        "stream",
        "user",
        "priority",
        "max_tokens",
        "max_output_tokens",
        "cache_salt",
        "chat_template_kwargs",
    ] {
        if let Some(value) = request.remove(field) {
            chat.entry(field).or_insert(value);
        }
    }
    Some(Value::Object(chat).to_string().into_bytes())
}

fn text<'a>(value: &'a Value, field: &str) -> Option<&'a str> {
    value.get(field)?.as_str()
}

/// Returns a content part for a value that engines render in an unknown way. The type prevents that it is read as text.
fn unknown_part(value: &Value) -> Value {
    json!({"type": "unknown", "value": value})
}

/// Returns a message for an unknown item. It is not the assistant's, because later items would be merged into it and change the prefix.
fn unknown_message(item: &Value) -> Value {
    json!({"role": "tool", "content": [unknown_part(item)]})
}

fn responses(request: &mut Map<String, Value>, chat: &mut Map<String, Value>) -> Option<()> {
    if request
        .get("previous_response_id")
        .is_some_and(|id| !id.is_null())
    {
        // Only the engine that sent the previous response has its messages.
        return None;
    }
    let mut messages = Vec::new();
    if let Some(Value::String(instructions)) =
        request.remove("instructions").filter(|text| text != "")
    {
        messages.push(json!({"role": "system", "content": instructions}));
    }
    match request.remove("input")? {
        Value::String(input) => messages.push(json!({"role": "user", "content": input})),
        Value::Array(items) => {
            let status = items.last().and_then(|item| text(item, "status"));
            if matches!(status, Some("in_progress" | "incomplete")) {
                chat.insert("continue_final_message".to_owned(), true.into());
                chat.insert("add_generation_prompt".to_owned(), false.into());
            }
            let first = messages.len();
            for item in items {
                if response_item(&item, &mut messages, first).is_none() {
                    messages.push(unknown_message(&item));
                }
            }
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::Object(_) => return None,
    }
    chat.insert("messages".to_owned(), messages.into());
    // Unlike for chats, vLLM lets the tokenizer add its special tokens, even if the template has written them already.
    chat.insert("add_special_tokens".to_owned(), true.into());
    if let Some(Value::Array(tools)) = request.remove("tools").filter(|tools| tools != &json!([])) {
        let tool = |mut tool: Value| {
            if text(&tool, "type") != Some("function") {
                return tool;
            }
            tool.as_object_mut()
                .and_then(|function| function.remove("type"));
            json!({"type": "function", "function": tool})
        };
        chat.insert("tools".to_owned(), tools.into_iter().map(tool).collect());
    }
    if let Some(effort) = request
        .get("reasoning")
        .and_then(|reasoning| text(reasoning, "effort"))
    {
        chat.insert("reasoning_effort".to_owned(), effort.into());
    }
    Some(())
}

/// Adds an input item. An assistant message can consist of several items. Returns `None` if the item is unknown.
fn response_item(item: &Value, messages: &mut Vec<Value>, first: usize) -> Option<()> {
    let kind = text(item, "type").unwrap_or("message").to_owned();
    let (field, value) = match kind.as_str() {
        "function_call" => {
            let function = json!({"name": text(item, "name")?, "arguments": text(item, "arguments").unwrap_or_default()});
            let call =
                json!({"id": text(item, "call_id"), "type": "function", "function": function});
            return tool_call(call, messages, first);
        }
        "function_call_output" => {
            let output = item.get("output").cloned();
            messages.push(
                json!({"role": "tool", "content": output, "tool_call_id": text(item, "call_id")}),
            );
            return Some(());
        }
        "reasoning" => (
            "reasoning",
            first_text(item.get("content")).or_else(|| first_text(item.get("summary"))),
        ),
        "message" if text(item, "role") == Some("assistant") => {
            ("content", first_text(item.get("content")))
        }
        "message" => {
            messages.push(json!({"role": text(item, "role")?, "content": item.get("content")}));
            return Some(());
        }
        _ => return None,
    };
    let value = value.unwrap_or_default();
    let previous = messages
        .get_mut(first..)?
        .last_mut()
        .filter(|message| text(message, "role") == Some("assistant"));
    match previous
        .and_then(Value::as_object_mut)
        .filter(|message| !message.contains_key(field))
    {
        Some(message) => drop(message.insert(field.to_owned(), value.into())),
        None => messages.push(json!({"role": "assistant", field: value})),
    }
    Some(())
}

fn tool_call(call: Value, messages: &mut Vec<Value>, first: usize) -> Option<()> {
    let previous = messages
        .get_mut(first..)?
        .last_mut()
        .filter(|message| text(message, "role") == Some("assistant"));
    match previous {
        Some(message) => {
            let calls = message
                .as_object_mut()?
                .entry("tool_calls")
                .or_insert_with(|| json!([]));
            calls.as_array_mut()?.push(call);
        }
        None => messages.push(json!({"role": "assistant", "tool_calls": [call]})),
    }
    Some(())
}

/// Returns the text of the first part, or the whole text if there are no parts.
fn first_text(content: Option<&Value>) -> Option<String> {
    match content? {
        Value::String(text) => Some(text.clone()),
        Value::Array(parts) => parts
            .first()
            .and_then(|part| text(part, "text"))
            .map(str::to_owned),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::Object(_) => None,
    }
}

fn messages(request: &mut Map<String, Value>, chat: &mut Map<String, Value>) -> Option<()> {
    let mut messages = Vec::new();
    if let Some(system) = request.get("system").and_then(system_text) {
        messages.push(json!({"role": "system", "content": system}));
    }
    let Value::Array(given) = request.remove("messages")? else {
        return None;
    };
    for message in given {
        match (text(&message, "role"), message.get("content")) {
            (Some("system"), Some(content)) => {
                messages.extend(
                    system_text(content).map(|text| json!({"role": "system", "content": text})),
                );
            }
            (Some(role), Some(content @ Value::String(_))) => {
                messages.push(json!({"role": role, "content": content}))
            }
            (Some(role), Some(Value::Array(blocks))) => blocks_message(role, blocks, &mut messages),
            _ => messages.push(unknown_message(&message)),
        }
    }
    chat.insert("messages".to_owned(), messages.into());
    if let Some(Value::Array(tools)) = request.remove("tools") {
        let tool = |tool: Value| {
            let Some(name) = text(&tool, "name") else {
                return tool;
            };
            let mut function = json!({"name": name, "description": tool.get("description"),
                "parameters": tool.get("input_schema")});
            for field in ["strict", "defer_loading"] {
                if let Some(value) = tool.get(field).filter(|value| !value.is_null()) {
                    function[field] = value.clone();
                }
            }
            json!({"type": "function", "function": function})
        };
        chat.insert("tools".to_owned(), tools.into_iter().map(tool).collect());
    }
    let effort = request
        .get("output_config")
        .and_then(|config| text(config, "effort"));
    let is_disabled = request
        .get("thinking")
        .and_then(|thinking| text(thinking, "type"))
        == Some("disabled");
    if let Some(effort) = if is_disabled { Some("none") } else { effort } {
        chat.insert("reasoning_effort".to_owned(), effort.into());
    }
    if let Some(user) = request
        .get("metadata")
        .and_then(|metadata| text(metadata, "user_id"))
    {
        chat.insert("user".to_owned(), user.into());
    }
    Some(())
}

/// Returns the text of a system prompt. `None` if it is empty.
fn system_text(content: &Value) -> Option<String> {
    let is_kept = |text: &&str| !text.starts_with(BILLING_HEADER);
    let joined = match content {
        Value::String(text) => text.clone(),
        Value::Array(blocks) => blocks
            .iter()
            .filter_map(|block| text(block, "text"))
            .filter(is_kept)
            .collect(),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::Object(_) => return None,
    };
    Some(joined).filter(|text| !text.is_empty())
}

/// Adds a message of content blocks. Results of tools become messages of their own, before the message.
fn blocks_message(role: &str, blocks: &[Value], messages: &mut Vec<Value>) {
    let (mut parts, mut calls, mut reasoning) = (Vec::new(), Vec::new(), String::new());
    for block in blocks {
        match text(block, "type").unwrap_or_default() {
            "text" => parts.extend(
                text(block, "text")
                    .filter(|text| !text.is_empty())
                    .map(|text| json!({"type": "text", "text": text})),
            ),
            "thinking" => reasoning.push_str(text(block, "thinking").unwrap_or_default()),
            "redacted_thinking" => {}
            "tool_use" => {
                let arguments = block
                    .get("input")
                    .map_or_else(|| "{}".to_owned(), Value::to_string);
                let function = json!({"name": text(block, "name").unwrap_or_default(), "arguments": arguments});
                calls.push(
                    json!({"id": text(block, "id").unwrap_or_default(), "type": "function", "function": function}),
                );
            }
            "tool_result" if role == "user" => {
                let result = tool_result(block.get("content"));
                let id = text(block, "tool_use_id").unwrap_or_default();
                messages.push(json!({"role": "tool", "tool_call_id": id, "content": result}));
            }
            _ => parts.push(other_part(block)),
        }
    }
    let mut message = json!({"role": role});
    if !reasoning.is_empty() {
        message["reasoning"] = reasoning.into();
    }
    if !calls.is_empty() {
        message["tool_calls"] = calls.into();
    }
    match (&mut parts[..], role) {
        ([], "user") => return,
        ([], _) => {}
        ([only], _) if text(only, "type") == Some("text") => {
            message["content"] = only["text"].take()
        }
        _ => message["content"] = parts.into(),
    }
    messages.push(message);
}

/// Returns the content of a tool's result: a string if it consists of text, otherwise parts.
fn tool_result(content: Option<&Value>) -> Value {
    fn plain(item: &Value) -> Option<&str> {
        text(item, "text").filter(|_| text(item, "type") == Some("text"))
    }
    match content {
        None | Some(Value::Null) => "".into(),
        Some(Value::String(result)) => result.as_str().into(),
        Some(Value::Array(items)) => match items.iter().map(plain).collect::<Option<Vec<_>>>() {
            Some(texts) => texts.join("\n").into(),
            None => items
                .iter()
                .map(|item| plain(item).map_or_else(|| other_part(item), Value::from))
                .collect(),
        },
        Some(other) => json!([unknown_part(other)]),
    }
}

/// Returns the part for a block whose token ids are unknown.
fn other_part(block: &Value) -> Value {
    match text(block, "type") {
        Some("image") => json!({"type": "image_url", "image_url": block.get("source")}),
        _ => unknown_part(block),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chat(api: Api, request: &Value) -> Option<Value> {
        chat_request(api, request.to_string().as_bytes())
            .map(|body| serde_json::from_slice(&body).expect("JSON"))
    }

    #[test]
    fn all_apis_have_the_same_messages() {
        let call = json!({"id": "c1", "type": "function", "function": {"name": "f", "arguments": "{\"a\":1}"}});
        let tool = json!({"type": "function", "function": {"name": "f", "description": "d", "parameters": {"type": "object"}}});
        let expected = json!([
            {"role": "system", "content": "be brief"},
            {"role": "user", "content": "hi"},
            {"role": "assistant", "reasoning": "hm", "content": "let me see", "tool_calls": [call]},
            {"role": "tool", "content": "ok", "tool_call_id": "c1"},
            {"role": "user", "content": "and?"},
        ]);
        let responses = json!({"model": "m", "instructions": "be brief", "stream": true, "input": [
            {"role": "user", "content": "hi"},
            {"type": "reasoning", "summary": [], "content": [{"type": "reasoning_text", "text": "hm"}]},
            {"type": "message", "role": "assistant", "content": [{"type": "output_text", "text": "let me see"}]},
            {"type": "function_call", "call_id": "c1", "name": "f", "arguments": "{\"a\":1}"},
            {"type": "function_call_output", "call_id": "c1", "output": "ok"},
            {"role": "user", "content": "and?"},
        ], "tools": [{"type": "function", "name": "f", "description": "d", "parameters": {"type": "object"}}]});
        let messages = json!({"model": "m", "stream": true, "max_tokens": 9, "system": [
            {"type": "text", "text": "x-anthropic-billing-header: 1a2b"}, {"type": "text", "text": "be brief"},
        ], "messages": [
            {"role": "user", "content": "hi"},
            {"role": "assistant", "content": [
                {"type": "thinking", "thinking": "hm", "signature": ""}, {"type": "text", "text": "let me see"},
                {"type": "tool_use", "id": "c1", "name": "f", "input": {"a": 1}},
            ]},
            {"role": "user", "content": [
                {"type": "tool_result", "tool_use_id": "c1", "content": [{"type": "text", "text": "ok"}]},
                {"type": "text", "text": "and?"},
            ]},
        ], "tools": [{"name": "f", "description": "d", "input_schema": {"type": "object"}}]});
        for (api, request) in [(Api::Responses, responses), (Api::Messages, messages)] {
            let chat = chat(api, &request).expect("a conversation");
            assert_eq!(chat["messages"], expected, "{api:?}");
            assert_eq!(
                chat["add_special_tokens"] == true,
                api == Api::Responses,
                "{api:?}"
            );
            assert_eq!(
                (&chat["tools"][0], &chat["model"], &chat["stream"]),
                (&tool, &json!("m"), &json!(true))
            );
        }
    }

    #[test]
    fn unsupported_requests_have_no_conversion() {
        assert!(
            chat(
                Api::Responses,
                &json!({"input": "x", "previous_response_id": "resp_1"})
            )
            .is_none()
        );
        assert!(chat(Api::Messages, &json!([])).is_none());
        assert!(chat(Api::Chat, &json!({"messages": []})).is_none());
        assert!(
            chat(
                Api::Responses,
                &json!({"input": "x", "previous_response_id": null})
            )
            .is_some()
        );
    }
}
