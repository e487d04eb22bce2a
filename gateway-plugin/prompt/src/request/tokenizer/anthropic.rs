//! Converts an Anthropic Messages API request into the chat request that the engine renders.
//!
//! The gateway must produce exactly the engine's tokens, so the conversion mirrors
//! [vLLM](https://github.com/vllm-project/vllm/blob/v0.36.0/vllm/entrypoints/anthropic/serving.py) and
//! [SGLang](https://github.com/sgl-project/sglang/blob/v1.0.1/python/sglang/srt/entrypoints/anthropic/serving.py),
//! including their quirks. Blocks that change the tool list and results of built-in tools are not supported, and return
//! an error.

use serde_json::{Value, json};

use super::dialect::Dialect;
use super::fields::{
    content_texts, message, object, set_unless_null, take, take_list, take_text, text_part,
};
use super::messages::BILLING_HEADER;
use super::{python, tools};
use crate::EngineDialect::{self, LegacySglang, Sglang, Vllm};
use crate::request::TokenizeError;

/// Type prefixes of Anthropic's built-in tools. SGLang drops these tools, and vLLM rejects them.
const BUILT_IN_TOOLS: [&str; 4] = ["web_search_", "computer_", "bash_", "text_editor_"];

/// Returns the body of the equivalent chat request.
pub(super) fn to_chat(dialect: Dialect, mut request: Value) -> Result<Value, TokenizeError> {
    let engine = dialect.engine;

    let mut system = system_texts(engine, take(&mut request, "system"))?;
    let mut messages = Vec::new();
    for mut original in take_list(&mut request, "messages") {
        if engine == Sglang && !original["clear_at"].is_null() {
            // SGLang drops such a message after the next user turn, which is not reproduced here.
            return Err(TokenizeError::Shape);
        }

        let role = take_text(&mut original, "role").ok_or(TokenizeError::Shape)?;
        match (role.as_str(), take(&mut original, "content")) {
            ("system", content)
                if dialect.merges_system && engine == Sglang && !messages.is_empty() =>
            {
                attach_system_note(&inline_system_texts(engine, content)?, &mut messages);
            }
            ("system", content) if dialect.merges_system => {
                system.extend(inline_system_texts(engine, content)?);
            }
            ("system", content) if engine == Vllm => {
                let texts = inline_system_texts(engine, content)?;
                messages.extend(system_message(engine, &texts));
            }
            (_, Value::Array(blocks)) => append_blocks(dialect, &role, blocks, &mut messages)?,
            (_, content) => messages.push(message(&role, content)),
        }
    }

    let messages = system_message(engine, &system).into_iter().chain(messages);
    let mut chat = object([("messages", messages.collect())]);

    if let Value::Array(tools) = take(&mut request, "tools") {
        chat["tools"] = tools
            .into_iter()
            .filter_map(|tool| convert_tool(engine, tool))
            .collect();
    }
    let choice = &request["tool_choice"];
    chat["tool_choice"] = match choice["type"].as_str() {
        Some("tool") => json!({"function": {"name": choice["name"]}}),
        other => other.into(),
    };

    add_reasoning(dialect, request, &mut chat);
    Ok(chat)
}

/// Returns the parts of the top-level `system` field that the engine keeps.
fn system_texts(engine: EngineDialect, system: Value) -> Result<Vec<String>, TokenizeError> {
    let is_string = system.is_string();
    let mut texts = content_texts(system)?;

    texts.retain(|text| match engine {
        _ if text.is_empty() => false,
        // vLLM drops a whole block that starts with the billing header. A plain string is kept here, and loses only
        // that line during chat rendering.
        Vllm => is_string || !text.starts_with(BILLING_HEADER),
        Sglang | LegacySglang => !is_string || !text.chars().all(python::is_space),
    });
    Ok(texts)
}

/// Returns the parts that the engine keeps of a system message inside `messages`.
fn inline_system_texts(
    engine: EngineDialect,
    content: Value,
) -> Result<Vec<String>, TokenizeError> {
    let mut kept = Vec::new();
    for text in content_texts(content)? {
        let text = match engine {
            Vllm if text.starts_with(BILLING_HEADER) => continue,
            Vllm => text,
            Sglang | LegacySglang => text.trim_matches(python::is_space).to_owned(),
        };

        if !text.is_empty() {
            kept.push(text);
        }
    }

    Ok(kept)
}

/// Adds a later system message to the user or tool message before it, or else as a user message. SGLang does this to
/// keep the start of the prompt stable.
fn attach_system_note(texts: &[String], messages: &mut Vec<Value>) {
    if texts.is_empty() {
        return;
    }

    let note = format!("<system>{}</system>", texts.join("\n"));
    let previous = messages
        .last_mut()
        .filter(|last| last["role"] == "user" || last["role"] == "tool");
    match previous.map(|last| &mut last["content"]) {
        Some(Value::Array(parts)) => parts.push(text_part(note)),
        Some(Value::String(text)) if !text.is_empty() => *text = format!("{text}\n\n{note}"),
        Some(empty) => *empty = note.into(),
        None => messages.push(message("user", note)),
    }
}

/// Joins `texts` into one system message. Returns `None` if there are none.
fn system_message(engine: EngineDialect, texts: &[String]) -> Option<Value> {
    let separator = match engine {
        Vllm => "",
        Sglang | LegacySglang => "\n",
    };
    (!texts.is_empty()).then(|| message("system", texts.join(separator)))
}

/// Converts one message's content blocks and appends the result to `messages`. Each tool result becomes a separate
/// message.
fn append_blocks(
    dialect: Dialect,
    role: &str,
    blocks: Vec<Value>,
    messages: &mut Vec<Value>,
) -> Result<(), TokenizeError> {
    let engine = dialect.engine;
    let mut parts = Vec::new();
    let mut calls = Vec::new();
    let mut thoughts = Vec::new();

    for mut block in blocks {
        match block["type"].as_str().ok_or(TokenizeError::Shape)? {
            "text" => {
                let text = take_text(&mut block, "text");
                parts.extend(text.filter(|text| engine.is_sglang() || !text.is_empty()));
            }
            "thinking" => thoughts.extend(take_text(&mut block, "thinking")),
            "redacted_thinking" => {}
            "tool_use" => {
                let id = take(&mut block, "id");
                let name = take(&mut block, "name");
                let input = take(&mut block, "input");
                calls.push(tools::call(id, name, input));
            }
            "tool_result" if role == "user" => {
                // SGLang preserves the block order, whereas vLLM puts all tool results first.
                if engine.is_sglang() && !parts.is_empty() {
                    messages.push(message(role, content(std::mem::take(&mut parts))));
                }
                messages.push(tool_result(engine, block)?);
            }
            _ => return Err(TokenizeError::Multimodal),
        }
    }

    // vLLM passes reasoning in a separate field. So does SGLang 1.0 if the template reads that field.
    // Otherwise, SGLang prepends the reasoning to the content.
    let mut reasoning = Value::Null;
    match engine {
        Vllm if thoughts.is_empty() => {}
        Vllm => reasoning = thoughts.concat().into(),
        Sglang if dialect.reads_reasoning => {
            thoughts.retain(|text| !text.is_empty());
            reasoning = (!thoughts.is_empty()).then(|| thoughts.join("\n")).into();
        }
        Sglang | LegacySglang => {
            if let Some(text) = thoughts_as_text(dialect, thoughts)? {
                parts.insert(0, text);
            }
        }
    }

    // A user message is omitted if nothing is left after its tool results.
    if role != "user" || !parts.is_empty() {
        let mut converted = message(role, content(parts));
        set_unless_null(&mut converted, "reasoning", reasoning);
        if !calls.is_empty() {
            converted["tool_calls"] = calls.into();
        }
        messages.push(converted);
    }

    Ok(())
}

/// Wraps earlier reasoning in `<think>` tags, like SGLang's `wrap_reasoning_history`.
///
/// SGLang takes the tags from its `--reasoning-parser`, and never returns thinking blocks without one. Returns an error
/// if the template does not use `<think>`, because the tags are then unknown.
fn thoughts_as_text(
    dialect: Dialect,
    mut thoughts: Vec<String>,
) -> Result<Option<String>, TokenizeError> {
    thoughts.retain(|text| !text.is_empty());

    if thoughts.is_empty() {
        Ok(None)
    } else if dialect.has_think_tags {
        Ok(Some(format!("<think>{}\n</think>", thoughts.join("\n"))))
    } else {
        Err(TokenizeError::Template)
    }
}

/// Builds a message's content: `null` for no text, a string for one, and a list of parts for several.
fn content(mut texts: Vec<String>) -> Value {
    if texts.len() > 1 {
        texts.into_iter().map(text_part).collect()
    } else {
        texts.pop().into()
    }
}

/// Converts a `tool_result` block into a message with the `tool` role.
fn tool_result(engine: EngineDialect, mut block: Value) -> Result<Value, TokenizeError> {
    let mut texts = content_texts(take(&mut block, "content"))?;
    let mut result = match engine {
        Vllm => message("tool", texts.join("\n")),
        Sglang | LegacySglang => {
            texts.retain(|text| !text.is_empty());
            message("tool", content(texts))
        }
    };

    let id = take_text(&mut block, "tool_use_id");
    result["tool_call_id"] = id.unwrap_or_default().into();
    Ok(result)
}

/// Converts a tool definition to the chat API's format. Returns `None` if the engine drops the tool.
fn convert_tool(engine: EngineDialect, mut tool: Value) -> Option<Value> {
    let tool_type = tool["type"].as_str().unwrap_or_default();
    if engine.is_sglang()
        && BUILT_IN_TOOLS
            .iter()
            .any(|prefix| tool_type.starts_with(prefix))
    {
        return None;
    }

    let mut schema = take(&mut tool, "input_schema");
    if let Some(schema) = schema.as_object_mut() {
        schema.entry("type").or_insert_with(|| "object".into());
    }

    let is_deferred = take(&mut tool, "defer_loading");
    let mut function = object([
        ("name", take(&mut tool, "name")),
        ("description", take(&mut tool, "description")),
        ("parameters", schema),
        ("strict", take(&mut tool, "strict")),
    ]);

    if engine == Vllm {
        function["defer_loading"] = is_deferred;
        return Some(tools::function_tool(function));
    }

    // SGLang fills in defaults, and keeps `defer_loading` outside of the function.
    if function["description"].is_null() && engine == LegacySglang {
        function["description"] = "".into();
    } else if let Value::Object(fields) = &mut function
        && fields["description"].is_null()
    {
        // A missing field moves behind the others.
        fields.shift_remove("description");
    }
    function["strict"] = (function["strict"] == true).into();

    let mut tool = tools::function_tool(function);
    tool["defer_loading"] = is_deferred;
    Some(tool)
}

/// Translates the request's `thinking` and `output_config.effort` fields into the reasoning options of `chat`.
fn add_reasoning(dialect: Dialect, mut request: Value, chat: &mut Value) {
    let thinking_enabled = request["thinking"]["type"]
        .as_str()
        .map(|kind| kind != "disabled");
    let effort = take(&mut take(&mut request, "output_config"), "effort");

    match dialect.engine {
        Vllm => {
            chat["chat_template_kwargs"] = take(&mut request, "chat_template_kwargs");
            chat["reasoning_effort"] = match thinking_enabled {
                Some(false) => dialect.effort_without_thinking.into(),
                Some(true) | None => effort,
            };
        }
        // Unlike in the chat API, setting an effort does not enable thinking, and the client cannot pass template
        // options.
        Sglang | LegacySglang => {
            let mut options = object([]);
            let effort = if effort == "xhigh" {
                "max".into()
            } else {
                effort
            };
            set_unless_null(&mut options, "reasoning_effort", effort);

            // SGLang sets whichever of these two variables the template reads, so set both.
            set_unless_null(&mut options, "thinking", thinking_enabled.into());
            set_unless_null(&mut options, "enable_thinking", thinking_enabled.into());
            chat["chat_template_kwargs"] = options;
        }
    }
}
