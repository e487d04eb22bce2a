//! Converts a request of the responses API to the chat request that the engine renders.
//!
//! The rules are those of
//! [vLLM](https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/entrypoints/openai/responses/utils.py) and of
//! `_make_request` in
//! [SGLang](https://github.com/sgl-project/sglang/blob/v0.5.23/python/sglang/srt/entrypoints/openai/serving_responses.py).

use serde_json::{Value, json};

use super::dialect::Dialect;
use super::fields::{
    message, non_empty, object, set_present, take, take_list, take_text, text_part, texts,
};
use super::tools;
use crate::EngineDialect::{self, Sglang, Vllm};
use crate::request::Unscorable;

/// Line with which SGLang starts a developer message.
const DEVELOPER_LABEL: &str = "Developer instructions:";
/// Start of the `encrypted_content` in which SGLang compresses reasoning.
const SGLANG_REASONING: &str = "sglang-reasoning-";

/// Returns the body of the equivalent chat request.
pub(super) fn to_chat(dialect: Dialect, mut request: Value) -> Result<Value, Unscorable> {
    let engine = dialect.engine;
    if !request["previous_response_id"].is_null() {
        // Only the engine that sent the previous response has its messages.
        return Err(Unscorable::Shape);
    }
    let items = match take(&mut request, "input") {
        Value::String(text) => vec![message("user", text)],
        Value::Array(items) => items,
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::Object(_) => {
            return Err(Unscorable::Shape);
        }
    };
    let is_continued = engine == Vllm && items.last().is_some_and(is_incomplete);
    let instructions = non_empty(&request["instructions"]);
    let mut messages = Vec::from_iter(instructions.map(|text| message("system", text)));
    for item in items {
        if let Some(message) = item_to_message(engine, item)? {
            append(engine, &mut messages, message);
        }
    }
    if engine == Sglang && dialect.merges_system {
        merge_system(&mut messages)?;
    }
    let effort = match request["reasoning"].get("effort") {
        Some(effort) => effort.clone(),
        None if engine == Sglang && request["reasoning"].is_object() => "medium".into(),
        None => Value::Null,
    };
    let options = take(&mut request, "chat_template_kwargs");
    Ok(object([
        ("messages", messages.into()),
        ("tools", tools(engine, take_list(&mut request, "tools"))),
        (
            "tool_choice",
            tool_choice(take(&mut request, "tool_choice")),
        ),
        ("reasoning_effort", effort),
        ("chat_template_kwargs", options),
        ("continue_final_message", is_continued.into()),
        // Unlike for chats, vLLM lets the tokenizer add its special tokens, even if the template has written them.
        ("add_special_tokens", (engine == Vllm).into()),
    ]))
}

fn kind(item: &Value) -> &str {
    item["type"].as_str().unwrap_or("message")
}

fn is_incomplete(item: &Value) -> bool {
    matches!(kind(item), "message" | "reasoning")
        && matches!(item["status"].as_str(), Some("in_progress" | "incomplete"))
}

/// Returns the message for an input item; `None` if the engine drops the item.
fn item_to_message(engine: EngineDialect, mut item: Value) -> Result<Option<Value>, Unscorable> {
    let assistant = |field, value| object([("role", "assistant".into()), (field, value)]);
    let call = |item: &mut Value, name, arguments| {
        let call = tools::call(take(item, "call_id"), name, arguments);
        assistant("tool_calls", vec![call].into())
    };
    Ok(Some(match kind(&item) {
        "message" => plain_message(engine, item)?,
        "function_call" => {
            let name = match non_empty(&item["namespace"]) {
                Some(namespace) if engine == Vllm => flat_name(namespace, &item),
                _ => take(&mut item, "name"),
            };
            let arguments = take(&mut item, "arguments");
            call(&mut item, name, arguments)
        }
        "custom_tool_call" => {
            let input = take_text(&mut item, "input").unwrap_or_default();
            let name = take(&mut item, "name");
            call(&mut item, name, object([("input", input.into())]))
        }
        "function_call_output" | "custom_tool_call_output" => {
            let output = take(&mut item, "output");
            let mut result = match engine {
                Vllm => message("tool", output),
                Sglang => message("tool", texts(output)?.concat()),
            };
            result["tool_call_id"] = take(&mut item, "call_id");
            result
        }
        "reasoning" => match reasoning(engine, item)? {
            Some(text) => assistant("reasoning_content", text.into()),
            None => return Ok(None),
        },
        _ => return Err(Unscorable::Shape),
    }))
}

fn plain_message(engine: EngineDialect, mut item: Value) -> Result<Value, Unscorable> {
    let role = take_text(&mut item, "role").ok_or(Unscorable::Shape)?;
    let mut content = take(&mut item, "content");
    let mut out = match (engine, role.as_str()) {
        // vLLM drops all parts but the first, and all other fields.
        (Vllm, "assistant") => return Ok(message(&role, texts(content)?.into_iter().next())),
        (Sglang, "developer") => {
            let first = if let Value::Array(parts) = &mut content {
                parts.iter_mut().find_map(|part| part.get_mut("text"))
            } else {
                Some(&mut content)
            };
            let Some(Value::String(text)) = first else {
                return Err(Unscorable::Shape);
            };
            *text = format!("{DEVELOPER_LABEL}\n{text}");
            message("system", content)
        }
        (Vllm | Sglang, _) => message(&role, content),
    };
    for field in ["name", "phase"] {
        set_present(&mut out, field, take(&mut item, field));
    }
    Ok(out)
}

/// Returns the text of a reasoning item; `None` if the engine drops the item.
fn reasoning(engine: EngineDialect, mut item: Value) -> Result<Option<String>, Unscorable> {
    let content = texts(take(&mut item, "content"))?;
    let summary = texts(take(&mut item, "summary"))?;
    if engine == Vllm {
        let first = content.into_iter().chain(summary).next();
        return Ok(Some(first.unwrap_or_default()));
    }
    for mut texts in [summary, content] {
        texts.retain(|text| !text.is_empty());
        if !texts.is_empty() {
            return Ok(Some(texts.join("\n")));
        }
    }
    match item["encrypted_content"].as_str() {
        Some(packed) if packed.starts_with(SGLANG_REASONING) => Err(Unscorable::Shape),
        _ => Ok(None),
    }
}

/// Appends a message. One turn of the assistant can consist of several items, which become one message.
fn append(engine: EngineDialect, messages: &mut Vec<Value>, mut new: Value) {
    let has = |message: &Value, field: &str| message.get(field).is_some();
    let continues = |last: &Value| match engine {
        Vllm => ["content", "reasoning_content"]
            .into_iter()
            .all(|field| !has(last, field) || !has(&new, field)),
        Sglang => {
            last["phase"] == new["phase"] || !has(last, "content") && !has(last, "tool_calls")
        }
    };
    let is_same_turn = |last: &&mut Value| {
        last["role"] == "assistant" && new["role"] == "assistant" && continues(last)
    };
    let Some(last) = messages.last_mut().filter(is_same_turn) else {
        messages.push(new);
        return;
    };
    set_present(last, "phase", take(&mut new, "phase"));
    for (field, separator) in [
        ("content", "\n\n"),
        ("reasoning_content", "\n"),
        ("tool_calls", ""),
    ] {
        let joined = join(take(last, field), take(&mut new, field), separator);
        set_present(last, field, joined);
    }
}

/// Joins two strings or lists. A string next to a list becomes a part.
fn join(first: Value, second: Value, separator: &str) -> Value {
    let list = |value| match value {
        Value::Array(items) => items,
        Value::String(text) => vec![text_part(text)],
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::Object(_) => vec![value],
    };
    match (first, second) {
        (only, Value::Null) | (Value::Null, only) => only,
        (only, empty) | (empty, only) if empty == "" => only,
        (Value::String(first), Value::String(second)) => (first + separator + &second).into(),
        (first, second) => {
            let mut items = list(first);
            items.extend(list(second));
            items.into()
        }
    }
}

/// Merges all system messages into one at the start.
fn merge_system(messages: &mut Vec<Value>) -> Result<(), Unscorable> {
    let mut merged = Vec::new();
    for mut system in messages.extract_if(.., |message| message["role"] == "system") {
        merged.extend(texts(take(&mut system, "content"))?);
    }
    if !merged.is_empty() {
        messages.insert(0, message("system", merged.join("\n\n")));
    }
    Ok(())
}

/// Returns the tools of the chat request. Built-in tools, such as `web_search`, are not rendered.
fn tools(engine: EngineDialect, given: Vec<Value>) -> Value {
    if given.is_empty() {
        return Value::Null;
    }
    let mut out = Vec::new();
    for mut tool in given {
        match kind(&tool) {
            "function" => out.push(function(engine, tool)),
            "custom" => out.push(function(engine, custom_as_function(engine, tool))),
            // `get_function_tools` in https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/tool_parsers/utils.py
            // SGLang drops namespaces.
            "namespace" if engine == Vllm => {
                let namespace = take_text(&mut tool, "name").unwrap_or_default();
                for mut member in take_list(&mut tool, "tools") {
                    if kind(&member) == "function" {
                        member["name"] = flat_name(&namespace, &member);
                        out.push(function(engine, member));
                    }
                }
            }
            _ => {}
        }
    }
    out.into()
}

/// Returns vLLM's name for a function in a namespace.
fn flat_name(namespace: &str, function: &Value) -> Value {
    let name = function["name"].as_str().unwrap_or_default();
    format!("{namespace}__{name}").into()
}

fn function(engine: EngineDialect, mut tool: Value) -> Value {
    let fields = ["name", "description", "parameters", "strict"];
    let mut function = object(fields.map(|field| (field, take(&mut tool, field))));
    match engine {
        Vllm => function["defer_loading"] = take(&mut tool, "defer_loading"),
        Sglang => function["strict"] = (function["strict"] == true).into(),
    }
    tools::of_function(function)
}

/// Converts a tool whose input is free text to a function with one string parameter.
fn custom_as_function(engine: EngineDialect, mut tool: Value) -> Value {
    let mut description = take(&mut tool, "description");
    let format = &tool["format"];
    // `custom_tool_description` in
    // https://github.com/sgl-project/sglang/blob/v0.5.23/python/sglang/srt/entrypoints/openai/responses_adapters.py
    if engine == Sglang && format["type"] == "grammar" {
        let syntax = non_empty(&format["syntax"]).unwrap_or("lark");
        let definition = format["definition"].as_str().unwrap_or_default();
        let grammar = format!("The payload must conform to this {syntax} grammar:\n{definition}");
        description = join(description, grammar.into(), "\n\n");
    }
    let input =
        json!({"type": "string", "description": "The freeform text payload for this tool."});
    let parameters = json!({
        "type": "object", "properties": {"input": input}, "required": ["input"], "additionalProperties": false,
    });
    object([
        ("name", take(&mut tool, "name")),
        ("description", description),
        ("parameters", parameters),
    ])
}

/// Returns the `tool_choice` of the chat request. Objects that name no function count as `auto`.
fn tool_choice(mut choice: Value) -> Value {
    match kind(&choice) {
        "function" | "custom" if choice["function"].is_object() => choice,
        "function" | "custom" => tools::of_function(object([("name", take(&mut choice, "name"))])),
        _ if choice.is_object() => Value::Null,
        _ => choice,
    }
}
