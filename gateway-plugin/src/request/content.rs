//! Content of a message: none, a string or a list of parts.
//!
//! Media, such as images, are rendered as hashes, because their size says nothing about the number of tokens. Unknown parts are
//! rendered as their JSON.

use serde::Deserialize;
use serde_json::Value;
use xxhash_rust::xxh3::xxh3_128;

use super::frame::{OPAQUE, PART, field};

/// Words in the types of parts that contain media.
const MEDIA: [&str; 3] = ["image", "audio", "video"];
/// Minimum length of a string that counts as encoded data. Shorter ones can be words or IDs.
const ENCODED_BYTES_MIN: usize = 256;
/// Field with which clients mark the end of a cached prefix. They move it in each turn, and engines do not render it.
pub(super) const CACHE_CONTROL: &str = "cache_control";

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(from = "Value")]
pub(super) struct Content(Vec<Part>);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Part {
    Text(String),
    /// Result of [`opaque`].
    Opaque(String),
}

impl Content {
    pub(super) fn render(&self, out: &mut Vec<u8>) {
        for (i, part) in self.0.iter().enumerate() {
            if i > 0 {
                out.push(PART);
            }
            match part {
                Part::Text(text) => out.extend_from_slice(text.as_bytes()),
                Part::Opaque(text) => field(out, OPAQUE, text),
            }
        }
    }
}

impl From<Value> for Content {
    fn from(content: Value) -> Self {
        match content {
            Value::Null => Self::default(),
            Value::Array(parts) => Self(parts.into_iter().map(part).collect()),
            Value::String(_) | Value::Bool(_) | Value::Number(_) | Value::Object(_) => {
                Self(vec![part(content)])
            }
        }
    }
}

/// Reads a part: a string, or an object with the type `text` or a type of the responses API.
fn part(part: Value) -> Part {
    if let Value::String(text) = part {
        return Part::Text(text);
    }
    let field = |name: &str| part.get(name).and_then(Value::as_str);
    let is_text = matches!(
        field("type").unwrap_or("text"),
        "text" | "input_text" | "output_text" | "refusal"
    );
    let text = field("text")
        .or_else(|| field("refusal"))
        .filter(|_| is_text)
        .map(str::to_owned);
    text.map_or_else(|| Part::Opaque(opaque(part)), Part::Text)
}

/// Renders a value that is not text: media as a hash, everything else as JSON. The result is equal in all turns of a conversation.
pub(super) fn opaque(mut value: Value) -> String {
    let kind = value
        .get("type")
        .and_then(Value::as_str)
        .unwrap_or_default();
    let is_media = MEDIA.iter().any(|word| kind.contains(word));
    normalize(&mut value);
    value.sort_all_objects();
    if is_media {
        hash(&value.to_string())
    } else {
        value.to_string()
    }
}

/// Removes [`CACHE_CONTROL`] and replaces encoded data by its hash. The JSON parser bounds the depth.
fn normalize(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.remove(CACHE_CONTROL);
            fields.values_mut().for_each(normalize);
        }
        Value::Array(items) => items.iter_mut().for_each(normalize),
        Value::String(text) if is_encoded(text) => *text = hash(text),
        Value::String(_) | Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

/// Returns whether a string is a data URL or Base64, such as a file or encrypted reasoning.
fn is_encoded(text: &str) -> bool {
    let is_base64 = |byte: u8| byte.is_ascii_alphanumeric() || b"+/=-_".contains(&byte);
    text.len() >= ENCODED_BYTES_MIN && (text.starts_with("data:") || text.bytes().all(is_base64))
}

fn hash(text: &str) -> String {
    format!("{:032x}", xxh3_128(text.as_bytes()))
}
