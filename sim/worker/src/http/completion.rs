//! Bodies of completion requests.
//!
//! Unknown fields are ignored, as in engines.

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::answer::Answer;
use super::error::ApiError;
use super::route::Route;
use super::template::{Message, render};
use super::tokenize::Tokenize;
use super::transfer::{Transfer, TransferFields};
use covey_engine::Job;

/// Length of a response without a script and `max_tokens`: OpenAI's default for plain completions.
const ANSWER_TOKENS_DEFAULT: u32 = 16;
/// Largest value of `max_tokens`, so that a wrong one does not keep the worker busy for hours.
const ANSWER_TOKENS_MAX: u32 = 16_384;

/// A parsed request.
#[derive(Clone, Debug)]
pub(super) struct Completion {
    pub(super) route: Route,
    pub(super) model: Option<String>,
    pub(super) answer: Answer,
    /// The limit of the response that the client has set.
    pub(super) tokens_max: Option<u32>,
    pub(super) stream: bool,
    pub(super) include_usage: bool,
    /// Whether the response contains token IDs, so that the client can continue them.
    pub(super) returns_ids: bool,
    /// The request as processed by the engine.
    pub(super) job: Job,
    /// Transfer of KV blocks that the request takes part in.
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
    common: Common,
}

#[derive(Deserialize)]
struct TextBody {
    prompt: Value,
    #[serde(flatten)]
    common: Common,
}

/// Fields of both routes.
#[derive(Deserialize)]
struct Common {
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

/// Metadata of OpenAI's API. Some routers remove unknown fields, but not this one.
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

impl Completion {
    /// Parses a body.
    pub(super) fn parse(route: Route, body: &[u8], tokenizer: &Tokenize) -> Result<Self, ApiError> {
        let (prompt, tokens_max, common) = match route {
            Route::Chat => {
                let chat: ChatBody = parse(body)?;
                if chat.messages.is_empty() {
                    return Err(ApiError::bad(
                        "messages",
                        "messages is empty: send at least one",
                    ));
                }
                let prompt = render(&chat.messages, chat.tools.as_ref());
                let prompt = prompt.map_err(|error| ApiError::bad("messages", &error))?;
                (
                    Prompt::Text(prompt),
                    chat.max_completion_tokens.or(chat.common.max_tokens),
                    chat.common,
                )
            }
            Route::Text => {
                let text: TextBody = parse(body)?;
                let forms =
                    "prompt must be one string or one list of token ids: batches are not supported";
                let prompt =
                    Prompt::parse(&text.prompt).ok_or_else(|| ApiError::bad("prompt", forms))?;
                (prompt, text.common.max_tokens, text.common)
            }
        };
        if tokens_max.is_some_and(|tokens| !(1..=ANSWER_TOKENS_MAX).contains(&tokens)) {
            let message = format!("max_tokens must be between 1 and {ANSWER_TOKENS_MAX}");
            return Err(ApiError::bad("max_tokens", &message));
        }
        if common.n.is_some_and(|n| n != 1) {
            return Err(ApiError::bad(
                "n",
                "n must be 1: several choices are not supported",
            ));
        }
        let script = common.covey_script.map(|script| script.answer);
        let answer = match script.or(common.metadata.and_then(|metadata| metadata.covey_script)) {
            Some(script) => {
                let answer = Answer::scripted(&script, tokens_max);
                match tokens_max {
                    Some(tokens_max) => tokenizer.fit(answer, tokens_max),
                    None => answer,
                }
            }
            None => {
                let tokens = tokens_max.unwrap_or(ANSWER_TOKENS_DEFAULT);
                tokenizer.fit(Answer::generated(&prompt.bytes(), tokens), tokens)
            }
        };
        let returns_ids = common.return_token_ids || matches!(prompt, Prompt::Ids(_));
        let (prompt, response) = match prompt {
            Prompt::Text(prompt) => {
                tokenizer
                    .ids(route, body, &prompt, &answer.text)
                    .map_err(|error| {
                        ApiError::bad(
                            if route == Route::Chat {
                                "messages"
                            } else {
                                "prompt"
                            },
                            &error,
                        )
                    })?
            }
            Prompt::Ids(prompt) => (prompt, tokenizer.response_ids(&answer.text)),
        };
        Ok(Self {
            route,
            model: common.model,
            answer,
            tokens_max,
            stream: common.stream,
            include_usage: common
                .stream_options
                .is_some_and(|options| options.include_usage),
            returns_ids,
            transfer: Transfer::of(common.transfer)?,
            job: Job::new(&common.cache_salt.unwrap_or_default(), &prompt, &response),
        })
    }
}

impl Prompt {
    /// Parses a string, a list of IDs, or a list with one of these.
    fn parse(value: &Value) -> Option<Self> {
        let only = value
            .as_array()
            .filter(|items| items.len() == 1)
            .map(|items| &items[0]);
        let value = only.filter(|only| !only.is_number()).unwrap_or(value);
        if let Some(text) = value.as_str() {
            return Some(Self::Text(text.to_owned()));
        }
        let ids = value.as_array().filter(|ids| !ids.is_empty())?;
        let ids: Option<_> = ids
            .iter()
            .map(|id| id.as_u64().and_then(|id| u32::try_from(id).ok()))
            .collect();
        ids.map(Self::Ids)
    }

    fn bytes(&self) -> Vec<u8> {
        match self {
            Self::Text(text) => text.as_bytes().to_vec(),
            Self::Ids(ids) => ids.iter().flat_map(|id| id.to_le_bytes()).collect(),
        }
    }
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, ApiError> {
    serde_json::from_slice(body)
        .map_err(|error| ApiError::bad("body", &format!("the body is not a request: {error}")))
}
