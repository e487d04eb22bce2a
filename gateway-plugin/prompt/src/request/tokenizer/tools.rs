//! Converts the tools of a chat request into the values that the engine passes to the chat template.
//!
//! Templates print tools as JSON, so field order and default values affect the tokens. The conversion mirrors
//! `ChatCompletionToolsParam` in
//! [vLLM](https://github.com/vllm-project/vllm/blob/v0.36.0/vllm/entrypoints/openai/chat_completion/protocol.py) and
//! `Tool` in
//! [SGLang](https://github.com/sgl-project/sglang/blob/v1.0.1/python/sglang/srt/entrypoints/openai/protocol.py).

use serde_json::{Map, Value};

use super::fields::{object, set_unless_null, take};
use crate::EngineDialect;
use crate::request::TokenizeError;

/// The standard JSON Schema types.
const SCHEMA_TYPES: [&str; 7] = [
    "null", "boolean", "object", "array", "number", "string", "integer",
];
/// The function fields that engines pass to the template even if they are `null`.
const ALWAYS_PRESENT: [&str; 3] = ["name", "description", "parameters"];

/// Takes the tools out of `request`, and returns the value of the template's `tools` variable.
pub(super) fn for_template(
    engine: EngineDialect,
    request: &mut Value,
) -> Result<Option<Vec<Value>>, TokenizeError> {
    let Value::Array(mut tools) = take(request, "tools") else {
        return Ok(None);
    };

    if engine.is_sglang() {
        // SGLang renders only the tools that `tool_choice` allows, whereas vLLM renders all of them.
        let choice = &request["tool_choice"];
        if choice.is_object() {
            tools.retain(|tool| tool["function"]["name"] == choice["function"]["name"]);
        }
        if choice == "none" || tools.is_empty() {
            return Ok(None);
        }
    }

    let tools = tools.into_iter().map(|tool| convert(engine, tool));
    tools.collect::<Result<_, _>>().map(Some)
}

/// Rebuilds one tool with the fields and field order that `engine` uses. Unknown fields are dropped.
pub(super) fn convert(engine: EngineDialect, mut tool: Value) -> Result<Value, TokenizeError> {
    let Value::Object(mut original) = take(&mut tool, "function") else {
        return Err(TokenizeError::Shape);
    };
    let is_deferred = take(&mut tool, "defer_loading");

    let order = match engine {
        EngineDialect::Vllm => [
            "name",
            "description",
            "parameters",
            "strict",
            "defer_loading",
        ],
        EngineDialect::Sglang | EngineDialect::LegacySglang => [
            "description",
            "name",
            "parameters",
            "strict",
            "defer_loading",
        ],
    };

    let mut function = Map::new();
    if engine.is_sglang() {
        // SGLang keeps the client's field order and appends missing fields. Insert placeholders to fix that order.
        let known_fields = original
            .keys()
            .filter(|field| order.contains(&field.as_str()));
        function.extend(known_fields.map(|field| (field.clone(), Value::Null)));
    }
    for field in order {
        function.insert(field.to_owned(), original.remove(field).unwrap_or_default());
    }

    if function["defer_loading"].is_null() {
        function["defer_loading"] = is_deferred.clone();
    }
    function.retain(|field, value| !value.is_null() || ALWAYS_PRESENT.contains(&field.as_str()));

    if engine.is_sglang() && has_unknown_type(&function["parameters"]) {
        return Err(TokenizeError::Shape);
    }

    let mut tool = function_tool(function.into());
    match engine {
        EngineDialect::Vllm | EngineDialect::Sglang => {
            set_unless_null(&mut tool, "defer_loading", is_deferred)
        }
        EngineDialect::LegacySglang => tool["defer_loading"] = is_deferred,
    }
    Ok(tool)
}

/// Wraps a function definition in a chat API tool.
pub(super) fn function_tool(function: Value) -> Value {
    object([("type", "function".into()), ("function", function)])
}

/// Builds a chat API tool call.
pub(super) fn call(id: Value, name: Value, arguments: Value) -> Value {
    let function = object([("name", name), ("arguments", arguments)]);
    object([
        ("id", id),
        ("function", function),
        ("type", "function".into()),
    ])
}

/// Parses tool call arguments into an object. Invalid arguments become an empty object, because engines either do the
/// same or reject the request.
pub(super) fn parse_arguments(raw: Value) -> Value {
    let parsed = match raw.as_str() {
        Some(text) => serde_json::from_str(text).unwrap_or_default(),
        None => raw,
    };

    if parsed.is_object() {
        parsed
    } else {
        Map::new().into()
    }
}

/// Returns whether a schema may contain a non-standard type such as `varchar`. SGLang rewrites such types in
/// `normalize_json_schema_types`, which is not reproduced here.
fn has_unknown_type(schema: &Value) -> bool {
    let is_unknown = |name: &Value| {
        name.as_str()
            .is_some_and(|name| !SCHEMA_TYPES.contains(&name))
    };

    match schema {
        Value::Object(fields) => {
            let kind = &schema["type"];
            is_unknown(kind)
                || kind
                    .as_array()
                    .is_some_and(|kinds| kinds.iter().any(is_unknown))
                || fields.values().any(has_unknown_type)
        }
        Value::Array(items) => items.iter().any(has_unknown_type),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => false,
    }
}
