//! [`Completion`]: parses an inference request, and turns it into a job for the engine model.
//!
//! The response text is decided here, before the engine runs. It is either a *script*, which the client supplies in
//! `covey_script`, or generated from the prompt. Like real engines, the parser ignores unknown fields.

use axum::http::StatusCode;
use covey_engine::Job;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::error::ApiError;
use super::response_text::ResponseText;
use super::route::Route;
use super::template::{Message, render};
use super::tokenize::Tokenization;
use super::transfer::{Transfer, TransferFields};
use super::{messages_api, responses_api};

/// Response length for a request with neither a script nor `max_tokens`. Matches OpenAI's text completions.
const OUTPUT_TOKENS_DEFAULT: u32 = 16;
/// Upper limit for `max_tokens`, so that a mistake cannot keep the worker busy for hours.
const OUTPUT_TOKENS_MAX: u32 = 16_384;

/// A validated and tokenized request.
#[derive(Clone, Debug)]
pub(super) struct Completion {
    pub(super) route: Route,
    pub(super) model: Option<String>,
    pub(super) response: ResponseText,
    /// The client's output token limit.
    pub(super) tokens_max: Option<u32>,
    pub(super) stream: bool,
    pub(super) include_usage: bool,
    /// Whether the response includes token IDs, which the client can append to its next prompt.
    pub(super) returns_ids: bool,
    pub(super) job: Job,
    /// The request's role in prefill/decode (P/D) disaggregation, if any.
    pub(super) transfer: Option<Transfer>,
}

enum Prompt {
    Text(String),
    Ids(Vec<u32>),
}

#[derive(Deserialize)]
struct ChatBody {
    messages: Vec<Message>,
    tools: Option<Value>,
    max_completion_tokens: Option<u32>,
    #[serde(flatten)]
    options: Options,
}

#[derive(Deserialize)]
struct TextBody {
    prompt: Value,
    #[serde(flatten)]
    options: Options,
}

#[derive(Deserialize)]
struct MessagesBody {
    #[serde(default)]
    system: Value,
    messages: Vec<Value>,
    tools: Option<Value>,
    #[serde(flatten)]
    options: Options,
}

#[derive(Deserialize)]
struct ResponsesBody {
    #[serde(default)]
    instructions: Value,
    input: Value,
    tools: Option<Value>,
    max_output_tokens: Option<u32>,
    previous_response_id: Option<String>,
    #[serde(flatten)]
    options: Options,
}

/// Fields that the APIs have in common.
#[derive(Deserialize)]
struct Options {
    model: Option<String>,
    max_tokens: Option<u32>,
    #[serde(default)]
    stream: bool,
    stream_options: Option<StreamOptions>,
    n: Option<u32>,
    cache_salt: Option<String>,
    #[serde(default)]
    return_token_ids: bool,
    covey_script: Option<Script>,
    #[serde(flatten)]
    transfer: TransferFields,
    metadata: Option<Metadata>,
}

/// OpenAI's `metadata` field, which can carry a script through routers that strip unknown fields.
#[derive(Deserialize)]
struct Metadata {
    covey_script: Option<String>,
}

#[derive(Deserialize)]
struct StreamOptions {
    #[serde(default)]
    include_usage: bool,
}

#[derive(Deserialize)]
struct Script {
    answer: String,
}

/// Returns the job that a worker without a tokenizer would run for a chat request body.
///
/// # Errors
/// If the body is not a valid chat request.
pub fn chat_job(body: &[u8]) -> Result<Job, ApiError> {
    let request = Completion::parse(Route::Chat, body, &Tokenization::FourBytes)?;
    Ok(request.job)
}

impl Completion {
    /// Parses a request body, chooses the response text, and tokenizes both.
    pub(super) fn parse(
        route: Route,
        body: &[u8],
        tokenizer: &Tokenization,
    ) -> Result<Self, ApiError> {
        let (prompt, options) = match route {
            Route::Chat => parse_chat(body)?,
            Route::Text => parse_text(body)?,
            Route::Messages => parse_messages(body)?,
            Route::Responses => parse_responses(body)?,
        };
        options.validate()?;

        let response = choose_response(&prompt, &options, tokenizer);
        let returns_ids = options.return_token_ids || matches!(prompt, Prompt::Ids(_));
        let (prompt_ids, response_ids) = match prompt {
            Prompt::Text(text) => tokenizer.ids(route, body, &text, &response.text)?,
            Prompt::Ids(ids) => (ids, tokenizer.response_ids(&response.text)),
        };
        let salt = options.cache_salt.unwrap_or_default();

        Ok(Self {
            route,
            model: options.model,
            response,
            tokens_max: options.max_tokens,
            stream: options.stream,
            include_usage: options
                .stream_options
                .is_some_and(|stream| stream.include_usage),
            returns_ids,
            transfer: Transfer::from_fields(options.transfer)?,
            job: Job::new(&salt, &prompt_ids, &response_ids),
        })
    }
}

impl Options {
    /// Rejects values that this worker does not support.
    fn validate(&self) -> Result<(), ApiError> {
        if let Some(tokens) = self.max_tokens
            && !(1..=OUTPUT_TOKENS_MAX).contains(&tokens)
        {
            let message = format!("max_tokens must be between 1 and {OUTPUT_TOKENS_MAX}");
            return Err(ApiError::bad_request("max_tokens", &message));
        }

        if self.n.is_some_and(|choices| choices != 1) {
            let message = "n must be 1: multiple choices are not supported";
            return Err(ApiError::bad_request("n", message));
        }
        Ok(())
    }

    /// Returns the client's script. The top-level field takes precedence over `metadata`.
    fn script(&self) -> Option<&str> {
        match &self.covey_script {
            Some(script) => Some(&script.answer),
            None => self.metadata.as_ref()?.covey_script.as_deref(),
        }
    }
}

impl Prompt {
    /// Parses a string, a non-empty list of token IDs, or a batch that contains exactly one such prompt.
    fn parse(value: &Value) -> Option<Self> {
        let prompt = match value.as_array().map(Vec::as_slice) {
            Some([only]) if !only.is_number() => only,
            _ => value,
        };
        if let Some(text) = prompt.as_str() {
            return Some(Self::Text(text.to_owned()));
        }

        let mut ids = Vec::new();
        for id in prompt.as_array()? {
            ids.push(u32::try_from(id.as_u64()?).ok()?);
        }
        if ids.is_empty() {
            return None;
        }
        Some(Self::Ids(ids))
    }

    fn to_bytes(&self) -> Vec<u8> {
        match self {
            Self::Text(text) => text.as_bytes().to_vec(),
            Self::Ids(ids) => ids.iter().flat_map(|id| id.to_le_bytes()).collect(),
        }
    }
}

/// Parses a chat completion body.
fn parse_chat(body: &[u8]) -> Result<(Prompt, Options), ApiError> {
    let chat: ChatBody = parse_json(body)?;
    let prompt = render_chat(&chat.messages, chat.tools.as_ref())?;

    let mut options = chat.options;
    options.max_tokens = chat.max_completion_tokens.or(options.max_tokens);
    Ok((prompt, options))
}

/// Parses a body of the Messages API.
fn parse_messages(body: &[u8]) -> Result<(Prompt, Options), ApiError> {
    let request: MessagesBody = parse_json(body)?;
    let messages = messages_api::conversation(&request.system, &request.messages);
    let prompt = render_chat(&messages, request.tools.as_ref())?;
    Ok((prompt, request.options))
}

/// Parses a body of the Responses API.
fn parse_responses(body: &[u8]) -> Result<(Prompt, Options), ApiError> {
    let request: ResponsesBody = parse_json(body)?;
    if request.previous_response_id.is_some() {
        let message = "this worker stores no responses: send the whole conversation as input";
        return Err(ApiError::new(
            StatusCode::NOT_FOUND,
            Some("previous_response_id"),
            message,
        ));
    }

    let messages = responses_api::conversation(&request.instructions, &request.input);
    let prompt = render_chat(&messages, request.tools.as_ref())?;

    let mut options = request.options;
    options.max_tokens = request.max_output_tokens;
    Ok((prompt, options))
}

/// Renders messages with the built-in chat template.
fn render_chat(messages: &[Message], tools: Option<&Value>) -> Result<Prompt, ApiError> {
    if messages.is_empty() {
        let message = "messages is empty: send at least one message";
        return Err(ApiError::bad_request("messages", message));
    }

    render(messages, tools)
        .map(Prompt::Text)
        .map_err(|error| ApiError::bad_request("messages", &error.to_string()))
}

/// Parses a text completion body.
fn parse_text(body: &[u8]) -> Result<(Prompt, Options), ApiError> {
    let text: TextBody = parse_json(body)?;
    let Some(prompt) = Prompt::parse(&text.prompt) else {
        let message =
            "prompt must be one string or one list of token ids: batches are not supported";
        return Err(ApiError::bad_request("prompt", message));
    };
    Ok((prompt, text.options))
}

fn parse_json<T: DeserializeOwned>(body: &[u8]) -> Result<T, ApiError> {
    serde_json::from_slice(body)
        .map_err(|error| ApiError::bad_request("body", &format!("invalid request body: {error}")))
}

/// Returns the client's script or generated text, truncated to the output token limit.
fn choose_response(prompt: &Prompt, options: &Options, tokenizer: &Tokenization) -> ResponseText {
    let Some(script) = options.script() else {
        let tokens = options.max_tokens.unwrap_or(OUTPUT_TOKENS_DEFAULT);
        return tokenizer.truncate(ResponseText::generated(&prompt.to_bytes(), tokens), tokens);
    };

    let response = ResponseText::scripted(script, options.max_tokens);
    match options.max_tokens {
        Some(tokens_max) => tokenizer.truncate(response, tokens_max),
        None => response,
    }
}
