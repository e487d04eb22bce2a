//! Conversion of texts to token IDs.

use std::path::Path;

use covey_prompt::{Api, EngineDialect, Tokenizer, TokenizerOptions};

use super::answer::Answer;
use super::route::Route;
use covey_engine::{text_tokens, tokens_in};

/// A method of converting texts.
pub(super) enum Tokenize {
    /// Four bytes of UTF-8 are one token (R12).
    FourBytes,
    /// The tokenizer and the chat template of a model. Gateways use the same code, so differences between predicted and
    /// reported tokens are differences between caches.
    Model(Box<Tokenizer>),
}

impl Tokenize {
    /// Loads a `tokenizer.json` or the directory with it.
    ///
    /// # Errors
    /// If a file is missing or invalid.
    pub(super) fn load(path: Option<&Path>) -> Result<Self, String> {
        let Some(path) = path else {
            return Ok(Self::FourBytes);
        };
        let loaded = Tokenizer::load(path, TokenizerOptions::default());
        loaded
            .map(|tokenizer| Self::Model(Box::new(tokenizer)))
            .map_err(|error| format!("--tokenizer: {error}"))
    }

    /// Returns the IDs of the prompt and the response. `prompt` is the prompt of `body` as rendered by `template`.
    ///
    /// # Errors
    /// If the prompt has no IDs.
    pub(super) fn ids(
        &self,
        route: Route,
        body: &[u8],
        prompt: &str,
        response: &str,
    ) -> Result<(Vec<u32>, Vec<u32>), String> {
        match self {
            // Both texts are converted together, so that the next prompt has the same tokens.
            Self::FourBytes => {
                let mut ids = text_tokens(&[prompt.as_bytes(), response.as_bytes()].concat());
                let response = ids.split_off(tokens_in(prompt.len()) as usize);
                Ok((ids, response))
            }
            Self::Model(tokenizer) => {
                let api = if route == Route::Chat {
                    Api::Chat
                } else {
                    Api::Completions
                };
                Ok((
                    model_ids(tokenizer, body, api)?,
                    self.response_ids(response),
                ))
            }
        }
    }

    /// Returns the IDs of a response.
    pub(super) fn response_ids(&self, response: &str) -> Vec<u32> {
        match self {
            Self::FourBytes => text_tokens(response.as_bytes()),
            Self::Model(tokenizer) => tokenizer.output_ids(response),
        }
    }

    /// Shortens a response to `tokens_max` tokens. It has at most this number of tokens of four bytes.
    pub(super) fn fit(&self, mut answer: Answer, tokens_max: u32) -> Answer {
        if matches!(self, Self::FourBytes) {
            return answer;
        }
        let tokens_max = tokens_max as usize;
        loop {
            let tokens = self.response_ids(&answer.text).len();
            if tokens <= tokens_max {
                return answer;
            }
            let bytes_max = (answer.text.len() * tokens_max / tokens).min(answer.text.len() - 1);
            answer
                .text
                .truncate(answer.text.floor_char_boundary(bytes_max));
            answer.finish_reason = "length";
        }
    }
}

fn model_ids(tokenizer: &Tokenizer, body: &[u8], api: Api) -> Result<Vec<u32>, String> {
    tokenizer
        .token_ids(EngineDialect::Vllm, api, body)
        .map_err(|error| format!("the prompt has no token ids: {}", error.name()))
}
