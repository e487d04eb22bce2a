//! Reads and builds the JSON values of requests. Values are moved and not copied, because prompts are large.
//!
//! Invalid values count as missing, because the engine decides whether it accepts them.

use serde_json::Value;

use crate::request::Unscorable;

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

/// Returns a string that is not empty. Engines test most strings for truth, so an empty one counts as missing.
pub(super) fn non_empty(value: &Value) -> Option<&str> {
    value.as_str().filter(|text| !text.is_empty())
}

/// Reads a boolean as engines do (pydantic), also from numbers and words.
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
pub(super) fn set_present(object: &mut Value, field: &str, value: Value) {
    if !value.is_null() {
        object[field] = value;
    }
}

/// Returns a message of a chat.
pub(super) fn message(role: &str, content: impl Into<Value>) -> Value {
    object([("role", role.into()), ("content", content.into())])
}

/// Returns a content part with text.
pub(super) fn text_part(text: String) -> Value {
    object([("type", "text".into()), ("text", text.into())])
}

/// Returns the texts of a content, which is a string or a list of parts.
///
/// # Errors
/// [`Unscorable::Multimodal`] for other parts than text.
pub(super) fn texts(content: Value) -> Result<Vec<String>, Unscorable> {
    match content {
        Value::Null => Ok(Vec::new()),
        Value::String(text) => Ok(vec![text]),
        Value::Array(parts) => parts.into_iter().map(text_of_part).collect(),
        Value::Bool(_) | Value::Number(_) | Value::Object(_) => Err(Unscorable::Shape),
    }
}

fn text_of_part(mut part: Value) -> Result<String, Unscorable> {
    if let Value::String(text) = part {
        return Ok(text);
    }
    let field = match part["type"].as_str().ok_or(Unscorable::Shape)? {
        "text" | "input_text" | "output_text" | "reasoning_text" | "summary_text" => "text",
        "refusal" => "refusal",
        "thinking" => "thinking",
        _ => return Err(Unscorable::Multimodal),
    };
    take_text(&mut part, field).ok_or(Unscorable::Shape)
}

/// Returns the token IDs of a list that is not empty.
pub(super) fn token_ids(list: &Value) -> Result<Vec<u32>, Unscorable> {
    let id = |id: &Value| u32::try_from(id.as_u64()?).ok();
    list.as_array()
        .filter(|ids| !ids.is_empty())
        .and_then(|ids| ids.iter().map(id).collect())
        .ok_or(Unscorable::Shape)
}
