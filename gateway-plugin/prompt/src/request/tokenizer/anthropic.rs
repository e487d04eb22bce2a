//! Converts a request of Anthropic's messages API to the chat request that the engine renders.
//!
//! The rules are those of
//! [vLLM](https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/entrypoints/anthropic/serving.py) and
//! [SGLang](https://github.com/sgl-project/sglang/blob/v0.5.23/python/sglang/srt/entrypoints/anthropic/serving.py).
//! Blocks that change the list of tools, and results of built-in tools, have no token IDs here.

use serde_json::{Value, json};

use super::dialect::Dialect;
use super::fields::{message, object, set_present, take, take_list, take_text, text_part, texts};
use super::messages::BILLING_HEADER;
use super::{python, tools};
use crate::EngineDialect::{self, Sglang, Vllm};
use crate::request::Unscorable;

/// Starts of the types of built-in tools, which SGLang drops. vLLM rejects them.
const BUILT_IN_TOOLS: [&str; 4] = ["web_search_", "computer_", "bash_", "text_editor_"];

/// Returns the body of the equivalent chat request.
pub(super) fn to_chat(dialect: Dialect, mut request: Value) -> Result<Value, Unscorable> {
    let engine = dialect.engine;
    let mut system = system_texts(engine, take(&mut request, "system"))?;
    let mut messages = Vec::new();
    for mut given in take_list(&mut request, "messages") {
        let role = take_text(&mut given, "role").ok_or(Unscorable::Shape)?;
        match (role.as_str(), take(&mut given, "content")) {
            ("system", content) if dialect.merges_system => {
                system.extend(later_system_texts(engine, content)?);
            }
            ("system", content) if engine == Vllm => {
                let texts = later_system_texts(engine, content)?;
                messages.extend(system_message(engine, &texts));
            }
            (_, Value::Array(blocks)) => append_blocks(dialect, &role, blocks, &mut messages)?,
            (_, content) => messages.push(message(&role, content)),
        }
    }
    let messages = system_message(engine, &system).into_iter().chain(messages);
    let mut chat = object([("messages", messages.collect())]);
    if let Value::Array(tools) = take(&mut request, "tools") {
        let convert = |tool| function(engine, tool);
        chat["tools"] = tools.into_iter().filter_map(convert).collect();
    }
    let choice = &request["tool_choice"];
    chat["tool_choice"] = match choice["type"].as_str() {
        Some("tool") => json!({"function": {"name": choice["name"]}}),
        other => other.into(),
    };
    add_reasoning(dialect, request, &mut chat);
    Ok(chat)
}

/// Returns the texts of the field `system`.
fn system_texts(engine: EngineDialect, system: Value) -> Result<Vec<String>, Unscorable> {
    let is_string = system.is_string();
    let mut texts = texts(system)?;
    texts.retain(|text| match engine {
        _ if text.is_empty() => false,
        // A string loses only the line of the billing header, as in a chat.
        Vllm => is_string || !text.starts_with(BILLING_HEADER),
        Sglang => !is_string || !text.chars().all(python::is_space),
    });
    Ok(texts)
}

/// Returns the texts of a system message in the field `messages`.
fn later_system_texts(engine: EngineDialect, content: Value) -> Result<Vec<String>, Unscorable> {
    let kept = |text: String| match engine {
        Vllm => (!text.starts_with(BILLING_HEADER)).then_some(text),
        Sglang => Some(text.trim_matches(python::is_space).to_owned()),
    };
    let texts = texts(content)?.into_iter().filter_map(kept);
    Ok(texts.filter(|text| !text.is_empty()).collect())
}

fn system_message(engine: EngineDialect, texts: &[String]) -> Option<Value> {
    let separator = match engine {
        Vllm => "",
        Sglang => "\n",
    };
    (!texts.is_empty()).then(|| message("system", texts.join(separator)))
}

/// Appends a message of content blocks. Results of tools become separate messages.
fn append_blocks(
    dialect: Dialect,
    role: &str,
    blocks: Vec<Value>,
    messages: &mut Vec<Value>,
) -> Result<(), Unscorable> {
    let engine = dialect.engine;
    let (mut parts, mut calls, mut thoughts) = (Vec::new(), Vec::new(), Vec::new());
    for mut block in blocks {
        match block["type"].as_str().ok_or(Unscorable::Shape)? {
            "text" => {
                let text = take_text(&mut block, "text");
                parts.extend(text.filter(|text| engine == Sglang || !text.is_empty()));
            }
            "thinking" => thoughts.extend(take_text(&mut block, "thinking")),
            "redacted_thinking" => {}
            "tool_use" => {
                let [id, name, input] =
                    ["id", "name", "input"].map(|field| take(&mut block, field));
                calls.push(tools::call(id, name, input));
            }
            "tool_result" if role == "user" => {
                // SGLang keeps the order of the blocks. vLLM puts all results first.
                if engine == Sglang && !parts.is_empty() {
                    messages.push(message(role, content(std::mem::take(&mut parts))));
                }
                messages.push(tool_result(engine, block)?);
            }
            _ => return Err(Unscorable::Multimodal),
        }
    }
    let mut reasoning = Value::Null;
    match engine {
        Vllm if thoughts.is_empty() => {}
        Vllm => reasoning = thoughts.concat().into(),
        Sglang => drop(parts.splice(..0, thoughts_as_text(dialect, thoughts)?)),
    }
    if role != "user" || !parts.is_empty() {
        let mut out = message(role, content(parts));
        set_present(&mut out, "reasoning", reasoning);
        if !calls.is_empty() {
            out["tool_calls"] = calls.into();
        }
        messages.push(out);
    }
    Ok(())
}

/// Returns earlier reasoning as SGLang writes it into the content (`wrap_reasoning_history`).
///
/// The tags are those of its `--reasoning-parser`. A server without one never returns thinking blocks.
fn thoughts_as_text(
    dialect: Dialect,
    mut thoughts: Vec<String>,
) -> Result<Option<String>, Unscorable> {
    thoughts.retain(|text| !text.is_empty());
    if thoughts.is_empty() {
        Ok(None)
    } else if dialect.has_think_tags {
        Ok(Some(format!("<think>{}\n</think>", thoughts.join("\n"))))
    } else {
        Err(Unscorable::Template)
    }
}

/// Returns the content for some texts. A single one is a string.
fn content(mut texts: Vec<String>) -> Value {
    if texts.len() > 1 {
        texts.into_iter().map(text_part).collect()
    } else {
        texts.pop().into()
    }
}

fn tool_result(engine: EngineDialect, mut block: Value) -> Result<Value, Unscorable> {
    let mut texts = texts(take(&mut block, "content"))?;
    let mut result = match engine {
        Vllm => message("tool", texts.join("\n")),
        Sglang => {
            texts.retain(|text| !text.is_empty());
            message("tool", content(texts))
        }
    };
    let id = take_text(&mut block, "tool_use_id");
    result["tool_call_id"] = id.unwrap_or_default().into();
    Ok(result)
}

/// Returns the tool of the chat request; `None` for a built-in tool.
fn function(engine: EngineDialect, mut tool: Value) -> Option<Value> {
    let kind = tool["type"].as_str().unwrap_or_default();
    if engine == Sglang && BUILT_IN_TOOLS.iter().any(|start| kind.starts_with(start)) {
        return None;
    }
    let fields = [
        "name",
        "description",
        "input_schema",
        "strict",
        "defer_loading",
    ];
    let [name, description, mut schema, strict, is_deferred] =
        fields.map(|field| take(&mut tool, field));
    if let Some(schema) = schema.as_object_mut() {
        schema.entry("type").or_insert_with(|| "object".into());
    }
    let mut function = object([
        ("name", name),
        ("description", description),
        ("parameters", schema),
        ("strict", strict),
    ]);
    if engine == Vllm {
        function["defer_loading"] = is_deferred;
        return Some(tools::of_function(function));
    }
    let description = take_text(&mut function, "description");
    function["description"] = description.unwrap_or_default().into();
    function["strict"] = (function["strict"] == true).into();
    let mut tool = tools::of_function(function);
    tool["defer_loading"] = is_deferred;
    Some(tool)
}

/// Converts the fields `thinking` and `output_config.effort`.
fn add_reasoning(dialect: Dialect, mut request: Value, chat: &mut Value) {
    let thinks = request["thinking"]["type"]
        .as_str()
        .map(|kind| kind != "disabled");
    let effort = take(&mut take(&mut request, "output_config"), "effort");
    match dialect.engine {
        Vllm => {
            chat["chat_template_kwargs"] = take(&mut request, "chat_template_kwargs");
            chat["reasoning_effort"] = match thinks {
                Some(false) => dialect.effort_without_thinking.into(),
                Some(true) | None => effort,
            };
        }
        // Unlike in a chat, the effort does not enable thinking, and the client has no template options.
        Sglang => {
            let mut options = object([]);
            let effort = if effort == "xhigh" {
                "max".into()
            } else {
                effort
            };
            set_present(&mut options, "reasoning_effort", effort);
            // SGLang sets the variable that the template reads.
            set_present(&mut options, "thinking", thinks.into());
            set_present(&mut options, "enable_thinking", thinks.into());
            chat["chat_template_kwargs"] = options;
        }
    }
}
