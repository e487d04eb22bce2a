//! [`Fields`]: the fields of a chat or a completion that affect its token IDs.
//!
//! Invalid values count as missing, because the engine decides whether it accepts them.

use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;

use crate::request::Unscorable;

/// Reads a boolean as engines do (pydantic), also from numbers and words. Other values count as missing.
fn flag<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Option<bool>, D::Error> {
    Ok(match Value::deserialize(deserializer)? {
        Value::Bool(flag) => Some(flag),
        Value::Number(number) => number.as_f64().map(|number| number != 0.0),
        Value::String(word) => match word.trim().to_ascii_lowercase().as_str() {
            "1" | "true" | "t" | "yes" | "y" | "on" => Some(true),
            "0" | "false" | "f" | "no" | "n" | "off" => Some(false),
            _ => None,
        },
        Value::Null | Value::Array(_) | Value::Object(_) => None,
    })
}

/// The fields of a request body.
#[derive(Debug, Deserialize)]
pub(super) struct Fields<'a> {
    #[serde(default, borrow)]
    pub(super) messages: Option<&'a RawValue>,
    #[serde(default, borrow)]
    prompt: Option<&'a RawValue>,
    #[serde(default, borrow)]
    pub(super) tools: Option<&'a RawValue>,
    #[serde(default, borrow)]
    pub(super) chat_template: Option<&'a RawValue>,
    #[serde(default, borrow)]
    pub(super) chat_template_kwargs: Option<&'a RawValue>,
    #[serde(default, borrow)]
    pub(super) documents: Option<&'a RawValue>,
    #[serde(default, deserialize_with = "flag")]
    pub(super) continue_final_message: Option<bool>,
    #[serde(default, deserialize_with = "flag")]
    pub(super) add_generation_prompt: Option<bool>,
    #[serde(default, deserialize_with = "flag")]
    pub(super) add_special_tokens: Option<bool>,
    #[serde(default, borrow)]
    pub(super) reasoning_effort: Option<&'a RawValue>,
    /// Number of tokens at the end of the prompt that the engine keeps. A negative number stands for the maximum of the
    /// model.
    #[serde(default)]
    pub(super) truncate_prompt_tokens: Option<i64>,
}

impl Fields<'_> {
    /// Returns the prompt of a completion if it is a list of token ids; `None` if it is text.
    ///
    /// # Errors
    /// [`Unscorable`] for several lists, or other types.
    pub(super) fn token_ids(&self) -> Result<Option<Vec<u32>>, Unscorable> {
        let raw = self.prompt.ok_or(Unscorable::Shape)?.get();
        if !raw.trim_start().starts_with('[') {
            return Ok(None);
        }
        if let Ok(ids) = serde_json::from_str::<Vec<u32>>(raw) {
            return if ids.is_empty() {
                Err(Unscorable::Shape)
            } else {
                Ok(Some(ids))
            };
        }
        match serde_json::from_str::<Vec<Vec<u32>>>(raw) {
            Ok(mut lists) if lists.len() == 1 => Ok(lists.pop().filter(|ids| !ids.is_empty())),
            Ok(_) => Err(Unscorable::Batch),
            Err(_) => Ok(None),
        }
    }

    /// Returns the prompt of a completion if it is a single text.
    ///
    /// # Errors
    /// [`Unscorable`] for several texts, or other types.
    pub(super) fn text_prompt(&self) -> Result<String, Unscorable> {
        let raw = self.prompt.ok_or(Unscorable::Shape)?;
        let text = match serde_json::from_str(raw.get()).map_err(|_| Unscorable::Shape)? {
            Value::String(text) => text,
            Value::Array(mut prompts) => match (prompts.len(), prompts.pop()) {
                (1, Some(Value::String(text))) => text,
                (2.., Some(Value::String(_) | Value::Array(_))) => return Err(Unscorable::Batch),
                (_, _) => return Err(Unscorable::Shape),
            },
            Value::Null | Value::Bool(_) | Value::Number(_) | Value::Object(_) => {
                return Err(Unscorable::Shape);
            }
        };
        Ok(text)
    }
}
