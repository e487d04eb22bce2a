//! Converts the messages of a chat request to the values that the engine passes to templates.
//!
//! The order of fields matters, because some templates write whole objects as JSON. The rules are those of
//! `parse_chat_messages` in [vLLM](https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/renderers/chat_utils.py) and
//! of `process_content_for_template_format` in
//! [SGLang](https://github.com/sgl-project/sglang/blob/v0.5.23/python/sglang/srt/parser/jinja_template_utils.py).

use serde_json::Value;

use super::content_format::ContentFormat;
use super::fields::{message, object, set_present, take, take_list, take_text, text_part, texts};
use super::template::Template;
use super::tools;
use crate::EngineDialect;
use crate::request::Unscorable;

/// Start of a line that Claude Code adds to its system prompt, with a new hash for each request. vLLM drops it.
pub(super) const BILLING_HEADER: &str = "x-anthropic-billing-header";

/// Converts the field `messages` of a request.
pub(super) fn for_template(
    engine: EngineDialect,
    template: &Template,
    messages: Vec<Value>,
) -> Result<Vec<Value>, Unscorable> {
    if messages.is_empty() {
        return Err(Unscorable::Shape);
    }
    let format = template.formats.of(engine);
    let convert = |mut given: Value| {
        let role = take_text(&mut given, "role").ok_or(Unscorable::Shape)?;
        match engine {
            EngineDialect::Vllm => for_vllm(&role, given, format),
            EngineDialect::Sglang => for_sglang(&role.to_lowercase(), given, format),
        }
    };
    let messages = messages.into_iter().map(convert);
    let messages = messages.collect::<Result<_, _>>()?;
    if engine == EngineDialect::Vllm && !template.has_developer {
        without_developer(messages)
    } else {
        Ok(messages)
    }
}

fn for_vllm(role: &str, mut given: Value, format: ContentFormat) -> Result<Value, Unscorable> {
    let mut texts = texts(take(&mut given, "content"))?;
    if role == "system" {
        texts = texts.into_iter().filter_map(without_billing).collect();
    }
    let content = match format {
        ContentFormat::Text => {
            texts.retain(|text| !text.is_empty());
            texts.join("\n").into()
        }
        // Most templates expect the result of a tool as a string.
        ContentFormat::Parts if role == "tool" => texts.join("\n").into(),
        ContentFormat::Parts => texts.into_iter().map(text_part).collect::<Value>(),
    };
    let mut out = message(role, content);
    if role == "assistant" {
        let calls = take_list(&mut given, "tool_calls");
        if !calls.is_empty() {
            out["tool_calls"] = calls.into_iter().map(vllm_call).collect();
        }
        let reasoning = take_text(&mut given, "reasoning")
            .or_else(|| take_text(&mut given, "reasoning_content"));
        set_present(&mut out, "reasoning", reasoning.clone().into());
        set_present(&mut out, "reasoning_content", reasoning.into());
    } else if role == "tool" {
        set_present(&mut out, "tool_call_id", take(&mut given, "tool_call_id"));
    }
    for field in ["name", "task"] {
        set_present(&mut out, field, take_text(&mut given, field).into());
    }
    if role == "developer" {
        out["tools"] = take(&mut given, "tools");
    }
    Ok(out)
}

fn without_billing(text: String) -> Option<String> {
    if !text.starts_with(BILLING_HEADER) {
        return Some(text);
    }
    let (_, rest) = text.split_once('\n')?;
    (!rest.is_empty()).then(|| rest.to_owned())
}

fn vllm_call(mut call: Value) -> Value {
    if let Some(function @ Value::Object(_)) = call.get_mut("function") {
        function["arguments"] = tools::arguments(take(function, "arguments"));
    }
    call
}

/// Puts the fields of the tool calls and tools in the messages of a request into the order of vLLM's validation.
pub(super) fn order_fields(request: &mut Value) {
    for message in items(request, "messages") {
        for call in items(message, "tool_calls") {
            order(call, &["id", "function", "type"], &["arguments", "name"]);
        }
        for tool in items(message, "tools") {
            order(
                tool,
                &["function", "type"],
                &["name", "description", "parameters", "strict"],
            );
        }
    }
}

fn items<'a>(object: &'a mut Value, field: &str) -> &'a mut [Value] {
    let list = object.get_mut(field).and_then(Value::as_array_mut);
    list.map(Vec::as_mut_slice).unwrap_or_default()
}

/// Moves the fields `first` of an object to its start, and the fields `of_function` to the start of its function.
fn order(object: &mut Value, first: &[&str], of_function: &[&str]) {
    let Value::Object(fields) = object else {
        return;
    };
    for field in first.iter().rev() {
        if let Some((field, value)) = fields.shift_remove_entry(*field) {
            fields.shift_insert(0, field, value);
        }
    }
    if let Some(function) = fields.get_mut("function") {
        order(function, of_function, &[]);
    }
}

fn for_sglang(role: &str, mut given: Value, format: ContentFormat) -> Result<Value, Unscorable> {
    let mut content = take(&mut given, "content");
    // Unlike vLLM, SGLang never converts a string to parts.
    let has_parts = format == ContentFormat::Parts && content.is_array();
    if let Some(parts) = content.as_array_mut() {
        parts.retain(|part| part["type"] != "thinking" && part["type"] != "reasoning");
    }
    let texts = texts(content)?;
    let content = if has_parts && role != "tool" {
        texts.into_iter().map(text_part).collect::<Value>()
    } else {
        texts.join(" ").into()
    };
    if role == "user" {
        return Ok(message(role, content));
    }
    let mut out = object([("role", role.into())]);
    // Parts become the last field.
    let (first, last) = if has_parts {
        (Value::Null, content)
    } else {
        (content, Value::Null)
    };
    set_present(&mut out, "content", first);
    for field in ["tool_call_id", "name", "phase", "reasoning_content"] {
        set_present(&mut out, field, take(&mut given, field));
    }
    if let Value::Array(calls) = take(&mut given, "tool_calls") {
        out["tool_calls"] = calls.into_iter().map(sglang_call).collect();
    }
    if let Value::Array(tools) = take(&mut given, "tools") {
        let convert = |tool| tools::convert(EngineDialect::Sglang, tool);
        out["tools"] = tools.into_iter().map(convert).collect::<Result<_, _>>()?;
    }
    set_present(&mut out, "prefix", take(&mut given, "prefix"));
    set_present(&mut out, "content", last);
    Ok(out)
}

fn sglang_call(mut call: Value) -> Value {
    let mut given = take(&mut call, "function");
    let function = object([
        ("name", take(&mut given, "name")),
        ("arguments", tools::arguments(take(&mut given, "arguments"))),
    ]);
    object([
        ("id", take(&mut call, "id")),
        ("index", take(&mut call, "index")),
        ("type", "function".into()),
        ("function", function),
    ])
}

/// Replaces the role `developer` by `system`, and then merges all system messages into one at the start, as
/// `safe_apply_chat_template` in [vLLM](https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/renderers/hf.py) does. A
/// conversation without this role stays as it is.
fn without_developer(mut messages: Vec<Value>) -> Result<Vec<Value>, Unscorable> {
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
        merged.push(texts(take(&mut system, "content"))?.join("\n"));
    }
    merged.retain(|text| !text.is_empty());
    messages.insert(0, message("system", merged.join("\n\n")));
    Ok(messages)
}
