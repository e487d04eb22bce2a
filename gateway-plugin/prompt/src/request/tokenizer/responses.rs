//! Converts an OpenAI Responses API request into the chat request that the engine renders.
//!
//! The gateway must produce exactly the engine's tokens, so the conversion mirrors
//! [vLLM](https://github.com/vllm-project/vllm/blob/v0.36.0/vllm/entrypoints/openai/responses/utils.py) and
//! `_make_request` in
//! [SGLang](https://github.com/sgl-project/sglang/blob/v1.0.1/python/sglang/srt/entrypoints/openai/serving_responses.py),
//! including their quirks.

use serde_json::{Value, json};

use super::dialect::Dialect;
use super::fields::{
    content_texts, message, non_empty, object, set_unless_null, take, take_list, take_text,
    text_part,
};
use super::tools;
use crate::EngineDialect::{self, LegacySglang, Sglang, Vllm};
use crate::request::TokenizeError;

/// The line that SGLang prepends to a developer message.
const DEVELOPER_LABEL: &str = "Developer instructions:";
/// The prefix of an `encrypted_content` value that holds reasoning compressed by SGLang.
const SGLANG_REASONING: &str = "sglang-reasoning-";

/// Returns the body of the equivalent chat request.
pub(super) fn to_chat(dialect: Dialect, mut request: Value) -> Result<Value, TokenizeError> {
    let engine = dialect.engine;
    if !request["previous_response_id"].is_null() {
        // The earlier messages are stored on the engine, so the gateway cannot render them.
        return Err(TokenizeError::Shape);
    }

    let items = match take(&mut request, "input") {
        Value::String(text) => vec![message("user", text)],
        Value::Array(items) => items,
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::Object(_) => {
            return Err(TokenizeError::Shape);
        }
    };
    let is_continued = engine == Vllm && items.last().is_some_and(is_incomplete);

    let instructions = non_empty(&request["instructions"]);
    let mut messages = Vec::from_iter(instructions.map(|text| message("system", text)));
    for item in items {
        if let Some(message) = item_to_message(engine, item)? {
            append_or_merge(engine, &mut messages, message);
        }
    }
    if engine.is_sglang() && dialect.merges_system {
        merge_system(&mut messages)?;
    }

    let effort = match request["reasoning"].get("effort") {
        Some(effort) => effort.clone(),
        None if engine.is_sglang() && request["reasoning"].is_object() => "medium".into(),
        None => Value::Null,
    };
    let options = take(&mut request, "chat_template_kwargs");

    Ok(object([
        ("messages", messages.into()),
        (
            "tools",
            convert_tools(engine, take_list(&mut request, "tools")),
        ),
        (
            "tool_choice",
            tool_choice(take(&mut request, "tool_choice")),
        ),
        ("reasoning_effort", effort),
        ("chat_template_kwargs", options),
        ("continue_final_message", is_continued.into()),
        // Unlike in the chat API, vLLM lets the tokenizer add special tokens even if the template already wrote them.
        ("add_special_tokens", (engine == Vllm).into()),
    ]))
}

/// Returns the `type` field, which defaults to `message`.
fn type_name(item: &Value) -> &str {
    item["type"].as_str().unwrap_or("message")
}

/// Returns whether an item is unfinished model output, which vLLM lets the model continue.
fn is_incomplete(item: &Value) -> bool {
    matches!(type_name(item), "message" | "reasoning")
        && matches!(item["status"].as_str(), Some("in_progress" | "incomplete"))
}

/// Converts an input item into a chat message. Returns `None` if the engine drops the item.
fn item_to_message(engine: EngineDialect, mut item: Value) -> Result<Option<Value>, TokenizeError> {
    let converted = match type_name(&item) {
        "message" => plain_message(engine, item)?,
        "function_call" => {
            let name = called_name(engine, &mut item);
            let arguments = take(&mut item, "arguments");
            tool_call_message(&mut item, name, arguments)
        }
        "custom_tool_call" => {
            let input = take_text(&mut item, "input").unwrap_or_default();
            let name = called_name(engine, &mut item);
            tool_call_message(&mut item, name, object([("input", input.into())]))
        }
        "function_call_output" | "custom_tool_call_output" => {
            let output = take(&mut item, "output");
            let mut result = match engine {
                Vllm => message("tool", output),
                Sglang | LegacySglang => message("tool", content_texts(output)?.concat()),
            };
            result["tool_call_id"] = take(&mut item, "call_id");
            result
        }
        "reasoning" => match reasoning_text(engine, item)? {
            Some(text) => assistant_message("reasoning_content", text.into()),
            None => return Ok(None),
        },
        _ => return Err(TokenizeError::Shape),
    };

    Ok(Some(converted))
}

/// Returns the name of the tool that `item` calls. Only vLLM includes its namespace.
fn called_name(engine: EngineDialect, item: &mut Value) -> Value {
    match non_empty(&item["namespace"]) {
        Some(namespace) if engine == Vllm => flat_name(namespace, item),
        _ => take(item, "name"),
    }
}

/// Builds an assistant message with a single tool call, whose ID is taken from `item`.
fn tool_call_message(item: &mut Value, name: Value, arguments: Value) -> Value {
    let call = tools::call(take(item, "call_id"), name, arguments);
    assistant_message("tool_calls", vec![call].into())
}

fn assistant_message(field: &str, value: Value) -> Value {
    object([("role", "assistant".into()), (field, value)])
}

/// Converts an input item of type `message`.
fn plain_message(engine: EngineDialect, mut item: Value) -> Result<Value, TokenizeError> {
    let role = take_text(&mut item, "role").ok_or(TokenizeError::Shape)?;
    let mut content = take(&mut item, "content");

    let mut converted = match (engine, role.as_str()) {
        // vLLM drops all parts but the first, and all other fields.
        (Vllm, "assistant") => {
            return Ok(message(&role, content_texts(content)?.into_iter().next()));
        }
        // SGLang turns a developer message into a system message with a label.
        (Sglang | LegacySglang, "developer") => {
            let first_text = if let Value::Array(parts) = &mut content {
                parts.iter_mut().find_map(|part| part.get_mut("text"))
            } else {
                Some(&mut content)
            };
            let Some(Value::String(text)) = first_text else {
                return Err(TokenizeError::Shape);
            };

            *text = format!("{DEVELOPER_LABEL}\n{text}");
            message("system", content)
        }
        (Vllm | Sglang | LegacySglang, _) => message(&role, content),
    };

    for field in ["name", "phase"] {
        set_unless_null(&mut converted, field, take(&mut item, field));
    }
    Ok(converted)
}

/// Returns the text of a reasoning item, or `None` if the engine drops the item.
fn reasoning_text(engine: EngineDialect, mut item: Value) -> Result<Option<String>, TokenizeError> {
    let content = content_texts(take(&mut item, "content"))?;
    let summary = content_texts(take(&mut item, "summary"))?;

    // vLLM uses only the first part, and prefers the content to the summary.
    if engine == Vllm {
        let first = content.into_iter().chain(summary).next();
        return Ok(Some(first.unwrap_or_default()));
    }

    // SGLang joins all parts, and prefers the summary to the content.
    for mut texts in [summary, content] {
        texts.retain(|text| !text.is_empty());
        if !texts.is_empty() {
            return Ok(Some(texts.join("\n")));
        }
    }

    // SGLang would unpack reasoning that it compressed earlier, which is not reproduced here.
    match item["encrypted_content"].as_str() {
        Some(packed) if packed.starts_with(SGLANG_REASONING) => Err(TokenizeError::Shape),
        _ => Ok(None),
    }
}

/// Appends a message, or merges it into the previous one if both belong to the same assistant turn.
fn append_or_merge(engine: EngineDialect, messages: &mut Vec<Value>, mut next: Value) {
    let Some(last) = messages
        .last_mut()
        .filter(|last| is_same_turn(engine, last, &next))
    else {
        messages.push(next);
        return;
    };

    set_unless_null(last, "phase", take(&mut next, "phase"));
    for (field, separator) in [
        ("content", "\n\n"),
        ("reasoning_content", "\n"),
        ("tool_calls", ""),
    ] {
        let joined = join(take(last, field), take(&mut next, field), separator);
        set_unless_null(last, field, joined);
    }
}

/// Returns whether `engine` merges two consecutive messages into one assistant turn.
fn is_same_turn(engine: EngineDialect, last: &Value, next: &Value) -> bool {
    if last["role"] != "assistant" || next["role"] != "assistant" {
        return false;
    }

    match engine {
        // vLLM starts a new message if both have content, or both have reasoning.
        Vllm => ["content", "reasoning_content"]
            .into_iter()
            .all(|field| last.get(field).is_none() || next.get(field).is_none()),
        Sglang | LegacySglang => {
            let is_only_reasoning =
                last.get("content").is_none() && last.get("tool_calls").is_none();
            let is_announced_call = engine == Sglang
                && last["phase"] == "commentary"
                && next.get("tool_calls").is_some();
            last["phase"] == next["phase"] || is_only_reasoning || is_announced_call
        }
    }
}

/// Concatenates two strings with `separator`, or two lists. A string that is joined with a list becomes a text part.
/// Empty strings and `null` are skipped.
fn join(first: Value, second: Value, separator: &str) -> Value {
    match (first, second) {
        (only, Value::Null) | (Value::Null, only) => only,
        (only, empty) | (empty, only) if empty == "" => only,
        (Value::String(first), Value::String(second)) => (first + separator + &second).into(),
        (first, second) => {
            let mut items = into_list(first);
            items.extend(into_list(second));
            items.into()
        }
    }
}

fn into_list(value: Value) -> Vec<Value> {
    match value {
        Value::Array(items) => items,
        Value::String(text) => vec![text_part(text)],
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::Object(_) => vec![value],
    }
}

/// Merges all system messages into one at the start.
fn merge_system(messages: &mut Vec<Value>) -> Result<(), TokenizeError> {
    let mut merged = Vec::new();
    for mut system in messages.extract_if(.., |message| message["role"] == "system") {
        merged.extend(content_texts(take(&mut system, "content"))?);
    }

    if !merged.is_empty() {
        messages.insert(0, message("system", merged.join("\n\n")));
    }
    Ok(())
}

/// Converts tool definitions to the chat API's format. Built-in tools, such as `web_search`, are dropped.
fn convert_tools(engine: EngineDialect, definitions: Vec<Value>) -> Value {
    if definitions.is_empty() {
        return Value::Null;
    }

    let mut converted = Vec::new();
    for mut tool in definitions {
        match type_name(&tool) {
            "function" => converted.push(convert_function(engine, tool)),
            "custom" => converted.push(convert_function(engine, custom_as_function(engine, tool))),
            // SGLang drops namespaces. vLLM flattens them in `get_function_tools`:
            // https://github.com/vllm-project/vllm/blob/v0.36.0/vllm/tool_parsers/utils.py
            "namespace" if engine == Vllm => {
                let namespace = take_text(&mut tool, "name").unwrap_or_default();
                for mut member in take_list(&mut tool, "tools") {
                    if type_name(&member) == "custom" {
                        member = custom_as_function(engine, member);
                    }
                    member["name"] = flat_name(&namespace, &member);
                    converted.push(convert_function(engine, member));
                }
            }
            _ => {}
        }
    }

    converted.into()
}

/// Returns vLLM's name for a function in a namespace.
fn flat_name(namespace: &str, function: &Value) -> Value {
    let name = function["name"].as_str().unwrap_or_default();
    format!("{namespace}__{name}").into()
}

/// Converts one function tool to the chat API's format.
fn convert_function(engine: EngineDialect, mut tool: Value) -> Value {
    let fields = ["name", "description", "parameters", "strict"];
    let mut function = object(fields.map(|field| (field, take(&mut tool, field))));
    match engine {
        Vllm => function["defer_loading"] = take(&mut tool, "defer_loading"),
        Sglang | LegacySglang => function["strict"] = (function["strict"] == true).into(),
    }
    tools::function_tool(function)
}

/// Converts a custom tool, whose input is free text, into a function with a single string parameter.
fn custom_as_function(engine: EngineDialect, mut tool: Value) -> Value {
    let mut description = take(&mut tool, "description");
    let format = &tool["format"];

    // The grammar is appended to the description. See `custom_tool_as_function_dict` in vLLM, and `custom_tool_description` in
    // https://github.com/sgl-project/sglang/blob/v1.0.1/python/sglang/srt/entrypoints/openai/responses_adapters.py
    if format["type"] == "grammar" {
        let syntax = non_empty(&format["syntax"]).unwrap_or("lark");
        let definition = format["definition"].as_str().unwrap_or_default();
        let grammar = match engine {
            Vllm => format!("The `input` argument must match this {syntax} grammar:\n{definition}"),
            Sglang | LegacySglang => {
                format!("The payload must conform to this {syntax} grammar:\n{definition}")
            }
        };
        description = join(description, grammar.into(), "\n\n");
    }

    let input_description = match engine {
        Vllm => "The text payload for this tool.",
        Sglang | LegacySglang => "The freeform text payload for this tool.",
    };
    let input = json!({"type": "string", "description": input_description});
    let parameters = json!({
        "type": "object", "properties": {"input": input}, "required": ["input"], "additionalProperties": false,
    });

    object([
        ("name", take(&mut tool, "name")),
        ("description", description),
        ("parameters", parameters),
        ("defer_loading", take(&mut tool, "defer_loading")),
    ])
}

/// Converts `tool_choice` to the chat API's format. An object that selects no function is treated as `auto`.
fn tool_choice(mut choice: Value) -> Value {
    match type_name(&choice) {
        "function" | "custom" if choice["function"].is_object() => choice,
        "function" | "custom" => {
            tools::function_tool(object([("name", take(&mut choice, "name"))]))
        }
        _ if choice.is_object() => Value::Null,
        _ => choice,
    }
}
