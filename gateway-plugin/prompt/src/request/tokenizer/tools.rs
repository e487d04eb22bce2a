//! Converts the tools of a chat request to the values that the engine passes to templates.
//!
//! Templates write tools as JSON, so the order of fields and the fields with default values matter. They follow
//! `ChatCompletionToolsParam` in
//! [vLLM](https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/entrypoints/openai/chat_completion/protocol.py) and
//! `Tool` in
//! [SGLang](https://github.com/sgl-project/sglang/blob/v0.5.23/python/sglang/srt/entrypoints/openai/protocol.py).

use serde_json::{Map, Value};

use super::fields::{object, set_present, take};
use crate::EngineDialect;
use crate::request::Unscorable;

/// The types of JSON Schema.
const SCHEMA_TYPES: [&str; 7] = [
    "null", "boolean", "object", "array", "number", "string", "integer",
];

/// Returns the tools that the template gets; `None` if its variable is `none`.
pub(super) fn for_template(
    engine: EngineDialect,
    request: &mut Value,
) -> Result<Option<Vec<Value>>, Unscorable> {
    let Value::Array(mut tools) = take(request, "tools") else {
        return Ok(None);
    };
    if engine == EngineDialect::Sglang {
        // SGLang shows only the tools that the model may call. vLLM shows all.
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

/// Converts one tool. Unknown fields are dropped.
pub(super) fn convert(engine: EngineDialect, mut tool: Value) -> Result<Value, Unscorable> {
    let Value::Object(mut given) = take(&mut tool, "function") else {
        return Err(Unscorable::Shape);
    };
    let is_deferred = take(&mut tool, "defer_loading");
    let mut function = Map::new();
    let order = match engine {
        EngineDialect::Vllm => [
            "name",
            "description",
            "parameters",
            "strict",
            "defer_loading",
        ],
        EngineDialect::Sglang => [
            "description",
            "name",
            "parameters",
            "strict",
            "defer_loading",
        ],
    };
    if engine == EngineDialect::Sglang {
        // SGLang keeps the order of the client, and appends the missing fields.
        let known = given.keys().filter(|field| order.contains(&field.as_str()));
        function.extend(known.map(|field| (field.clone(), Value::Null)));
    }
    for field in order {
        function.insert(field.to_owned(), given.remove(field).unwrap_or_default());
    }
    if function["defer_loading"].is_null() {
        function["defer_loading"] = is_deferred.clone();
    }
    function.retain(|field, value| !value.is_null() || order[..3].contains(&field.as_str()));
    if engine == EngineDialect::Sglang && has_unknown_type(&function["parameters"]) {
        return Err(Unscorable::Shape);
    }
    let mut tool = of_function(function.into());
    match engine {
        EngineDialect::Vllm => set_present(&mut tool, "defer_loading", is_deferred),
        EngineDialect::Sglang => tool["defer_loading"] = is_deferred,
    }
    Ok(tool)
}

/// Returns the tool of a chat request for a function.
pub(super) fn of_function(function: Value) -> Value {
    object([("type", "function".into()), ("function", function)])
}

/// Returns a tool call of a chat request.
pub(super) fn call(id: Value, name: Value, arguments: Value) -> Value {
    let function = object([("name", name), ("arguments", arguments)]);
    object([
        ("id", id),
        ("function", function),
        ("type", "function".into()),
    ])
}

/// Returns the arguments of a tool call as an object. Engines replace invalid ones, or else reject the request.
pub(super) fn arguments(given: Value) -> Value {
    let parsed = match given.as_str() {
        Some(text) => serde_json::from_str(text).unwrap_or_default(),
        None => given,
    };
    if parsed.is_object() {
        parsed
    } else {
        Map::new().into()
    }
}

/// Returns whether a schema may name a type such as `varchar`. SGLang replaces these by a table that is not copied here
/// (`normalize_json_schema_types`).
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
