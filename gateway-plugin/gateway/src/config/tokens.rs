//! Tokenizers and the block size in the configuration.
//!
//! Not here: the tokenizers themselves, and block sizes in events (`covey::request`).

use std::path::PathBuf;
use std::sync::Arc;

use covey::TokenSettings as Tokens;
use covey::request::{Tokenizer, TokenizerOptions};
use covey_crdt::limits::BLOCK_UNITS_MAX;

use super::error::ConfigError;
use super::models;
use super::settings::Settings;

/// Loads the tokenizers.
pub(super) fn parse(settings: &Settings) -> Result<Tokens, ConfigError> {
    let given = &settings.tokens;
    if given
        .block_tokens
        .is_some_and(|size| !(1..=BLOCK_UNITS_MAX).contains(&size))
    {
        let problem = "must be 1 to 65536, the block size of the workers; without this setting, the workers report it";
        return Err(ConfigError::new("tokens.block_tokens", problem));
    }
    let options = TokenizerOptions {
        cache_bytes: usize::try_from(given.cache).unwrap_or(usize::MAX),
        trust_request_template: given.trust_request_chat_template,
    };
    let load = |(model, path): (&String, &PathBuf)| {
        let setting = "tokens.tokenizers";
        let tokenizer =
            Tokenizer::load(path, options).map_err(|error| ConfigError::new(setting, error))?;
        Ok((models::key(setting, model)?, Arc::new(tokenizer)))
    };
    Ok(Tokens {
        tokenizers: given
            .tokenizers
            .iter()
            .map(load)
            .collect::<Result<_, _>>()?,
        block_tokens: given.block_tokens,
    })
}
