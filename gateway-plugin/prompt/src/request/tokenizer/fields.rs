//! Helpers for taking apart and building JSON requests. They move values instead of copying them, because prompts are
//! large.
//!
//! Invalid values are treated as missing, because validation is the engine's job.

use serde_json::Value;

use crate::request::TokenizeError;

/// Moves a field out of an object. A missing field is `null`.
pub(super) fn take(object: &mut Value, field: &str) -> Value {
    object.get_mut(field).map(Value::take).unwrap_or_default()
}

/// Moves a list out of an object. A missing list is empty.
pub(super) fn take_list(object: &mut Value, field: &str) -> Vec<Value> {
    let list = object.get_mut(field).and_then(Value::as_array_mut);
    list.map(std::mem::take).unwrap_or_default()
}

/// Moves a string out of an object.
pub(super) fn take_text(object: &mut Value, field: &str) -> Option<String> {
    let Value::String(text) = take(object, field) else {
        return None;
    };
    Some(text)
}

/// Returns the value if it is a non-empty string. Engines mostly rely on Python's truthiness, which treats an empty
/// string as missing.
pub(super) fn non_empty(value: &Value) -> Option<&str> {
    value.as_str().filter(|text| !text.is_empty())
}

/// Parses a boolean. Numbers and words such as `"yes"` are accepted too, as in pydantic, which the engines use.
pub(super) fn flag(value: &Value) -> Option<bool> {
    match value {
        Value::Bool(flag) => Some(*flag),
        Value::Number(number) => number.as_f64().map(|number| number != 0.0),
        Value::String(word) => match word.trim().to_ascii_lowercase().as_str() {
            "1" | "true" | "t" | "yes" | "y" | "on" => Some(true),
            "0" | "false" | "f" | "no" | "n" | "off" => Some(false),
            _ => None,
        },
        Value::Null | Value::Array(_) | Value::Object(_) => None,
    }
}

/// Returns an object with these fields, in this order.
pub(super) fn object<const N: usize>(fields: [(&str, Value); N]) -> Value {
    Value::from_iter(fields)
}

/// Sets a field of an object, unless the value is `null`.
pub(super) fn set_unless_null(object: &mut Value, field: &str, value: Value) {
    if !value.is_null() {
        object[field] = value;
    }
}

/// Builds a chat message.
pub(super) fn message(role: &str, content: impl Into<Value>) -> Value {
    object([("role", role.into()), ("content", content.into())])
}

/// Builds a content part of type `text`.
pub(super) fn text_part(text: String) -> Value {
    object([("type", "text".into()), ("text", text.into())])
}

/// Extracts the text from a message's content, which is a string or a list of parts.
///
/// # Errors
/// Fails if a part is not text, or if the content is malformed.
pub(super) fn content_texts(content: Value) -> Result<Vec<String>, TokenizeError> {
    match content {
        Value::Null => Ok(Vec::new()),
        Value::String(text) => Ok(vec![text]),
        Value::Array(parts) => parts.into_iter().map(part_text).collect(),
        Value::Bool(_) | Value::Number(_) | Value::Object(_) => Err(TokenizeError::Shape),
    }
}

/// Extracts the text from one content part.
fn part_text(mut part: Value) -> Result<String, TokenizeError> {
    if let Value::String(text) = part {
        return Ok(text);
    }

    let field = match part["type"].as_str().ok_or(TokenizeError::Shape)? {
        "text" | "input_text" | "output_text" | "reasoning_text" | "summary_text" => "text",
        "refusal" => "refusal",
        "thinking" => "thinking",
        _ => return Err(TokenizeError::Multimodal),
    };
    take_text(&mut part, field).ok_or(TokenizeError::Shape)
}

/// Parses a non-empty list of token IDs.
pub(super) fn token_ids(list: &Value) -> Result<Vec<u32>, TokenizeError> {
    let parse_id = |id: &Value| u32::try_from(id.as_u64()?).ok();
    list.as_array()
        .filter(|ids| !ids.is_empty())
        .and_then(|ids| ids.iter().map(parse_id).collect())
        .ok_or(TokenizeError::Shape)
}
