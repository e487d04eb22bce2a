//! Asks an engine for the token counts of a stream, so that a token quota does not rest on an estimate.
//!
//! OpenAI's chat and completions APIs report the usage of a stream only on request. The gateway makes that request for keys
//! with a token quota, and only at engines that are known to accept it. A [`covey_prompt::UsageFilter`] then removes the
//! additional chunk from the response.

use covey::Api;
use covey_prompt::Object;
use serde_json::{Map, Value};

use crate::config::ApiKey;

/// The request field that holds `include_usage`.
const FIELD: &str = "stream_options";
/// Larger options are left as they are, because they are parsed into a tree.
const OPTIONS_BYTES_MAX: usize = 4 << 10;

/// A change to one top-level field of a body, as [`Object::edit`] takes it.
pub(crate) type Change = (&'static str, Option<String>);

/// Returns the change that would make the engine report a stream's usage, or `None` if the request needs none.
pub(crate) fn plan(key: &ApiKey, api: Option<Api>, object: &Object<'_>) -> Option<Change> {
    key.limits.tokens_per_minute?;
    if !matches!(api, Some(Api::Chat | Api::Completions)) {
        return None;
    }

    // An engine would reject options that are not an object, and must still do so.
    let mut options: Map<String, Value> = match object.get(FIELD) {
        None | Some(b"null") => Map::new(),
        Some(json) if json.len() > OPTIONS_BYTES_MAX => return None,
        Some(json) => serde_json::from_slice(json).ok()?,
    };
    let previous = options.insert("include_usage".to_owned(), true.into());

    let is_off = previous.is_none_or(|value| is_false(&value));
    is_off.then(|| (FIELD, Some(Value::Object(options).to_string())))
}

/// Returns whether an engine takes a value for `false`. Those that use Pydantic also convert numbers and words.
fn is_false(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(flag) => !flag,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => {
            ["0", "f", "false", "n", "no", "off"].contains(&text.to_lowercase().as_str())
        }
        Value::Array(_) | Value::Object(_) => false,
    }
}
