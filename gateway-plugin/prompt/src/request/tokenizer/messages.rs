//! Converts the messages of a chat request into the values that the engine passes to the chat template.
//!
//! Field order matters, because some templates print whole objects as JSON. The conversion mirrors
//! `parse_chat_messages` in [vLLM](https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/renderers/chat_utils.py) and
//! `process_content_for_template_format` in
//! [SGLang](https://github.com/sgl-project/sglang/blob/v1.0.1/python/sglang/srt/parser/jinja_template_utils.py).

use serde_json::Value;

use super::content_format::ContentFormat;
use super::fields::{
    content_texts, message, object, set_unless_null, take, take_list, take_text, text_part,
};
use super::template::Template;
use super::tools;
use crate::EngineDialect;
use crate::request::TokenizeError;

/// The prefix of a line that Claude Code adds to its system prompt, with a new hash in every request. vLLM drops this
/// line.
pub(super) const BILLING_HEADER: &str = "x-anthropic-billing-header";

/// Converts a request's `messages` as `engine` does before it renders `template`.
pub(super) fn for_template(
    engine: EngineDialect,
    template: &Template,
    messages: Vec<Value>,
) -> Result<Vec<Value>, TokenizeError> {
    if messages.is_empty() {
        return Err(TokenizeError::Shape);
    }

    let format = template.formats.for_engine(engine);
    let mut converted = Vec::with_capacity(messages.len());
    for mut original in messages {
        let role = take_text(&mut original, "role").ok_or(TokenizeError::Shape)?;
        converted.push(match engine {
            EngineDialect::Vllm => for_vllm(&role, original, format)?,
            EngineDialect::Sglang | EngineDialect::LegacySglang => {
                for_sglang(engine, &role.to_lowercase(), original, format)?
            }
        });
    }

    if engine == EngineDialect::Vllm && !template.has_developer {
        replace_developer_role(converted)
    } else {
        Ok(converted)
    }
}

/// Converts one message as vLLM does: puts the content into `format`, and keeps only the fields known for `role`.
fn for_vllm(
    role: &str,
    mut original: Value,
    format: ContentFormat,
) -> Result<Value, TokenizeError> {
    let mut texts = content_texts(take(&mut original, "content"))?;
    if role == "system" {
        texts = texts.into_iter().filter_map(strip_billing_header).collect();
    }

    let content = match format {
        ContentFormat::Text => {
            texts.retain(|text| !text.is_empty());
            texts.join("\n").into()
        }
        // Most templates expect a tool result to be a string.
        ContentFormat::Parts if role == "tool" => texts.join("\n").into(),
        ContentFormat::Parts => texts.into_iter().map(text_part).collect::<Value>(),
    };
    let mut converted = message(role, content);

    if role == "assistant" {
        let calls = take_list(&mut original, "tool_calls");
        if !calls.is_empty() {
            converted["tool_calls"] = calls.into_iter().map(vllm_call).collect();
        }

        // The reasoning is passed under both its current and its older name.
        let reasoning = take_text(&mut original, "reasoning")
            .or_else(|| take_text(&mut original, "reasoning_content"));
        set_unless_null(&mut converted, "reasoning", reasoning.clone().into());
        set_unless_null(&mut converted, "reasoning_content", reasoning.into());
    } else if role == "tool" {
        set_unless_null(
            &mut converted,
            "tool_call_id",
            take(&mut original, "tool_call_id"),
        );
    }

    for field in ["name", "task"] {
        set_unless_null(
            &mut converted,
            field,
            take_text(&mut original, field).into(),
        );
    }
    if role == "developer" {
        converted["tools"] = take(&mut original, "tools");
    }

    Ok(converted)
}

/// Removes a leading billing header line. Returns `None` if nothing follows that line.
fn strip_billing_header(text: String) -> Option<String> {
    if !text.starts_with(BILLING_HEADER) {
        return Some(text);
    }
    let (_, rest) = text.split_once('\n')?;
    (!rest.is_empty()).then(|| rest.to_owned())
}

/// Parses a tool call's arguments into an object, and leaves the rest of the call unchanged.
fn vllm_call(mut call: Value) -> Value {
    if let Some(function @ Value::Object(_)) = call.get_mut("function") {
        function["arguments"] = tools::parse_arguments(take(function, "arguments"));
    }
    call
}

/// Reorders the fields of the tool calls and tools inside each message, as vLLM's request validation does.
pub(super) fn order_fields(request: &mut Value) {
    for message in items(request, "messages") {
        for call in items(message, "tool_calls") {
            move_to_front(call, &["id", "function", "type"], &["arguments", "name"]);
        }

        for tool in items(message, "tools") {
            move_to_front(
                tool,
                &["function", "type"],
                &["name", "description", "parameters", "strict"],
            );
        }
    }
}

/// Returns the items of an array field, or an empty slice if the field is not an array.
fn items<'a>(object: &'a mut Value, field: &str) -> &'a mut [Value] {
    let list = object.get_mut(field).and_then(Value::as_array_mut);
    list.map(Vec::as_mut_slice).unwrap_or_default()
}

/// Moves the `leading` fields to the front of `object`, and the `function_leading` fields to the front of its nested
/// `function` object.
fn move_to_front(object: &mut Value, leading: &[&str], function_leading: &[&str]) {
    let Value::Object(fields) = object else {
        return;
    };

    for field in leading.iter().rev() {
        if let Some((field, value)) = fields.shift_remove_entry(*field) {
            fields.shift_insert(0, field, value);
        }
    }

    if let Some(function) = fields.get_mut("function") {
        move_to_front(function, function_leading, &[]);
    }
}

/// Converts one message as SGLang does: takes out reasoning parts, puts the content into `format`, and emits the known
/// fields in SGLang's order.
fn for_sglang(
    engine: EngineDialect,
    role: &str,
    mut original: Value,
    format: ContentFormat,
) -> Result<Value, TokenizeError> {
    let mut content = take(&mut original, "content");
    // Unlike vLLM, SGLang never converts a string to parts.
    let has_parts = format == ContentFormat::Parts && content.is_array();
    let reasoning_parts = take_reasoning_parts(&mut content);
    if engine == EngineDialect::Sglang
        && role == "assistant"
        && original["reasoning_content"].is_null()
    {
        original["reasoning_content"] = take_text(&mut original, "reasoning")
            .or(reasoning_parts)
            .into();
    }

    let texts = content_texts(content)?;
    let content = if has_parts && role != "tool" {
        texts.into_iter().map(text_part).collect::<Value>()
    } else {
        texts.join(" ").into()
    };
    if role == "user" {
        return Ok(message(role, content));
    }

    let mut converted = object([("role", role.into())]);

    // String content comes right after the role, but a list of parts comes last.
    let (leading_content, trailing_content) = if has_parts {
        (Value::Null, content)
    } else {
        (content, Value::Null)
    };
    set_unless_null(&mut converted, "content", leading_content);

    for field in ["tool_call_id", "name", "phase", "reasoning_content"] {
        set_unless_null(&mut converted, field, take(&mut original, field));
    }
    if let Value::Array(calls) = take(&mut original, "tool_calls") {
        converted["tool_calls"] = calls.into_iter().map(sglang_call).collect();
    }
    if let Value::Array(tools) = take(&mut original, "tools") {
        let convert = |tool| tools::convert(engine, tool);
        converted["tools"] = tools.into_iter().map(convert).collect::<Result<_, _>>()?;
    }
    set_unless_null(&mut converted, "prefix", take(&mut original, "prefix"));
    set_unless_null(&mut converted, "content", trailing_content);
    Ok(converted)
}

/// Removes the reasoning parts from a message's content. Returns their joined text, if there are any.
fn take_reasoning_parts(content: &mut Value) -> Option<String> {
    let is_reasoning = |part: &mut Value| part["type"] == "thinking" || part["type"] == "reasoning";
    let texts: Vec<String> = content
        .as_array_mut()?
        .extract_if(.., is_reasoning)
        .filter_map(|mut part| {
            take_text(&mut part, "thinking").or_else(|| take_text(&mut part, "text"))
        })
        .collect();
    (!texts.is_empty()).then(|| texts.concat())
}

/// Rebuilds a tool call with SGLang's fields and field order.
fn sglang_call(mut call: Value) -> Value {
    let mut original = take(&mut call, "function");
    let function = object([
        ("name", take(&mut original, "name")),
        (
            "arguments",
            tools::parse_arguments(take(&mut original, "arguments")),
        ),
    ]);
    object([
        ("id", take(&mut call, "id")),
        ("index", take(&mut call, "index")),
        ("type", "function".into()),
        ("function", function),
    ])
}

/// Turns `developer` messages into `system` messages, then merges all system messages into a leading one. Mirrors
/// `safe_apply_chat_template` in [vLLM](https://github.com/vllm-project/vllm/blob/v0.36.0/vllm/renderers/hf.py). A
/// conversation without developer messages is returned unchanged.
fn replace_developer_role(mut messages: Vec<Value>) -> Result<Vec<Value>, TokenizeError> {
    let mut has_developer = false;
    for message in messages.iter_mut().filter_map(Value::as_object_mut) {
        if message["role"] == "developer" {
            message["role"] = "system".into();
            message.shift_remove("tools");
            has_developer = true;
        }
    }

    let is_system = |message: &Value| message["role"] == "system";
    if !has_developer || !messages[1..].iter().any(is_system) {
        return Ok(messages);
    }

    let mut merged = Vec::new();
    for mut system in messages.extract_if(.., |message| is_system(message)) {
        merged.push(content_texts(take(&mut system, "content"))?.join("\n"));
    }
    merged.retain(|text| !text.is_empty());

    messages.insert(0, message("system", merged.join("\n\n")));
    Ok(messages)
}
