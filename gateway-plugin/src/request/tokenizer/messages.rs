//! Converts messages and tools to the values that vLLM passes to templates (`parse_chat_messages`).
//!
//! The order of fields matters, because some templates write whole objects as JSON. Not here: rendering (`template`).
//! Content that vLLM rejects or does not convert to text is rejected.

use serde_json::{Map, Value, json};

use super::content_format::ContentFormat;
use crate::request::Unscorable;

/// Converts the field `messages` of a request.
pub(super) fn conversation(raw: &str, format: ContentFormat) -> Result<Vec<Value>, Unscorable> {
    let messages: Vec<Map<String, Value>> =
        serde_json::from_str(raw).map_err(|_| Unscorable::Shape)?;
    if messages.is_empty() {
        return Err(Unscorable::Shape);
    }
    messages
        .into_iter()
        .map(|message| one(message, format))
        .collect()
}

fn one(mut message: Map<String, Value>, format: ContentFormat) -> Result<Value, Unscorable> {
    let role = message
        .get("role")
        .and_then(Value::as_str)
        .ok_or(Unscorable::Shape)?
        .to_owned();
    let texts = texts(message.remove("content"))?;
    let content = match format {
        // vLLM joins the parts of tool results for every template, because most templates expect a string there.
        ContentFormat::Parts if role != "tool" => texts
            .into_iter()
            .map(|text| json!({"type": "text", "text": text}))
            .collect(),
        ContentFormat::Text | ContentFormat::Parts => Value::String(texts.join("\n")),
    };
    let mut out = Map::new();
    out.insert("role".to_owned(), Value::String(role.clone()));
    out.insert("content".to_owned(), content);
    if role == "assistant" {
        assistant(&mut message, &mut out)?;
    }
    let mut pass = |key: &str| {
        if let Some(value @ Value::String(_)) = message.remove(key) {
            out.insert(key.to_owned(), value);
        }
    };
    if role == "tool" {
        pass("tool_call_id");
    }
    pass("name");
    if role == "developer"
        && let Some(tools @ Value::Array(_)) = message.remove("tools")
    {
        out.insert("tools".to_owned(), tools);
    }
    Ok(Value::Object(out))
}

/// Replaces the role `developer` by `system` for a template that does not name it, and merges all system messages into one
/// at the start, as vLLM does. A conversation without this role stays as it is.
pub(super) fn without_developer(conversation: Vec<Value>) -> Vec<Value> {
    let is =
        |message: &Value, role: &str| message.get("role").and_then(Value::as_str) == Some(role);
    if !conversation.iter().any(|message| is(message, "developer")) {
        return conversation;
    }
    let (mut system, others): (Vec<Value>, Vec<Value>) = conversation
        .iter()
        .cloned()
        .partition(|message| is(message, "developer") || is(message, "system"));
    if let ([only], true) = (&mut system[..], is(&conversation[0], "developer")) {
        if let Some(message) = only.as_object_mut() {
            message.insert("role".to_owned(), "system".into());
            message.shift_remove("tools");
        }
        return system.into_iter().chain(others).collect();
    }
    let text = |message: &Value| match message.get("content") {
        Some(Value::String(text)) => text.clone(),
        Some(Value::Array(parts)) => parts
            .iter()
            .filter_map(|part| part.get("text")?.as_str())
            .collect::<Vec<_>>()
            .join("\n"),
        _ => String::new(),
    };
    let texts: Vec<String> = system
        .iter()
        .map(text)
        .filter(|text| !text.is_empty())
        .collect();
    let merged = json!({"role": "system", "content": texts.join("\n\n")});
    std::iter::once(merged).chain(others).collect()
}

/// Joins all system messages into one at the start. Returns `None` if there is none behind other messages.
pub(super) fn merge_system(conversation: &mut Value) -> Option<()> {
    let messages = conversation.as_array_mut()?;
    let is_system = |message: &Value| message.get("role").and_then(Value::as_str) == Some("system");
    messages.iter().skip(1).find(|message| is_system(message))?;
    let (system, others): (Vec<Value>, Vec<Value>) =
        std::mem::take(messages).into_iter().partition(is_system);
    let texts = system
        .iter()
        .filter_map(|message| message.get("content")?.as_str());
    messages.push(json!({"role": "system", "content": texts.collect::<String>()}));
    messages.extend(others);
    Some(())
}

/// Converts the fields that only assistant messages have.
fn assistant(
    message: &mut Map<String, Value>,
    out: &mut Map<String, Value>,
) -> Result<(), Unscorable> {
    match message.remove("tool_calls") {
        Some(Value::Array(calls)) if !calls.is_empty() => {
            let calls: Result<Vec<Value>, Unscorable> = calls.into_iter().map(tool_call).collect();
            out.insert("tool_calls".to_owned(), Value::Array(calls?));
        }
        Some(Value::Array(_) | Value::Null) | None => {}
        Some(_) => return Err(Unscorable::Shape),
    }
    let reasoning = message.remove("reasoning").filter(|text| !text.is_null());
    let reasoning = reasoning
        .or_else(|| message.remove("reasoning_content"))
        .filter(|text| !text.is_null());
    if let Some(reasoning) = reasoning {
        if !reasoning.is_string() {
            return Err(Unscorable::Shape);
        }
        for name in ["reasoning", "reasoning_content", "thinking"] {
            out.insert(name.to_owned(), reasoning.clone());
        }
    }
    Ok(())
}

/// Returns the texts of a content.
fn texts(content: Option<Value>) -> Result<Vec<String>, Unscorable> {
    match content {
        None | Some(Value::Null) => Ok(Vec::new()),
        Some(Value::String(text)) => Ok(vec![text]),
        Some(Value::Array(parts)) => parts.into_iter().map(part).collect(),
        Some(Value::Bool(_) | Value::Number(_) | Value::Object(_)) => Err(Unscorable::Shape),
    }
}

fn part(part: Value) -> Result<String, Unscorable> {
    let mut part = match part {
        Value::String(text) => return Ok(text),
        Value::Object(part) => part,
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::Array(_) => {
            return Err(Unscorable::Shape);
        }
    };
    let key = match part.get("type").and_then(Value::as_str) {
        Some("text" | "input_text" | "output_text") => "text",
        Some("refusal") => "refusal",
        Some("thinking") => "thinking",
        Some(_) => return Err(Unscorable::Multimodal),
        None => return Err(Unscorable::Shape),
    };
    match part.remove(key) {
        Some(Value::String(text)) => Ok(text),
        _ => Err(Unscorable::Shape),
    }
}

/// Converts a tool call, with its fields in the order of vLLM's types.
fn tool_call(call: Value) -> Result<Value, Unscorable> {
    let Value::Object(mut call) = call else {
        return Err(Unscorable::Shape);
    };
    let Some(Value::Object(mut function)) = call.remove("function") else {
        return Err(Unscorable::Shape);
    };
    let arguments = match function.remove("arguments") {
        None | Some(Value::Null) => Value::Object(Map::new()),
        Some(Value::String(text)) if text.is_empty() => Value::Object(Map::new()),
        Some(Value::String(text)) => serde_json::from_str(&text).map_err(|_| Unscorable::Shape)?,
        Some(parsed) => parsed,
    };
    function.insert("arguments".to_owned(), arguments);
    call.insert(
        "function".to_owned(),
        Value::Object(ordered(function, &["arguments", "name"])),
    );
    Ok(Value::Object(ordered(call, &["id", "function", "type"])))
}

/// Converts the tools of a request. Missing fields of functions are `null`.
pub(super) fn tools(raw: &str) -> Result<Option<Vec<Value>>, Unscorable> {
    let tools: Option<Vec<Map<String, Value>>> =
        serde_json::from_str(raw).map_err(|_| Unscorable::Shape)?;
    let one = |mut tool: Map<String, Value>| {
        let Some(Value::Object(mut function)) = tool.remove("function") else {
            return Err(Unscorable::Shape);
        };
        for optional in ["description", "parameters"] {
            function.entry(optional).or_insert(Value::Null);
        }
        let function = ordered(function, &["name", "description", "parameters"]);
        tool.entry("type").or_insert_with(|| "function".into());
        tool.insert("function".to_owned(), Value::Object(function));
        Ok(Value::Object(ordered(tool, &["type", "function"])))
    };
    tools
        .map(|tools| tools.into_iter().map(one).collect())
        .transpose()
}

/// Moves the fields `first` to the start.
fn ordered(mut of: Map<String, Value>, first: &[&str]) -> Map<String, Value> {
    let mut out = Map::new();
    for name in first {
        if let Some(value) = of.shift_remove(*name) {
            out.insert((*name).to_owned(), value);
        }
    }
    out.extend(of);
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Agents send their instructions as `developer`, which many templates do not support.
    #[test]
    fn developer_messages_become_one_system_message_at_the_start() {
        let message = |role: &str, content: &str| json!({"role": role, "content": content});
        let one = vec![message("developer", "a"), message("user", "b")];
        assert_eq!(
            without_developer(one),
            [message("system", "a"), message("user", "b")]
        );
        let several = vec![
            message("system", "a"),
            message("user", "b"),
            message("developer", "c"),
        ];
        assert_eq!(
            without_developer(several),
            [message("system", "a\n\nc"), message("user", "b")]
        );
        let parts = json!({"role": "developer", "content": [{"type": "text", "text": "a"}, {"type": "text", "text": "b"}]});
        assert_eq!(
            without_developer(vec![message("user", "x"), parts])[0],
            message("system", "a\nb")
        );
        let none = vec![message("user", "a"), message("system", "b")];
        assert_eq!(without_developer(none.clone()), none);
    }
}
