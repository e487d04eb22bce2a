//! [`Tokenization`]: converts prompts and responses to token IDs.

use std::path::Path;

use covey_engine::{text_tokens, tokens_in};
use covey_prompt::{Api, EngineDialect, LoadTokenizer, Tokenizer, TokenizerOptions};

use super::error::ApiError;
use super::response_text::ResponseText;
use super::route::Route;

/// How a worker tokenizes text.
pub(super) enum Tokenization {
    /// Four bytes of UTF-8 are one token, which is also the gateway's estimate (rule R12).
    FourBytes,
    /// A real model's tokenizer and chat template. Gateways run the same code, so a wrong cache hit prediction cannot
    /// be caused by different tokenization.
    Model(Box<Tokenizer>),
}

impl Tokenization {
    /// Loads a `tokenizer.json`, given the file or its directory. Without a path, returns [`Self::FourBytes`].
    pub(super) fn load(path: Option<&Path>) -> Result<Self, LoadTokenizer> {
        let Some(path) = path else {
            return Ok(Self::FourBytes);
        };

        let tokenizer = Tokenizer::load(path, TokenizerOptions::default())?;
        Ok(Self::Model(Box::new(tokenizer)))
    }

    /// Returns the token IDs of the prompt and of the response.
    ///
    /// A real tokenizer applies the model's chat template to the request `body`. Without one, the IDs come from
    /// `prompt`, which the built-in template rendered.
    pub(super) fn ids(
        &self,
        route: Route,
        body: &[u8],
        prompt: &str,
        response: &str,
    ) -> Result<(Vec<u32>, Vec<u32>), ApiError> {
        match self {
            Self::FourBytes => {
                // Tokenize both texts together, so that the token boundaries match the conversation's next prompt.
                let mut ids = text_tokens(&[prompt.as_bytes(), response.as_bytes()].concat());
                let response_ids = ids.split_off(tokens_in(prompt.len()) as usize);
                Ok((ids, response_ids))
            }
            Self::Model(tokenizer) => {
                let prompt_ids = tokenize_body(tokenizer, route, body)?;
                Ok((prompt_ids, self.response_ids(response)))
            }
        }
    }

    /// Returns the token IDs of a response.
    pub(super) fn response_ids(&self, response: &str) -> Vec<u32> {
        match self {
            Self::FourBytes => text_tokens(response.as_bytes()),
            Self::Model(tokenizer) => tokenizer.output_ids(response),
        }
    }

    /// Truncates a response to `tokens_max` tokens. The caller must already have applied that limit at four bytes per
    /// token, so only a real tokenizer can require further cuts.
    pub(super) fn truncate(&self, mut response: ResponseText, tokens_max: u32) -> ResponseText {
        if matches!(self, Self::FourBytes) {
            return response;
        }

        let tokens_max = tokens_max as usize;
        loop {
            let tokens = self.response_ids(&response.text).len();
            if tokens <= tokens_max {
                return response;
            }

            // Shrink the text proportionally, and by at least one byte so that the loop terminates.
            let text = &mut response.text;
            let bytes_max = (text.len() * tokens_max / tokens).min(text.len() - 1);
            text.truncate(text.floor_char_boundary(bytes_max));
            response.finish_reason = "length";
        }
    }
}

/// Tokenizes the prompt in a request body as vLLM would.
fn tokenize_body(tokenizer: &Tokenizer, route: Route, body: &[u8]) -> Result<Vec<u32>, ApiError> {
    let (api, prompt_field) = match route {
        Route::Chat => (Api::Chat, "messages"),
        Route::Text => (Api::Completions, "prompt"),
        Route::Messages => (Api::Messages, "messages"),
        Route::Responses => (Api::Responses, "input"),
    };

    tokenizer
        .token_ids(EngineDialect::Vllm, api, body)
        .map_err(|error| {
            let message = format!("cannot tokenize the prompt: {}", error.name());
            ApiError::bad_request(prompt_field, &message)
        })
}
