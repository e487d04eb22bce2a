//! The fields of a request body that routing needs. The body is forwarded unchanged.
//!
//! Invalid values count as missing, because the engine decides whether it accepts them.

use std::borrow::Cow;

use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;

use super::answer::AnswerForm;
use super::chat;
use super::content::CACHE_CONTROL;
use super::frame::{self, field};
use super::unscorable::Unscorable;

/// API of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Api {
    /// `/v1/chat/completions`.
    Chat,
    /// `/v1/completions`.
    Completions,
    /// `/v1/responses`.
    Responses,
    /// `/v1/messages`, Anthropic's API.
    Messages,
}

impl Api {
    /// Every API.
    pub const ALL: [Self; 4] = [
        Self::Chat,
        Self::Completions,
        Self::Responses,
        Self::Messages,
    ];

    /// Returns the path of the route.
    #[must_use]
    pub const fn path(self) -> &'static str {
        match self {
            Self::Chat => "/v1/chat/completions",
            Self::Completions => "/v1/completions",
            Self::Responses => "/v1/responses",
            Self::Messages => "/v1/messages",
        }
    }
}

/// The request body is not a JSON object, or a field has another type. Fault: the client.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the request body is not a valid JSON request: {0}")]
pub struct ParseBody(String);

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

/// Reads a number. Other values count as missing.
fn number<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Option<i32>, D::Error> {
    Ok(Value::deserialize(deserializer)?
        .as_i64()
        .and_then(|number| i32::try_from(number).ok()))
}

/// A prompt in a byte keyspace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TextView {
    /// The rendering, with the start of the response.
    pub bytes: Vec<u8>,
    /// Cache salt; empty if there is none. The model and the adapter are part of the keyspace.
    pub salt: Vec<u8>,
    /// The way in which a response continues the bytes.
    pub form: AnswerForm,
}

/// Reads a number of tokens as engines do, also from a fraction or a text. Other values count as missing.
fn tokens<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Option<u64>, D::Error> {
    let value = Value::deserialize(deserializer)?;
    let number = value
        .as_f64()
        .or_else(|| value.as_str()?.trim().parse().ok());
    Ok(number.map(|number| number as u64))
}

/// The fields of a request body.
#[derive(Debug, Deserialize)]
pub struct Envelope<'a> {
    /// Name of the model; `None` for the first model of the gateway.
    #[serde(default, borrow)]
    pub model: Option<Cow<'a, str>>,
    /// Whether the response is a stream.
    #[serde(default, deserialize_with = "flag")]
    pub stream: Option<bool>,
    /// ID of the user, for session affinity.
    #[serde(default, borrow)]
    pub user: Option<Cow<'a, str>>,
    /// Priority. Requests with lower numbers are more urgent.
    #[serde(default, deserialize_with = "number")]
    pub priority: Option<i32>,
    #[serde(default, borrow)]
    pub(super) cache_salt: Option<Cow<'a, str>>,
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
    pub(super) echo: Option<bool>,
    /// Number of tokens at the end of the prompt that the engine keeps. A negative number stands for the maximum of the
    /// model.
    #[serde(default)]
    pub(super) truncate_prompt_tokens: Option<i64>,
    #[serde(default, deserialize_with = "tokens")]
    max_tokens: Option<u64>,
    #[serde(default, deserialize_with = "tokens")]
    max_completion_tokens: Option<u64>,
    #[serde(default, deserialize_with = "tokens")]
    max_output_tokens: Option<u64>,
}

impl<'a> Envelope<'a> {
    /// Parses a body.
    ///
    /// # Errors
    /// [`ParseBody`] if it is not a JSON object, or one of the fields above has another type.
    pub fn parse(body: &'a [u8]) -> Result<Self, ParseBody> {
        serde_json::from_slice(body).map_err(|error| ParseBody(error.to_string()))
    }

    /// Returns the body with the last value of each repeated key, as engines read it. The result is empty if the body is
    /// not JSON.
    #[must_use]
    pub fn normalize(body: &[u8]) -> Vec<u8> {
        serde_json::from_slice::<Value>(body)
            .map(|value| value.to_string().into_bytes())
            .unwrap_or_default()
    }

    /// Returns the maximum number of output tokens, under the name of any API; 0 if there is none.
    pub(super) fn output_tokens(&self) -> u64 {
        // `max_completion_tokens` replaces the deprecated `max_tokens`:
        // https://platform.openai.com/docs/api-reference/chat/create
        self.max_completion_tokens
            .or(self.max_output_tokens)
            .or(self.max_tokens)
            .unwrap_or_default()
    }

    /// Returns the cache salt. An empty one counts as none.
    #[must_use]
    pub fn salt(&self) -> Option<&str> {
        self.cache_salt.as_deref().filter(|salt| !salt.is_empty())
    }

    /// Returns the canonical rendering of the prompt.
    ///
    /// # Errors
    /// [`Unscorable`] if there is none.
    pub fn prompt(&self, api: Api) -> Result<TextView, Unscorable> {
        let (bytes, form) = match api {
            Api::Chat => self.chat()?,
            Api::Completions => self.completion()?,
            // These requests are converted first (`convert`).
            Api::Responses | Api::Messages => return Err(Unscorable::Shape),
        };
        Ok(TextView {
            bytes,
            form,
            salt: self
                .cache_salt
                .as_deref()
                .unwrap_or_default()
                .as_bytes()
                .to_vec(),
        })
    }

    fn chat(&self) -> Result<(Vec<u8>, AnswerForm), Unscorable> {
        let raw = self.messages.ok_or(Unscorable::Shape)?.get();
        let messages: Vec<&RawValue> = serde_json::from_str(raw).map_err(|_| Unscorable::Shape)?;
        let mut out = Vec::with_capacity(raw.len());
        self.options(&mut out)?;
        for message in &messages {
            chat::open_raw_message(message.get(), &mut out).map_err(|_| Unscorable::Shape)?;
            out.push(frame::END);
        }
        if self.continue_final_message == Some(true) {
            out.pop();
            return Ok((out, AnswerForm::Continuation));
        }
        if self.add_generation_prompt == Some(false) {
            return Ok((out, AnswerForm::Opaque));
        }
        chat::open_answer(&mut out);
        Ok((out, AnswerForm::Message))
    }

    /// Renders the options of the template and the tools, which precede the messages.
    fn options(&self, out: &mut Vec<u8>) -> Result<(), Unscorable> {
        let named = [
            self.chat_template,
            self.chat_template_kwargs,
            self.documents,
        ];
        if named.iter().any(Option::is_some) {
            let values = named.map(|raw| raw.map(compact).transpose());
            for value in values {
                field(out, frame::OPTIONS, &value?.unwrap_or_default());
            }
        }
        if let Some(raw) = self.tools {
            let mut tools: Value =
                serde_json::from_str(raw.get()).map_err(|_| Unscorable::Shape)?;
            for tool in tools
                .as_array_mut()
                .into_iter()
                .flatten()
                .filter_map(Value::as_object_mut)
            {
                tool.retain(|name, _| name != CACHE_CONTROL);
            }
            let tools = tools.to_string();
            if tools != "[]" && tools != "null" {
                field(out, frame::TOOLS, &tools);
            }
        }
        Ok(())
    }

    fn completion(&self) -> Result<(Vec<u8>, AnswerForm), Unscorable> {
        if self.token_ids()?.is_some() {
            return Err(Unscorable::TokenIds);
        }
        self.text_prompt()
            .map(|(text, form)| (text.into_bytes(), form))
    }

    /// Returns the prompt of a completion if it is a list of token ids; `None` if it is text.
    ///
    /// # Errors
    /// [`Unscorable`] for several lists, or other types.
    pub fn token_ids(&self) -> Result<Option<Vec<u32>>, Unscorable> {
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
    pub(super) fn text_prompt(&self) -> Result<(String, AnswerForm), Unscorable> {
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
        Ok((
            text,
            if self.echo == Some(true) {
                AnswerForm::Opaque
            } else {
                AnswerForm::Text
            },
        ))
    }
}

fn compact(raw: &RawValue) -> Result<String, Unscorable> {
    let value: Value = serde_json::from_str(raw.get()).map_err(|_| Unscorable::Shape)?;
    Ok(value.to_string())
}
