//! Validates the tokenization settings and the relative costs of KV cache offload tiers.

use std::num::NonZeroU32;
use std::sync::Arc;

use covey::TokenSettings as Tokens;
use covey_crdt::limits::BLOCK_UNITS_MAX;
use covey_prompt::{Tokenizer, TokenizerOptions};

use super::error::ConfigError;
use super::models;
use super::settings::{EngineSettings, Settings};

/// Validates the `[tokens]` table and loads its tokenizers from disk.
pub(super) fn parse(settings: &Settings) -> Result<Tokens, ConfigError> {
    let token_settings = &settings.tokens;
    if token_settings
        .block_tokens
        .is_some_and(|size| !(1..=BLOCK_UNITS_MAX).contains(&size))
    {
        let problem = "must be between 1 and 65536, the block size of the workers; without this setting, the workers report it";
        return Err(ConfigError::new("tokens.block_tokens", problem));
    }
    let mut tokens = Tokens::default();
    tokens.block_tokens = token_settings.block_tokens;

    for (model, &chunk_tokens) in &token_settings.attention_chunks {
        let setting = "tokens.attention_chunks";
        let Some(chunk_tokens) = NonZeroU32::new(chunk_tokens) else {
            let problem = "must be at least 1: the attention_chunk_size in the model's config.json";
            return Err(ConfigError::new(setting, problem));
        };
        let model = models::key(setting, model)?;
        tokens.attention_chunks.insert(model, chunk_tokens);
    }

    let options = TokenizerOptions {
        cache_bytes: usize::try_from(token_settings.cache).unwrap_or(usize::MAX),
        trust_request_template: token_settings.trust_request_chat_template,
    };
    for (model, path) in &token_settings.tokenizers {
        let setting = "tokens.tokenizers";
        let tokenizer =
            Tokenizer::load(path, options).map_err(|error| ConfigError::new(setting, error))?;
        let model = models::key(setting, model)?;
        tokens.tokenizers.insert(model, Arc::new(tokenizer));
    }
    Ok(tokens)
}

/// Checks that `0 <= host_cost <= storage_cost <= 1`, where 1 is the cost of recomputing a token.
pub(super) fn check_costs(engines: &EngineSettings) -> Result<(), ConfigError> {
    if !(0.0..=1.0).contains(&engines.host_cost) {
        let problem = "must be between 0 and 1: the time to load a token from host memory, divided by the time to compute it";
        return Err(ConfigError::new("engines.host_cost", problem));
    }
    if !(engines.host_cost..=1.0).contains(&engines.storage_cost) {
        let problem = format!(
            "must be between engines.host_cost ({}) and 1",
            engines.host_cost
        );
        return Err(ConfigError::new("engines.storage_cost", problem));
    }
    Ok(())
}
