//! Tokenizers, block and chunk sizes, and the costs of memory tiers in the configuration.

use std::num::NonZeroU32;
use std::path::PathBuf;
use std::sync::Arc;

use covey::TokenSettings as Tokens;
use covey_crdt::limits::BLOCK_UNITS_MAX;
use covey_prompt::{Tokenizer, TokenizerOptions};

use super::error::ConfigError;
use super::models;
use super::settings::{EngineSettings, Settings};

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
    let chunk = |(model, tokens): (&String, &u32)| {
        let setting = "tokens.attention_chunks";
        let problem = "must be at least 1: the attention_chunk_size in the model's config.json";
        let tokens = NonZeroU32::new(*tokens).ok_or_else(|| ConfigError::new(setting, problem))?;
        Ok((models::key(setting, model)?, tokens))
    };
    let mut tokens = Tokens::default();
    tokens.attention_chunks = given
        .attention_chunks
        .iter()
        .map(chunk)
        .collect::<Result<_, _>>()?;
    tokens.tokenizers = given
        .tokenizers
        .iter()
        .map(load)
        .collect::<Result<_, _>>()?;
    tokens.block_tokens = given.block_tokens;
    Ok(tokens)
}

/// Checks the costs of loading tokens from host memory and from storage.
pub(super) fn check_costs(engines: &EngineSettings) -> Result<(), ConfigError> {
    if !(0.0..=1.0).contains(&engines.host_cost) {
        let problem = "must be 0 to 1: the time to load a token from host memory, divided by the time to compute it";
        return Err(ConfigError::new("engines.host_cost", problem));
    }
    if !(engines.host_cost..=1.0).contains(&engines.storage_cost) {
        let problem = format!(
            "must be from engines.host_cost ({}) to 1",
            engines.host_cost
        );
        return Err(ConfigError::new("engines.storage_cost", problem));
    }
    Ok(())
}
